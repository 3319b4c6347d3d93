"""When workers mix (local steps) and how strongly (adaptive consensus). Does not import torch."""

import math
from collections.abc import Callable
from dataclasses import dataclass
from fractions import Fraction
from functools import cached_property

from llama_c4.config.errors import ConfigError
from llama_c4.config.schema import AdaptiveConsensusConfig


@dataclass(frozen=True)
class MixingSchedule:
    """Divides a run's updates into rounds, each of which ends with a mixing.

    Attributes:
        local_steps: Updates per round, H.
        num_updates: Length of the run, whose last update ends a round even if that round is shorter. None if unknown.
    """

    local_steps: int = 1
    num_updates: int | None = None

    def round_index(self, update_index: int) -> int:
        """Return the zero-based round that contains a zero-based update. It selects the topology's mixing matrix."""
        return update_index // self.local_steps

    def ends_round(self, update_index: int) -> bool:
        """Check whether the workers mix in this zero-based update."""
        return (update_index + 1) % self.local_steps == 0 or update_index + 1 == self.num_updates


EVERY_UPDATE = MixingSchedule()


class AdaptiveConsensus:
    """Maps an update index t to the mixing strength γ_t. It is a pure function, so checkpoints need no state for it.

    Mixing weakens as the learning rate decays. For zero-based update t and start = ceil(start_frac · updates),

        γ_t = 1                                    t < start
        γ_t = (lr_t / max_{u ≥ start} lr_u)^p      t ≥ start

    and the workers use γ_t W + (1 - γ_t) I instead of the topology's mixing matrix W.

    Attributes:
        start: First update of the adaptive window, which lasts until the end of the run. Equals the number of updates
            if the window is empty.
    """

    def __init__(self, config: AdaptiveConsensusConfig, *, num_updates: int, lr: Callable[[int], float]) -> None:
        """Set up the schedule.

        Args:
            config: Provides `p` and `start_frac`. The latter is read as a decimal, so 0.1 is exactly 1/10.
            lr: Maps a zero-based update index to its learning rate, up to a constant factor.

        Raises:
            ConfigError: The learning rate is 0 throughout the window, so the ratio is undefined.
        """
        self.start = math.ceil(Fraction(str(config.start_frac)) * num_updates)
        self._p = config.p
        self._window = range(self.start, num_updates)
        self._lr = lr
        if self._p > 0 and self._window and not any(lr(t) > 0 for t in self._window):
            raise ConfigError(
                f"topology.adaptive_consensus={{start_frac:{config.start_frac},p:{config.p}}}: the learning rate is 0 "
                f"in the entire window (updates {self.start + 1} to {num_updates}), so the mixing strength, a ratio of "
                "learning rates, is undefined. Set a smaller topology.adaptive_consensus.start_frac, an "
                "optim.lr above 0, or topology.adaptive_consensus=null."
            )

    def __call__(self, t: int) -> float:
        """Return γ_t in [0, 1]."""
        if self._p == 0 or t < self.start:
            return 1.0
        return (self._lr(t) / self._max_lr) ** self._p

    @cached_property
    def _max_lr(self) -> float:
        """The largest learning rate in the window. Cached, because a run may have 100,000 updates."""
        return max(map(self._lr, self._window))
