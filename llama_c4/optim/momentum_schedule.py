"""Momentum warm-up and cool-down as a function of the update count."""

from __future__ import annotations

import dataclasses
from fractions import Fraction

from llama_c4.config.errors import ConfigError
from llama_c4.config.formatting import format_count
from llama_c4.config.schema import MatrixConfig, OptimConfig, ScheduledMomentumConfig
from llama_c4.config.workers import require_scalar

STEP_KEYS = ("momentum_warmup_steps", "momentum_cooldown_start", "momentum_cooldown_steps", "engage_step")


def rescale_steps(config: MatrixConfig, num_updates: int | None) -> MatrixConfig:
    """Rescale the config's step counts from a run of `rescaled_from` updates to `num_updates`, if both are set."""
    if not isinstance(config, ScheduledMomentumConfig) or config.rescaled_from is None or num_updates is None:
        return config
    ratio = Fraction(num_updates, config.rescaled_from)
    steps = {key: getattr(config, key, None) for key in STEP_KEYS}
    counts = {key: round(count * ratio) for key, count in steps.items() if count is not None}
    if counts.get("momentum_cooldown_steps") == 0:  # shorter than half an update
        counts |= dict.fromkeys(("momentum_cooldown_start", "momentum_cooldown_steps"))
    return dataclasses.replace(config, **counts, rescaled_from=None)


def compute_momentum(step: int, config: ScheduledMomentumConfig) -> float:
    """Return the momentum: linear from `momentum_start` to `momentum` during warm-up, and back during cool-down.

    Args:
        step: Number of completed updates.
    """
    warmup = min(step / config.momentum_warmup_steps, 1.0) if config.momentum_warmup_steps else 1.0
    cooldown = 0.0
    if config.momentum_cooldown_start is not None and config.momentum_cooldown_steps is not None:
        cooldown = min(max((step - config.momentum_cooldown_start) / config.momentum_cooldown_steps, 0.0), 1.0)
    return config.momentum_start + (require_scalar(config.momentum) - config.momentum_start) * min(warmup, 1 - cooldown)


def check_scheduled_steps(optim: OptimConfig, *, num_updates: int) -> None:
    """Reject events that are scheduled after the end of the run, because they would silently never happen.

    The events are the start of the momentum cool-down and `engage_step`, the step from which the ANVIL optimizer blends
    in its second, slower momentum buffer.

    Raises:
        ConfigError: `momentum_cooldown_start` or `engage_step` is never reached. The message suggests a value.
    """
    if not isinstance(optim, ScheduledMomentumConfig):
        return
    schedule_length, reason = num_updates, f"the run has {format_count(num_updates, 'update')}"
    if optim.rescaled_from is not None:
        schedule_length, reason = (
            optim.rescaled_from,
            f"the schedule spans optim.rescaled_from={optim.rescaled_from} updates",
        )
    for key in ("momentum_cooldown_start", "engage_step"):
        step = getattr(optim, key, None)
        if step is not None and step >= schedule_length:
            note = " (the same fraction of the run as in modded-nanogpt record 360)" if key == "engage_step" else ""
            suggested = int(schedule_length * 0.43) if key == "engage_step" else max(schedule_length - 50, 0)
            raise ConfigError(
                f"optim.{key}={step}: this step is never reached, because {reason}. "
                f"Set optim.{key}={suggested}{note} or optim.{key}=null."
            )
