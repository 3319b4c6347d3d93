"""Values and sweeps as Hydra's grammar writes them."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from fractions import Fraction
from itertools import product
from typing import Any

from hydra.core.global_hydra import GlobalHydra
from hydra.core.override_parser.overrides_parser import OverridesParser
from hydra.core.override_parser.types import Override as ParsedOverride
from hydra.core.override_parser.types import RangeSweep
from hydra.errors import HydraException
from omegaconf import OmegaConf
from omegaconf.errors import OmegaConfBaseException

from llama_c4.config.errors import ConfigError
from llama_c4.config.fields import coerce_value, is_text_key
from llama_c4.config.hydra_files import hydra_started
from llama_c4.config.overrides import Override, read_overrides, sweep_fault
from llama_c4.config.own_folders import split_folders
from llama_c4.config.sweep_limit import check_sweep_size


def expand_sweep(overrides: Sequence[str]) -> list[list[str]]:
    """The jobs of a sweep: the product of all comma lists, `choice(…)`, `range(…)` and `glob(…)`, last varying fastest.

    Commas inside brackets or quotes do not sweep. Hydra's own settings belong to no job. Each override is in Hydra's
    grammar, the same text that Hydra's basic sweeper gives the job.
    Raises:
        ConfigError: An override that cannot be read, or a sweep that has no list of values or too many jobs.
    """
    request = read_overrides(overrides)
    faults: list[str] = list(request.faults)
    axes: list[list[str]] = []
    with hydra_started(request.folders):
        parser = OverridesParser.create(config_loader=GlobalHydra.instance().config_loader())
        for override in (*request.choices.values(), *request.values.values()):
            try:
                axes.append(_axis(_parse(parser, override), override))
            except ConfigError as error:
                faults += error.faults
    if faults:
        raise ConfigError(*faults)
    swept = [f"{axis[0].lstrip('+').partition('=')[0]} ({len(axis):,} values)" for axis in axes if len(axis) > 1]
    check_sweep_size(math.prod(map(len, axes)), " x ".join(swept))
    return [[*split_folders(overrides)[0], *job, *(o.text for o in request.hydra)] for job in product(*axes)]


def _parse(parser: OverridesParser, override: Override) -> ParsedOverride:
    try:
        return parser.parse_overrides([override.for_hydra])[0]
    except (HydraException, ValueError, RecursionError) as error:
        raise ConfigError(unreadable(override, error)) from error


def unreadable(override: Override, error: Exception) -> str:
    """The message for a value that Hydra or OmegaConf refuses."""
    lines = [line for line in str(error).splitlines() if not line.startswith(("See ", "Error parsing"))]
    reason = (lines or [type(error).__name__])[0].split(" expecting ")[0][:200]  # without the parser's token names
    way = f"{override.key}='\"…\"' with both quotes" if is_text_key(override.key) else f"{override.key}=VALUE"
    return f"{override.text}: the value cannot be read ({reason}); type {way}"


def _axis(parsed: ParsedOverride, override: Override) -> list[str]:
    """The overrides that one of a sweep stands for."""
    key = parsed.get_key_element()
    if not parsed.is_sweep_override():
        return [f"{key}={parsed.get_value_element_as_str()}"]
    way = f"{override.key}=A,B"
    if not parsed.is_discrete_sweep():
        raise ConfigError(f"{override.text}: has no list of values; type them with commas: {way}")
    try:
        if isinstance(sweep := parsed.value(), RangeSweep) and sweep.step:  # may be too long to list
            start, stop, step = (Fraction(str(number)) for number in (sweep.start, sweep.stop, sweep.step))
            check_sweep_size(math.ceil((stop - start) / step), override.text)
        axis = [f"{key}={value}" for value in parsed.sweep_string_iterator()]
    except (HydraException, ValueError, TypeError) as error:
        raise ConfigError(f"{override.text}: cannot be listed ({error}); type the values with commas: {way}") from error
    if not axis:
        raise ConfigError(f"{override.text}: names no value; type one or more: {way}")
    return axis


def parse_values(overrides: Iterable[Override], *, has_workers: bool = False) -> tuple[dict[str, Any], list[str]]:
    """Dotted key → typed value, and the faults of those that have none."""
    parser, values, faults = OverridesParser.create(), {}, []
    for override in overrides:
        try:
            parsed = _parse(parser, override)
            if parsed.is_sweep_override():
                faults.append(sweep_fault(override, has_workers=has_workers))
            else:
                OmegaConf.create({"value": parsed.value()})
                values[override.key] = coerce_value(override.key, parsed.value())
        except ConfigError as error:
            faults += error.faults
        except (OmegaConfBaseException, ValueError, RecursionError) as error:
            faults.append(unreadable(override, error))
    return values, faults
