"""Judge whether a run's custom optimizers apply its schedule, rates and decays. `optimizer_effects` measures that.

Imports torch only for a run with such an optimizer.
"""

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property, partial
from pathlib import Path
from typing import Any

lazy import torch.distributed as dist
lazy from torch import nn

from llama_c4.config.dotted_keys import apply_settings
from llama_c4.config.errors import ConfigError
from llama_c4.config.identity import run_folder, select_settings
from llama_c4.config.param_groups import list_optimizer_classes
from llama_c4.config.schema import OptimConfig, RunConfig
from llama_c4.config.workers import require_scalar, select_worker
from llama_c4.optim.lr_schedule import build_lr_function
from llama_c4.run.checks.estimate import build_run_plan
from llama_c4.run.checks.unused_settings import select_user_settings
from llama_c4.run.hydra.job import find_active_job, scratch_job
lazy from llama_c4.optim.build import plan_optimizers
lazy from llama_c4.optim.custom.plan import CustomPlan
lazy from llama_c4.optim.roles import ParameterInfo, summarize_names
lazy from llama_c4.run.checks.optimizer import build_model_without_storage, single_rank_group
lazy from llama_c4.run.checks.optimizer_effects import MAX_START, NUM_QUICK_UPDATES, Change, Effect, EffectTest
lazy from llama_c4.run.checks.optimizer_trial import check_large_state

LR_KEY = "optim.lr"
SCHEDULE_KEY = "lr_schedule"
LR_RATIO = 64.0
"""Tests change a rate by this factor in both directions, because a class may put a floor or a cap on its steps."""
TEST_LR = 0.01
"""Replaces a rate of 0."""
TEST_DECAY = 0.5
_NO_SCHEDULE_HINT = (
    "all runs that you compare without a schedule: replace their lr_schedule settings with lr_schedule=constant "
    "lr_schedule.warmup_steps=0"
)


@dataclass
class Findings:
    """What a run's custom optimizers would not do as the config specifies.

    Attributes:
        errors: The reasons to refuse a new run. Each ends with its fix.
        ignored: `optim.lr` or `lr_schedule` → why it has no effect. This refuses a new run only if the user has set it.
    """

    errors: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    ignored: dict[str, str] = field(default_factory=dict)


def examine_new_runs(configs: Sequence[RunConfig], is_new: Sequence[bool]) -> list[Findings]:
    """Test the new runs of a command. Similar runs share one test, which keeps a large sweep quick."""
    findings_by_kind: dict[str, Findings] = {}
    findings_by_run = []
    for config, is_new_run in zip(configs, is_new, strict=True):
        if not (is_new_run and list_optimizer_classes(config.optim)):
            findings_by_run.append(Findings())
            continue
        kind = _describe_kind(config)
        if kind not in findings_by_kind:
            findings_by_kind[kind] = examine_run(config, run_folder(config))
        findings_by_run.append(findings_by_kind[kind])
    return findings_by_run


def _describe_kind(config: RunConfig) -> str:
    """Describe a run without its seeds, and with only the order of magnitude of the main optimizer's numbers."""
    settings = {}
    for key, value in select_settings(config, "recipe").items():
        if key.startswith("runtime.") and key.endswith("seed"):
            continue
        is_rounded = key.startswith("optim.") and not key.startswith("optim.groups.")
        settings[key] = _round_to_magnitude(value) if is_rounded else value
    return repr((settings, config.run.overrides, config.run.accept_unscheduled, config.run.debug))


def _round_to_magnitude(value: Any) -> Any:
    if isinstance(value, list):
        return [_round_to_magnitude(item) for item in value]
    if isinstance(value, float) and 0 < value < math.inf:
        return 10.0 ** math.floor(math.log10(value))
    return value


def examine_run(config: RunConfig, folder: Path) -> Findings:
    """Test the optimizers of a run that has passed `check_config`. In a process group, all ranks must call this."""
    if config.run.debug or not list_optimizer_classes(config.optim):
        return Findings()
    try:
        with scratch_job(find_active_job(folder)):
            if dist.is_initialized():
                return _examine(config)
            with suppress(ConfigError):
                return _examine(config)
            with single_rank_group():  # the class may need one, and a sweep is checked before it has ranks
                return _examine(config)
    except ConfigError as error:
        return Findings(errors=list(error.messages))


