"""Adaptive consensus: weakens gossip mixing as the learning rate decays. Does not import torch.

For zero-based update t and start = ceil(start_frac · number of updates),

    γ_t = 1                                    t < start
    γ_t = (lr_t / max_{u ≥ start} lr_u)^p      t ≥ start

and the workers use γ_t W + (1 - γ_t) I instead of the topology's mixing matrix W.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from fractions import Fraction
from functools import cached_property

from llama_c4.config.errors import ConfigError
from llama_c4.config.schema import AdaptiveConsensusConfig


class AdaptiveConsensus:
    """Maps an update index t to the mixing strength γ_t. It is a pure function, so checkpoints need no state for it.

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
        self._p, self._num_updates, self._lr = config.p, num_updates, lr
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

    @property
    def _window(self) -> range:
        return range(self.start, self._num_updates)

    @cached_property
    def _max_lr(self) -> float:
        """The largest learning rate in the window. Cached, because a run may have 100,000 updates."""
        return max(map(self._lr, self._window))
