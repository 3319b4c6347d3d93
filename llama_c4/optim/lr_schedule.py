"""Schedules of the learning rate (cosine, WSD, linear and constant) and of the momentum. Does not import torch.

A learning-rate schedule maps the position c to a multiplier of the peak. c is the number of training tokens consumed by
the end of the update, or the update number if the schedule counts updates. Every schedule starts with a linear warm-up,
c/warmup for c <= warmup. Schedules are pure functions, so checkpoints need no scheduler state.

Notation: `total` is the length of the run and `warmup` the warm-up length, both in tokens; d is `decay_fraction`, r is
`min_lr_ratio`, and q in [0, 1] is the progress through the decay.
"""

import dataclasses
import math
from collections.abc import Callable, Sequence
from fractions import Fraction
from typing import Any

from llama_c4.config.errors import ConfigError
from llama_c4.config.formatting import format_count
from llama_c4.config.param_groups import get_reference_lr
from llama_c4.config.schema import (
    BuiltInScheduleConfig,
    ConstantConfig,
    CosineConfig,
    CustomScheduleConfig,
    LinearConfig,
    LrScheduleConfig,
    OptimConfig,
    ScheduledMomentumConfig,
    WsdConfig,
)
from llama_c4.config.workers import broadcast_to_workers, require_scalar
from llama_c4.training_plan import TrainingPlan, Update
lazy from llama_c4.optim.custom.schedule import tabulate_schedule

Multiplier = Callable[[int], float]
WorkerLrs = Callable[[float, Update], Sequence[float]]
"""Maps (the run's learning rate, update) to the learning rate of each worker in decentralized training."""
MOMENTUM_STEP_KEYS = ("momentum_warmup_steps", "momentum_cooldown_start", "momentum_cooldown_steps", "engage_step")


def build_lr_function(
    optim: OptimConfig, schedule: LrScheduleConfig, plan: TrainingPlan, *, checks_peak: bool = False
) -> Callable[[Update], float]:
    """Build the function from an update to its learning rate. With per-worker peaks, it uses the largest peak.

    This runs the user's code if the schedule is custom. With `checks_peak`, it warns if that code has another peak.
    """
    peak_lr = get_reference_lr(optim)
    if isinstance(schedule, CustomScheduleConfig):
        max_lr_hint = "${optim.lr}" if optim.lr == peak_lr else str(peak_lr)  # optim.lr may be a list, or 0
        lrs = tabulate_schedule(
            schedule, peak_lr=peak_lr, num_updates=plan.num_updates, checks_peak=checks_peak, max_lr_hint=max_lr_hint
        )
        return lambda update: lrs[update.index]

    if isinstance(schedule, LinearConfig) and schedule.counts == "updates":
        multiplier_by_update = build_schedule(schedule, batch_tokens=1, total_targets=plan.num_updates)
        return lambda update: peak_lr * multiplier_by_update(update.number)

    batch_tokens = plan.batch_sequences * plan.context_length
    multiplier = build_schedule(schedule, batch_tokens=batch_tokens, total_targets=plan.total_targets)
    if isinstance(schedule, CosineConfig) and schedule.zero_based:
        # Use the position at the start of the update instead of at its end.
        return lambda update: peak_lr * multiplier(update.end_targets - update.targets)
    return lambda update: peak_lr * multiplier(update.end_targets)


def build_worker_lrs(optim: OptimConfig, num_workers: int) -> WorkerLrs:
    """Build the function that rescales the run's learning rate to each worker's peak."""
    peak = get_reference_lr(optim)
    worker_peaks = broadcast_to_workers(optim.lr, num_workers)
    ratios = [worker_peak / peak if peak else 0.0 for worker_peak in worker_peaks]
    return lambda lr, update: [ratio * lr for ratio in ratios]


def build_schedule(config: BuiltInScheduleConfig, *, batch_tokens: int, total_targets: int) -> Multiplier:
    """Build the function from consumed tokens to the multiplier of the peak learning rate.

    Args:
        batch_tokens: Tokens per full update, the unit of `warmup_steps`.
        total_targets: Length of the run in tokens, `TrainingPlan.total_targets`.
    """
    warmup = compute_warmup_tokens(config, batch_tokens=batch_tokens, total_targets=total_targets)
    return SCHEDULES[type(config)](config, warmup, total_targets)


