"""Check the arguments of the Python API, and convert them to those of the code that it shares with the commands."""

from __future__ import annotations

import reprlib
from collections.abc import Callable
from functools import partial
from pathlib import Path

from omegaconf import DictConfig

from llama_c4.config.composition.dict_config import convert_dict_config
from llama_c4.config.composition.draft import Draft, Inherit, finish
from llama_c4.config.errors import ConfigError
from llama_c4.config.schema import RunConfig
from llama_c4.run.compose import inherit_from_source, keep_started_run
from llama_c4.run.legacy_presets import EarlierRuns, keeps_superseded_default, warn_uncorrected
from llama_c4.run.packed_budget import PRESET_BUDGET, finish_with_budget


def to_run_config(caller: str, config: object) -> RunConfig:
    """Convert the argument of the API function named `caller` to a `RunConfig`."""
    if isinstance(config, DictConfig):
        return _convert_keeping_budget(config)
    if not isinstance(config, RunConfig):
        example = f"{caller}(compose('experiment=demo'))"
        raise ConfigError(f"{caller}({reprlib.repr(config)}): expected a DictConfig or a RunConfig, as in {example}")
    return config


def _convert_keeping_budget(config: DictConfig) -> RunConfig:
    """Convert a config. Workers that an earlier version has started with their preset's budget keep it."""
    run = _convert(config, finish_with_budget)
    if not run.topology.is_packed:
        return run
    try:
        legacy_run = _convert(config, lambda create_draft, inherit: finish(create_draft(), inherit))
    except ConfigError:  # the preset has no budget
        return run
    if legacy_run == run or not keeps_superseded_default(legacy_run, run, EarlierRuns()):
        return run
    warn_uncorrected([PRESET_BUDGET])
    return legacy_run


def _convert(config: DictConfig, finish_draft: Callable[[Callable[[], Draft], Inherit], RunConfig]) -> RunConfig:
    """Convert a config. A run that an earlier version has started from a source keeps what it inherited then."""

    def convert(inherit: Inherit) -> RunConfig:
        return convert_dict_config(config, lambda create_draft: finish_draft(create_draft, inherit))

    legacy_inherit = partial(inherit_from_source, is_legacy=True)
    return keep_started_run(convert, partial(convert, legacy_inherit))


def list_arguments(keyword: str, value: object) -> list[str]:
    """Convert one value, or a list of them, to the arguments of a repeatable option."""
    values = value if isinstance(value, list | tuple) else [value]
    if not all(isinstance(item, str | Path | int | float) for item in values):
        raise ConfigError(
            f"{keyword}={reprlib.repr(value)}: expected a string as for --{keyword.replace('_', '-')}, or a list of "
            "them. See `llama-c4 tune --help`."
        )
    return [str(item) for item in values]
