"""List what a study's ladder varies besides the model's size, which confounds a comparison across sizes."""

import shlex
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from typing import Any

from llama_c4.config.dotted_keys import flatten_keys
from llama_c4.config.fields import has_tag
from llama_c4.config.formatting import format_value
from llama_c4.config.overrides.from_config import format_override
from llama_c4.config.schema import BuiltInScheduleConfig, RunConfig
from llama_c4.optim.lr_schedule import compute_warmup_tokens
from llama_c4.results.runs.run_summary import is_recipe_key
from llama_c4.run.checks.estimate import build_run_plan
from llama_c4.tuning.changes.growth import replace_overrides
from llama_c4.tuning.request import SIZE_KEYS
from llama_c4.tuning.storage import ComposedStudy
from llama_c4.tuning.templates import BUDGET_KEYS

_WARMUP_KEY = "lr_schedule.warmup_fraction"
_SCALING_KEYS = (
    *SIZE_KEYS,
    *BUDGET_KEYS,
    "model.num_kv_heads",
    "model.head_dim",
    "training.epoch_tokens",
    "lr_schedule.warmup_steps",  # compared as a fraction
)
"""The settings that are meant to change with the size."""


@dataclass(frozen=True)
class LadderSetting:
    """A setting that differs between the sizes.

    Attributes:
        values: Its value at each size.
        arms: The arms that have these values.
        is_shared: Every arm has the first value, so one override of all runs can hold it equal.
    """

    key: str
    values: Sequence[Any]
    arms: Sequence[str]
    is_shared: bool


def list_ladder_settings(study: ComposedStudy) -> list[LadderSetting]:
    """Compare each arm's starts across the sizes. A search starts equally at all sizes, so its keys never differ."""
    tuning = study.tuning
    ladders = {}  # arm → its settings at each size
    for arm in tuning.definition.arms:
        sizes = [stage for stage in tuning.list_stages(arm) if stage in tuning.ladder]
        ladders[arm] = [_select_settings(study.templates[stage, arm].start) for stage in sizes]
    smallest = [ladder[0] for ladder in ladders.values()]

    varied: dict[str, LadderSetting] = {}
    for arm, ladder in ladders.items():
        for key in sorted(set().union(*ladder)):
            values = [settings.get(key) for settings in ladder]
            if all(value == values[0] for value in values):
                continue
            label = f"{key}={values}"
            earlier_arms = varied[label].arms if label in varied else []
            is_shared = all(key in settings and settings[key] == values[0] for settings in smallest)
            varied[label] = LadderSetting(key, values, [*earlier_arms, arm], is_shared)
    return list(varied.values())


def _select_settings(config: RunConfig) -> dict[str, Any]:
    settings = {}
    for key, value in flatten_keys(asdict(config)).items():
        is_size = key in _SCALING_KEYS or key.startswith("model.init_args.")
        if is_recipe_key(key) and not is_size and not has_tag(key, "derived"):
            settings[key.replace(".init_args.", ".")] = value
    schedule = config.lr_schedule
    if isinstance(schedule, BuiltInScheduleConfig) and schedule.warmup_steps is not None:
        tokens = build_run_plan(config).total_targets
        warmup = compute_warmup_tokens(schedule, batch_tokens=config.training.batch_tokens, total_targets=tokens)
        fraction = float(warmup) / tokens
        settings[_WARMUP_KEY] = min(1.0, float(f"{fraction:.2g}"))  # two significant digits
    return settings


def describe_ladder_settings(settings: Sequence[LadderSetting]) -> list[str]:
    """Format one line per setting, such as `optim.beta2: 0.98, 0.99, 0.99 (adamw)`."""
    lines = []
    for setting in settings:
        name = "the warm-up's share of the run" if setting.key == _WARMUP_KEY else setting.key
        lines.append(f"{name}: {', '.join(map(format_value, setting.values))} ({', '.join(setting.arms)})")
    return lines


def list_equalizing_arguments(study: ComposedStudy, settings: Sequence[LadderSetting]) -> tuple[list[str], list[str]]:
    """List the arguments of `tune` that give all sizes the values of the smallest.

    Returns:
        The overrides of all runs and, if some arms need their own, the `--arm` options that replace the list of arms.
    """
    shared = []
    arms = {name: list(overrides) for name, overrides in study.tuning.definition.arms.items()}
    for setting in settings:
        override = format_override(setting.key, setting.values[0])
        if setting.is_shared:
            shared.append(override)
            continue
        for arm in setting.arms:
            arms[arm] = replace_overrides(arms[arm], [override])
    arm_options = []
    if not all(setting.is_shared for setting in settings):
        for name, overrides in arms.items():
            arm_options += ["--arm", f"{name.replace('=', '-')}={shlex.join(overrides)}"]
    return list(dict.fromkeys(shared)), arm_options