def compute_warmup_tokens(config: BuiltInScheduleConfig, *, batch_tokens: int, total_targets: int) -> Fraction:
    """Return the exact warm-up length in tokens: warmup_steps · batch_tokens, or warmup_fraction · total."""
    if config.warmup_steps is not None:
        return Fraction(config.warmup_steps * batch_tokens)
    return Fraction(str(config.warmup_fraction)) * total_targets  # through str, 0.1 is exactly 1/10


def with_warmup(consumed: int, *, warmup: Fraction, after: Callable[[int], float]) -> float:
    """Return c/warmup for c <= warmup, else `after(c)`. A run shorter than the warm-up never reaches the peak."""
    if consumed <= warmup and warmup > 0:
        return float(consumed / warmup)
    return after(consumed)


def compute_decay_progress(consumed: int, *, start: Fraction, end: int) -> float:
    """Compute q = (c − start) / (end − start), clamped to [0, 1]. An empty interval gives 1."""
    if start >= end:
        return 1.0
    progress = (consumed - start) / (end - start)
    return float(min(max(progress, Fraction(0)), Fraction(1)))


def compute_decay_start(decay_fraction: float, *, warmup: Fraction, total_targets: int) -> Fraction:
    """Return the start of the decay, (1 − d) · total, or the end of the warm-up if that is later."""
    fraction_before_decay = 1 - Fraction(str(decay_fraction))
    return max(fraction_before_decay * total_targets, warmup)


def build_cosine(config: CosineConfig, warmup: Fraction, total: int) -> Multiplier:
    """Build the cosine schedule r + (1 − r)(1 + cos πq)/2, with q = (c − warmup)/(total − warmup).

    If the warm-up spans the whole run, the multiplier after it is r.
    """
    r = config.min_lr_ratio

    def after_warmup(c: int) -> float:
        q = compute_decay_progress(c, start=warmup, end=total)
        return r + (1 - r) * (1 + math.cos(math.pi * q)) / 2

    return lambda c: with_warmup(c, warmup=warmup, after=after_warmup)


def build_wsd(config: WsdConfig, warmup: Fraction, total: int) -> Multiplier:
    """Build warmup-stable-decay: 1 until the decay starts, then 1 − sqrt(q) down to 0. With d = 0, it stays at 1."""
    start = compute_decay_start(config.decay_fraction, warmup=warmup, total_targets=total)

    def after_warmup(c: int) -> float:
        if config.decay_fraction == 0:
            return 1.0
        q = compute_decay_progress(c, start=start, end=total)
        return 1 - math.sqrt(q)

    return lambda c: with_warmup(c, warmup=warmup, after=after_warmup)


def build_linear(config: LinearConfig, warmup: Fraction, total: int) -> Multiplier:
    """Build the linear schedule: p = `peak_ratio` until the decay starts, then p(1 − (1 − r)q).

    With d = 0, the multiplier stays at p. With `counts=updates`, the schedule matches modded-nanogpt: q is the progress
    before the update, and the decay starts at ⌊total · (1 − d)⌋ computed in floating point. For example, with 350
    updates and d = 0.8, rounding makes the decay start at 69 instead of 70.
    """
    if config.counts == "updates":
        updates_before_decay = math.floor(total * (1 - config.decay_fraction))
        start = max(Fraction(updates_before_decay), warmup)
        offset = 1
    else:
        start = compute_decay_start(config.decay_fraction, warmup=warmup, total_targets=total)
        offset = 0

    def after_warmup(c: int) -> float:
        if config.decay_fraction == 0:
            return 1.0
        q = compute_decay_progress(c - offset, start=start, end=total)
        return 1 - (1 - config.min_lr_ratio) * q

    return lambda c: config.peak_ratio * with_warmup(c, warmup=warmup, after=after_warmup)


def build_constant(config: ConstantConfig, warmup: Fraction, total: int) -> Multiplier:
    """Build the schedule that stays at 1 after the warm-up."""
    return lambda c: with_warmup(c, warmup=warmup, after=lambda _: 1.0)