def _examine(config: RunConfig) -> Findings:
    optim = select_worker(config.optim, 0)
    model = build_model_without_storage(config)
    num_updates = build_run_plan(config).num_updates

    findings = Findings()
    used_keys = set()
    for index, plan in enumerate(plan_optimizers(optim, model, num_updates=num_updates)):
        received_keys = {SCHEDULE_KEY}
        if any(group.config.lr is None for group in plan.groups):
            received_keys.add(LR_KEY)
        if not isinstance(plan, CustomPlan):
            used_keys |= received_keys
            continue

        replan = partial(_replan, optim, model, num_updates, index)
        test = EffectTest(plan, config.runtime.optimizer_kernel, replan, _list_decays(plan))
        own = _Examination(config, plan, test).run()
        findings.errors += own.errors
        findings.warnings += [*own.warnings, *own.ignored.values()]
        findings.ignored |= own.ignored
        used_keys |= received_keys - own.ignored.keys()
        try:
            check_large_state(plan, config.runtime.optimizer_kernel)
        except ConfigError as error:
            findings.errors += error.messages

    findings.ignored = {key: reason for key, reason in findings.ignored.items() if key not in used_keys}
    return findings


def _replan(
    optim: OptimConfig, model: nn.Module, num_updates: int, index: int, settings: Mapping[str, float]
) -> CustomPlan:
    changed = apply_settings(optim, {key.removeprefix("optim."): value for key, value in settings.items()})
    plan = plan_optimizers(changed, model, num_updates=num_updates)[index]
    assert isinstance(plan, CustomPlan)
    return plan


def _list_decays(plan: CustomPlan) -> dict[str, tuple[float, list[ParameterInfo]]]:
    """Map the key of each decay above 0 to its value and its parameters."""
    decays: dict[str, tuple[float, list[ParameterInfo]]] = {}
    for group in plan.groups:
        if not group.weight_decay:
            continue
        if group.config.weight_decay is None:
            key = "optim.weight_decay"
            value = require_scalar(plan.optim.weight_decay)
        else:
            key = f"{group.key}.weight_decay"
            value = group.config.weight_decay
        _, infos = decays.setdefault(key, (value, []))
        infos += group.members
    return decays


def _list_rates(plan: CustomPlan) -> dict[tuple[str, float], list[ParameterInfo]]:
    """Map the key and value of each rate, and of each ratio of rates, to its parameters."""
    rates: dict[tuple[str, float], list[ParameterInfo]] = defaultdict(list)
    for group in plan.groups:
        if group.config.lr is None:
            rates[LR_KEY, require_scalar(plan.optim.lr)] += group.members
        else:
            rates[f"{group.key}.lr", group.config.lr] += group.members
        if group.config.lr_ratio is not None:
            rates[f"{group.key}.lr_ratio", group.config.lr_ratio] += group.members
    return rates


