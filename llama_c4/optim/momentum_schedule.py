"""A momentum that rises at the start of a run and may fall at its end, by the number of the update."""

from __future__ import annotations

import dataclasses
from fractions import Fraction
from typing import Any, cast

from llama_c4.config.errors import ConfigError
from llama_c4.config.formatting import counted
from llama_c4.config.schema import MatrixConfig, OptimConfig, ScheduledMomentumConfig

COUNTS = ("momentum_warmup_steps", "momentum_cooldown_start", "momentum_cooldown_steps", "engage_step")


def rescaled(config: MatrixConfig, num_updates: int | None) -> MatrixConfig:
    """The configuration with its counts of updates brought to the length of a run, where `rescaled_from` wants that."""
    if not isinstance(config, ScheduledMomentumConfig) or config.rescaled_from is None or num_updates is None:
        return config
    share = Fraction(num_updates, config.rescaled_from)
    given = {key: getattr(config, key, None) for key in COUNTS}
    counts = {key: round(count * share) for key, count in given.items() if count is not None}
    if counts.get("momentum_cooldown_steps") == 0:  # shorter than half an update
        counts |= dict.fromkeys(("momentum_cooldown_start", "momentum_cooldown_steps"))
    return cast("MatrixConfig", dataclasses.replace(cast("Any", config), **counts, rescaled_from=None))


def momentum_at(step: int, config: ScheduledMomentumConfig) -> float:
    """Linear from momentum_start to momentum over the warm-up, and back over the cool-down.

    Args:
        step: Updates done before this one.
    """
    rise = min(step / config.momentum_warmup_steps, 1.0) if config.momentum_warmup_steps else 1.0
    fall = 0.0
    if config.momentum_cooldown_start is not None and config.momentum_cooldown_steps is not None:
        fall = min(max((step - config.momentum_cooldown_start) / config.momentum_cooldown_steps, 0.0), 1.0)
    return config.momentum_start + (config.momentum - config.momentum_start) * min(rise, 1 - fall)


def check_events(optim: OptimConfig, *, num_updates: int) -> None:
    """Refuse what is set to an update that the run does not reach: it would silently never happen.

    Raises:
        ConfigError: with the way out.
    """
    if not isinstance(optim, ScheduledMomentumConfig):
        return
    length, where = num_updates, f"the run has {counted(num_updates, 'update')}"
    if optim.rescaled_from is not None:
        length, where = optim.rescaled_from, f"it is one of optim.rescaled_from={optim.rescaled_from} updates"
    for key in ("momentum_cooldown_start", "engage_step"):
        step = getattr(optim, key, None)
        if step is not None and step >= length:
            share = " (the record's share of a run)" if key == "engage_step" else ""
            earlier = int(length * 0.43) if key == "engage_step" else max(length - 50, 0)
            raise ConfigError(
                f"optim.{key}={step} never comes: {where}; set optim.{key}={earlier}{share}, or optim.{key}=null"
            )
