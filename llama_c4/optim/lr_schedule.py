"""Learning-rate schedules: pure functions of the position c, the targets consumed after the update, or its number.

Every schedule is a multiplier of the learning rate. All warm up linearly, c/warmup for c <= warmup; they differ in what
follows. The position decides alone, so a resumed run needs no state of a scheduler. No torch here.

`total` is the realized budget and `warmup` the warm-up, both in targets; d is the decay fraction, r the ratio at the
end.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from fractions import Fraction

from llama_c4.config.schema import ConstantConfig, CosineConfig, LinearConfig, LrScheduleConfig, OptimConfig, WsdConfig
from llama_c4.config.workers import entries
from llama_c4.training_plan import TrainingPlan, Update

Multiplier = Callable[[int], float]
WorkerLrs = Callable[[float, Update], Sequence[float]]
"""(Learning rate of the run, update) → learning rate of each worker."""


def lr_of(optim: OptimConfig, schedule: LrScheduleConfig, plan: TrainingPlan) -> Callable[[Update], float]:
    """Update → its learning rate, peak · schedule(targets consumed); where workers have their own, the largest."""
    peak, batch_tokens = _peak(optim), plan.batch_blocks * plan.context_length
    if isinstance(schedule, LinearConfig) and schedule.counts == "updates":
        by_number = build_schedule(schedule, batch_tokens=1, total_targets=plan.num_updates)
        return lambda update: peak * by_number(update.number)
    multiplier = build_schedule(schedule, batch_tokens=batch_tokens, total_targets=plan.total_targets)
    return lambda update: peak * multiplier(update.end_targets)


def worker_lrs(optim: OptimConfig, num_workers: int) -> WorkerLrs:
    """All workers on the schedule of the run, each from its own peak."""
    peak = _peak(optim)
    ratios = [own / peak if peak else 0.0 for own in entries(optim.lr, num_workers)]
    return lambda lr, update: [ratio * lr for ratio in ratios]


def _peak(optim: OptimConfig) -> float:
    return max(entries(optim.lr, 1))


def build_schedule(config: LrScheduleConfig, *, batch_tokens: int, total_targets: int) -> Multiplier:
    """Make the function from consumed targets to the multiplier of the peak learning rate.

    Args:
        batch_tokens: Targets of a full update; `warmup_steps` counts in these.
        total_targets: The realized total of the plan.
    """
    warmup = warmup_targets(config, batch_tokens=batch_tokens, total_targets=total_targets)
    return SCHEDULES[type(config)](config, warmup, total_targets)


def warmup_targets(config: LrScheduleConfig, *, batch_tokens: int, total_targets: int) -> Fraction:
    """warmup_steps · batch_tokens, or warmup_fraction · total, exactly."""
    if config.warmup_steps is not None:
        return Fraction(config.warmup_steps * batch_tokens)
    return Fraction(str(config.warmup_fraction)) * total_targets


def warmed_up(consumed: int, *, warmup: Fraction, after: Callable[[int], float]) -> float:
    """c/warmup for c <= warmup, then `after(c)`. A run that ends inside warm-up keeps the linear value."""
    return float(consumed / warmup) if consumed <= warmup and warmup > 0 else after(consumed)


def progress(consumed: int, *, start: Fraction, end: int) -> float:
    """q = (c − start) / (end − start) within [0, 1]; 1 where nothing lies between start and end."""
    if start >= end:
        return 1.0
    return float(min(max((consumed - start) / (end - start), Fraction(0)), Fraction(1)))


def decay_start(decay_fraction: float, *, warmup: Fraction, total_targets: int) -> Fraction:
    """(1 − d) · total, but never inside warm-up: a decay that would overlap it starts at its end, from the peak."""
    return max((1 - Fraction(str(decay_fraction))) * total_targets, warmup)


def build_cosine(config: CosineConfig, warmup: Fraction, total: int) -> Multiplier:
    """r + (1 − r)(1 + cos πq)/2 with q = (c − warmup)/(total − warmup); r behind a warm-up that takes the whole run."""
    r = config.min_lr_ratio

    def after(c: int) -> float:
        return r + (1 - r) * (1 + math.cos(math.pi * progress(c, start=warmup, end=total))) / 2

    return lambda c: warmed_up(c, warmup=warmup, after=after)


def build_wsd(config: WsdConfig, warmup: Fraction, total: int) -> Multiplier:
    """1 until `decay_start`, then 1 − sqrt(q), 0 at the end; without a decay (d = 0) it stays at 1."""
    start = decay_start(config.decay_fraction, warmup=warmup, total_targets=total)

    def after(c: int) -> float:
        if config.decay_fraction == 0:
            return 1.0
        return 1 - math.sqrt(progress(c, start=start, end=total))

    return lambda c: warmed_up(c, warmup=warmup, after=after)


def build_linear(config: LinearConfig, warmup: Fraction, total: int) -> Multiplier:
    """p until `decay_start`, then p(1 − (1 − r)q), p·r at the end, with p the peak's ratio; without a decay p stays.

    Counted in updates, q is the progress before the update, and the decay starts at ⌊total · (1 − d)⌋ in floating
    point, as in the speedrun: of 350 updates with d = 0.8 at 69.
    """
    start, done = decay_start(config.decay_fraction, warmup=warmup, total_targets=total), 0
    if config.counts == "updates":
        start, done = max(Fraction(math.floor(total * (1 - config.decay_fraction))), warmup), 1

    def after(c: int) -> float:
        if config.decay_fraction == 0:
            return 1.0
        return 1 - (1 - config.min_lr_ratio) * progress(c - done, start=start, end=total)

    return lambda c: config.peak_ratio * warmed_up(c, warmup=warmup, after=after)


def build_constant(config: ConstantConfig, warmup: Fraction, total: int) -> Multiplier:
    """1 after warm-up."""
    return lambda c: warmed_up(c, warmup=warmup, after=lambda _: 1.0)


SCHEDULES: dict[type, Callable[..., Multiplier]] = {
    CosineConfig: build_cosine,
    WsdConfig: build_wsd,
    LinearConfig: build_linear,
    ConstantConfig: build_constant,
}


def last_extensible_target(config: LrScheduleConfig, *, batch_tokens: int, total_targets: int) -> int | None:
    """Up to where the schedule does not know its total, so that a run may continue to a larger one.

    Returns:
        constant: the total. wsd: the last target before its decay. None where every rate depends on the total (cosine,
        linear, any warm-up that is a fraction of the total).
    """
    if config.warmup_fraction is not None or not isinstance(config, ConstantConfig | WsdConfig):
        return None
    if isinstance(config, ConstantConfig) or config.decay_fraction == 0:
        return total_targets
    warmup = warmup_targets(config, batch_tokens=batch_tokens, total_targets=total_targets)
    return min(
        math.floor(decay_start(config.decay_fraction, warmup=warmup, total_targets=total_targets)), total_targets
    )