class _Examination:
    """Tests each setting that a plan gives to its class. Only a refusal waits for the long test."""

    def __init__(self, config: RunConfig, plan: CustomPlan, test: EffectTest) -> None:
        self._config = config
        self._plan = plan
        self._test = test
        self._infos = test.infos
        self._findings = Findings()

    def run(self) -> Findings:
        uses_rates = self._check_rates()
        self._check_schedule(uses_rates=uses_rates)
        self._check_adapted_rates()
        self._check_decays()
        self._check_kept_gradients()
        return self._findings

    @cached_property
    def _has_varying_schedule(self) -> bool:
        plan = build_run_plan(self._config)
        get_lr = build_lr_function(self._config.optim, self._config.lr_schedule, plan)
        first_lr = get_lr(plan.update(0))
        return any(get_lr(plan.update(index)) != first_lr for index in range(plan.num_updates))

    def _is_written(self, key: str) -> bool:
        """Check whether the user has chosen a setting, or one in a section."""
        return any(f"{written}.".startswith(f"{key}.") for written in select_user_settings(self._config))

    def _describe(self, infos: Sequence[ParameterInfo]) -> str:
        return "any of its parameters" if len(infos) == len(self._infos) else summarize_names(infos, limit=4)

    def _add_late_misses(self, change: Change, effect: Effect) -> Effect:
        """If a change has missed no moving tensor, test the resting ones for longer, because they may start later."""
        if effect.missed or not effect.resting:
            return effect
        later = self._test.measure_later(change, effect.resting, MAX_START)
        roles = {info.role for info in later.missed}
        missed = [info for info in effect.resting if info.role in roles]
        return effect._replace(reached=[*effect.reached, *later.reached], missed=missed)

    def _check_rates(self) -> bool:
        """Record the rates that reach no parameter, and return whether the class may use any other."""
        subject = self._plan.subject
        uses_rates = False
        for (key, value), infos in _list_rates(self._plan).items():
            lower = Change({key: value / LR_RATIO if value else TEST_LR})
            higher = Change({key: value * LR_RATIO if value else TEST_LR})
            effect = self._test.measure(lower, infos, NUM_QUICK_UPDATES)
            if not effect.reached:
                effect = self._test.measure(higher, infos)
            if not effect.reached:
                effect = self._add_late_misses(higher, effect)
            if _reaches_none(effect) and self._is_written(key):
                effect = self._test.measure_later(higher, effect.missed)

            if not _reaches_none(effect):
                uses_rates = True
            elif key == LR_KEY:
                self._findings.ignored[key] = f"{subject} takes the same steps at any optim.lr"
            else:
                self._findings.errors.append(
                    f"{key}={value:g} has no effect: {subject} does not apply it to {self._describe(infos)}. Remove "
                    "it, or use each group's `lr` in step()."
                )
        return uses_rates

    def _check_schedule(self, *, uses_rates: bool) -> None:
        """Record the parameters that a varying schedule misses. A class that sets all rates itself needs none."""
        subject = self._plan.subject
        change = Change(lr_swing=LR_RATIO)
        effect = self._test.measure(change, self._infos)
        if effect == Effect():  # the class rejects so high a rate, which must not hide a tensor that it misses
            change = Change(lr_swing=1 / LR_RATIO, max_lr_factor=1.0)
            effect = self._test.measure(change, self._infos)
        if not (effect.missed or effect.resting) or not self._has_varying_schedule:
            return
        effect = self._add_late_misses(change, effect)
        if not effect.missed:
            return

        if not uses_rates and not effect.reached:
            if not self._is_written(SCHEDULE_KEY) or self._test.measure_later(change, effect.missed).missed:
                self._findings.ignored[SCHEDULE_KEY] = f"{subject} takes the same steps with any schedule"
            return

        problem = f"{subject} does not apply the schedule to {self._describe(effect.missed)}"
        if self._config.run.accept_unscheduled:
            self._findings.warnings.append(f"{problem}, which run.accept_unscheduled=true accepts")
        elif not self._test.measure_later(change, effect.missed).missed:
            self._findings.warnings.append(f"{problem} in its first updates, as during a warm-up of its own")
        else:
            self._findings.errors.append(
                f"{problem}, although the log would show the scheduled rates. Make step() take each rate from a group "
                f"in `param_groups`, also for an inner optimizer. Or train {_NO_SCHEDULE_HINT}. If these rates are "
                "meant to be fixed, or a callback sets them, add run.accept_unscheduled=true"
            )

    def _check_adapted_rates(self) -> None:
        if not self._test.adapts_lr():
            return
        problem = f'{self._plan.subject} adapts group["lr"]'
        fix = "Keep its own factor under another key, and multiply the two in step()"
        if self._has_varying_schedule:
            self._findings.errors.append(f"{problem}, but the schedule resets it. {fix}. Or train {_NO_SCHEDULE_HINT}")
        elif any(callback.affects_training for callback in self._config.callbacks.values()):
            self._findings.errors.append(f"{problem}, but a run resets it if a callback affects training. {fix}.")

    def _check_kept_gradients(self) -> None:
        if kept := self._test.list_kept_gradients():
            self._findings.errors.append(
                f"{self._plan.subject} keeps gradients in p.grad after zero_grad(), for {self._describe(kept)}. But a "
                "run sums and rescales each update's gradient there. Accumulate them in the optimizer's state instead."
            )

    def _check_decays(self) -> None:
        # Keys with one value change together, because a class may apply the value of any of them to all tensors.
        keys_by_value = defaultdict(list)
        infos_by_value: dict[float, list[ParameterInfo]] = defaultdict(list)
        for key, (value, infos) in _list_decays(self._plan).items():
            keys_by_value[value].append(key)
            infos_by_value[value] += infos
        for value, keys in keys_by_value.items():
            self._check_decay(keys, value, infos_by_value[value])

    def _check_decay(self, keys: Sequence[str], value: float, infos: Sequence[ParameterInfo]) -> None:
        plan = self._plan
        setting = f"{keys[0]}={value:g}"
        change = Change(dict.fromkeys(keys, TEST_DECAY))
        effect = self._test.measure(change, infos)
        if _reaches_none(effect) and not self._test.measure_later(change, effect.missed).reached:
            own_keys = [f"{plan.key}.weight_decay" if key == "optim.weight_decay" else key for key in keys]
            fix = " ".join(f"{key}=0" for key in own_keys)
            self._findings.errors.append(
                f"{setting} has no effect: {plan.subject} does not apply it to {self._describe(infos)}. Set {fix}."
            )
        elif effect.missed and effect.reached:
            self._findings.warnings.append(
                f"{plan.subject} does not apply {setting} to {self._describe(effect.missed)}"
            )

        # After more than one update, a statistic of all weights could pass the change on, such as Prodigy's distance.
        others = [info for info in self._infos if info not in infos]
        also_reached = self._test.measure(change, others, length=1).reached
        if not also_reached:
            return
        problem = (
            f"{plan.subject} also applies {setting} to {self._describe(also_reached)}. Use each group's "
            "`weight_decay` in step(), or set optim.groups.NAME.weight_decay to the value that you intend"
        )
        exempt = [info for group in plan.groups if group.config.weight_decay == 0 for info in group.members]
        if any(info in exempt for info in also_reached):
            self._findings.errors.append(problem)
        else:
            self._findings.warnings.append(problem)


def _reaches_none(effect: Effect) -> bool:
    return bool(effect.missed) and not effect.reached
