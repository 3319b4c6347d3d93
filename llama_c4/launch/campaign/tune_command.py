"""Turn the arguments of `llama-c4 tune` into a tuning campaign."""

from __future__ import annotations

import re
import shlex
from collections.abc import Mapping, Sequence
from itertools import count, product
from typing import Any

from llama_c4.config.composition.sweep_axes import check_sweep_size, expand_sweep
from llama_c4.config.conf_files import SHAPE_FIELDS, split_config_dirs
from llama_c4.config.errors import ConfigError
from llama_c4.config.overrides.aliases import resolve_alias
from llama_c4.config.overrides.parser import Override, read_overrides, split_override
from llama_c4.launch.campaign.definition import parse_definition
from llama_c4.launch.campaign.schema import CampaignDefinition

TUNING_SEED = 42
DEFAULT_ARM = "baseline"
"""The name of an arm without overrides."""
_SIZE_KEYS = ("model", *(f"model.{name}" for name in SHAPE_FIELDS))
_SEED_KEY = "runtime.seed"


def define_tuning(
    overrides: Sequence[str], *, keys: Sequence[str], named_arms: Sequence[str], options: Mapping[str, Any]
) -> tuple[CampaignDefinition, list[str]]:
    """Build the campaign from the overrides that list several values, and return it with the other overrides.

    Lists of `model` or of its dimensions give the sizes, a list of seeds gives the confirmation's, and the
    combinations of all other lists give the arms.

    Args:
        keys: The values of `--search`: KEY or KEY=LOW:HIGH, separated by commas.
        named_arms: The values of `--arm`: NAME=OVERRIDES.
        options: Other keys of the campaign's `search`.
    Raises:
        ConfigError: An argument is invalid.
    """
    request, config_dirs = read_overrides(overrides), split_config_dirs(overrides)[0]
    if request.errors:
        raise ConfigError(*request.errors)
    listed = [override for override in request.task if override.is_sweep or override.key == _SEED_KEY]
    lists = {override.key: _list_values(override, config_dirs) for override in listed}
    bounds = dict(_parse_key(text) for argument in keys or ["optim.lr"] for text in argument.split(","))
    for override in (override for override in listed if override.key in bounds):
        raise ConfigError(f"{override.text}: the search chooses the values of {override.key}. Give one, as its start.")
    search = {"keys": list(bounds), "bounds": {key: pair for key, pair in bounds.items() if pair}, **options}
    if seeds := lists.pop(_SEED_KEY, None):
        search["seeds"] = [read_overrides([text]).values[_SEED_KEY].parse_value() for text in seeds]
    if "model" in lists and (dimension := next((key for key in _SIZE_KEYS[1:] if key in lists), None)):
        raise ConfigError(
            f"{dimension}: the list of `model` already gives the sizes. To compare its values, use --arm."
        )
    stages = _list_sizes([lists.pop(key) for key in _SIZE_KEYS if key in lists])
    arms = _list_arms(list(lists.values()), named_arms)
    tree = {
        "name": _to_name("-".join(("tune", *arms)))[:100],
        "seeds": [next(seed for seed in count(TUNING_SEED) if seed not in search.get("seeds", ()))],
        "arms": arms,
        "search": search,
        "stages": {name: {"overrides": texts} for name, texts in stages.items()},
    }
    used = {override.key for override in listed}
    others = [text for text in overrides if resolve_alias(split_override(text).key) not in used]
    return parse_definition(tree, source="tune", check_size=True), others


def _list_values(override: Override, config_dirs: Sequence[str]) -> list[str]:
    """Expand a list to one override per value."""
    if override.is_sweep and not override.parse().is_discrete_sweep():
        raise ConfigError(f"{override.text}: expected a list. To bound a search, use --search {override.key}=LOW:HIGH.")
    return [job[-1] for job in expand_sweep([*config_dirs, override.text])]


def _parse_key(text: str) -> tuple[str, list[float | None] | None]:
    key, has_bounds, bounds = text.strip().partition("=")
    try:
        low, high = bounds.split(":") if has_bounds else ("", "")
        return resolve_alias(key), [float(x) if x else None for x in (low, high)] if has_bounds else None
    except ValueError as error:
        raise ConfigError(f"--search {text}: expected KEY, or KEY=LOW:HIGH as in optim.lr=1e-4:0.1.") from error


def _list_sizes(lists: Sequence[Sequence[str]]) -> dict[str, Sequence[str]]:
    """Return stage name → overrides. The n-th size takes the n-th value of every list."""
    if len({len(values) for values in lists}) > 1:
        counts = ", ".join(f"{split_override(values[0]).key} has {len(values)}" for values in lists)
        raise ConfigError(f"the lists of the model's size need one value per size, but {counts}. Make them equal.")
    sizes = list(zip(*lists, strict=True))
    names = [_to_name(text.removeprefix("model=")) for text, *_ in sizes if text.startswith("model=")]
    if len(set(names)) < len(sizes):
        names = [f"size-{number}" for number in range(1, len(sizes) + 1)]
    return dict(zip(names, sizes, strict=True)) or {"size-1": []}


def _list_arms(lists: Sequence[Sequence[str]], named_arms: Sequence[str]) -> dict[str, Sequence[str]]:
    """Return name → overrides. In a list of `_target_`s, null stands for the built-in class."""
    num_arms = 1
    for values in lists:
        check_sweep_size(num_arms := num_arms * len(values), "the arms")
    arms: list[tuple[str, Sequence[str]]] = []
    for combination in product(*lists) if lists or not named_arms else ():
        texts = [text for text in combination if not split_override(text).selects_built_in]
        arms.append((" ".join(map(_name_value, texts)) or DEFAULT_ARM, texts))
    for argument in named_arms:
        name, has_overrides, text = argument.partition("=")
        try:
            texts = shlex.split(text)
        except ValueError as error:
            raise ConfigError(f"--arm {argument}: {error}. Correct the quotes.") from error
        if not (has_overrides and name) or read_overrides(texts).errors:
            raise ConfigError(
                f"--arm {argument}: expected NAME=OVERRIDES, as in --arm 'muon=optim=muon optim.lr=0.02'."
            )
        arms.append((name, texts))
    if len(names := dict(arms)) < len(arms):
        raise ConfigError(f"the arms {', '.join(name for name, _ in arms)} need different names. Use --arm NAME=….")
    return names


def _name_value(text: str) -> str:
    """Name an override by its value if that is a name, as in `adamw`, and otherwise as in `qk_norm=True`."""
    override = split_override(text)
    field, value = override.key.rpartition(".")[2], override.value.strip("'\"")
    if field == "_target_":
        return value.rpartition(".")[2]
    is_name = "." not in override.key or (value.isidentifier() and value.lower() not in ("true", "false", "null"))
    return value if is_name else f"{field}={value}"


def _to_name(text: str) -> str:
    """Reduce a text to the characters that a folder or job name may have."""
    return re.sub(r"[^A-Za-z0-9_]+", "-", text).strip("-_")