SCHEDULES: dict[type, Callable[..., Multiplier]] = {
    CosineConfig: build_cosine,
    WsdConfig: build_wsd,
    LinearConfig: build_linear,
    ConstantConfig: build_constant,
}


def max_tokens_for_extension(config: LrScheduleConfig, *, batch_tokens: int, total_targets: int) -> int | None:
    """Return the token count up to which the learning rate does not depend on the length of the run.

    A run can be extended to a larger token budget from any checkpoint up to this position.

    Returns:
        The total for `constant`, and the last token before the decay for `wsd`. None for the other schedules and
        for any warm-up that is a fraction of the total.
    """
    if not isinstance(config, ConstantConfig | WsdConfig) or config.warmup_fraction is not None:
        return None
    if isinstance(config, ConstantConfig) or config.decay_fraction == 0:
        return total_targets
    warmup = compute_warmup_tokens(config, batch_tokens=batch_tokens, total_targets=total_targets)
    decay_start = compute_decay_start(config.decay_fraction, warmup=warmup, total_targets=total_targets)
    return min(math.floor(decay_start), total_targets)


def rescale_steps(config: OptimConfig, num_updates: int | None) -> OptimConfig:
    """Rescale the config's step counts from a run of `rescaled_from` updates to `num_updates`, if both are set."""
    if not isinstance(config, ScheduledMomentumConfig) or config.rescaled_from is None or num_updates is None:
        return config
    ratio = Fraction(num_updates, config.rescaled_from)
    counts: dict[str, Any] = {}
    for key in MOMENTUM_STEP_KEYS:
        count = getattr(config, key, None)
        if count is not None:
            counts[key] = round(count * ratio)
    if counts.get("momentum_cooldown_steps") == 0:  # shorter than half an update
        counts["momentum_cooldown_start"] = None
        counts["momentum_cooldown_steps"] = None
    return dataclasses.replace(config, **counts, rescaled_from=None)


def compute_momentum(step: int, config: ScheduledMomentumConfig) -> float:
    """Return the momentum: linear from `momentum_start` to `momentum` during warm-up, and back during cool-down.

    Args:
        step: Number of completed updates.
    """
    warmup_progress = 1.0
    if config.momentum_warmup_steps:
        warmup_progress = min(step / config.momentum_warmup_steps, 1.0)

    cooldown_progress = 0.0
    if config.momentum_cooldown_start is not None and config.momentum_cooldown_steps is not None:
        cooldown_progress = (step - config.momentum_cooldown_start) / config.momentum_cooldown_steps
        cooldown_progress = min(max(cooldown_progress, 0.0), 1.0)

    full_rise = require_scalar(config.momentum) - config.momentum_start
    return config.momentum_start + full_rise * min(warmup_progress, 1 - cooldown_progress)


def check_scheduled_steps(optim: OptimConfig, *, num_updates: int) -> None:
    """Reject events that are scheduled after the end of the run, because they would silently never happen.

    The events are the start of the momentum cool-down and `engage_step`, the step from which the ANVIL optimizer blends
    in its second, slower momentum buffer.

    Raises:
        ConfigError: `momentum_cooldown_start` or `engage_step` is never reached. The message suggests a value.
    """
    if not isinstance(optim, ScheduledMomentumConfig):
        return
    if optim.rescaled_from is None:
        schedule_length = num_updates
        reason = f"the run has {format_count(num_updates, 'update')}"
    else:
        schedule_length = optim.rescaled_from
        reason = f"the schedule spans optim.rescaled_from={optim.rescaled_from} updates"

    for key in ("momentum_cooldown_start", "engage_step"):
        step = getattr(optim, key, None)
        if step is not None and step >= schedule_length:
            if key == "engage_step":
                suggested = int(schedule_length * 0.43)
                note = " (the same fraction of the run as in modded-nanogpt record 360)"
            else:
                suggested = max(schedule_length - 50, 0)
                note = ""
            raise ConfigError(
                f"optim.{key}={step}: this step is never reached, because {reason}. "
                f"Set optim.{key}={suggested}{note} or optim.{key}=null."
            )
