"""The text as a second source of luck: a difference between two recipes would be another on other text of its kind.

Letters: B stretches of the text, d_b the difference of two loss sums over stretch b, n_b its targets.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import reduce

import numpy as np

from llama_c4.stats.distributions import t_quantile
from llama_c4.stats.t_tests import Difference

_TOGETHER = 16
"""Stretches that are taken as one where neighbours are alike."""
_ALIKE = 0.1


@dataclass(frozen=True)
class TextError:
    """Attributes:
    error: Standard error of a difference by the choice of the text, in nats per target. More text makes it smaller,
        more seeds do not.
    stretches: B, of which it was found.
    """

    error: float
    stretches: int


def text_error(a: Sequence[np.ndarray], b: Sequence[np.ndarray]) -> TextError | None:
    """How far the mean loss of some runs minus that of others depends on the text.

    With m = Σ d_b / Σ n_b the error is √(B / (B - 1) Σ (d_b - m n_b)²) / Σ n_b.

    Args:
        a, b: For each run loss sums and targets of stretches in the order of one text, [2, stretches]; where they end
            may differ from run to run.
    Returns:
        None where the runs have not two stretches in common.
    """
    ends = reduce(np.intersect1d, [np.cumsum(run[1]) for run in (*a, *b)])
    if len(ends) < 2 or len({run[1].sum() for run in (*a, *b)}) > 1:
        return None
    of_a, of_b = (np.mean([_up_to(ends, run) for run in runs], axis=0) for runs in (a, b))
    d, n = np.diff(of_b - of_a, prepend=0), np.diff(ends, prepend=0)
    rest = d - n * d.sum() / n.sum()
    if len(rest) >= 2 * _TOGETHER and np.dot(rest[1:], rest[:-1]) > _ALIKE * np.dot(rest, rest):
        rest = np.add.reduceat(rest, range(0, len(rest), _TOGETHER))
    stretches = len(rest)
    return TextError(math.sqrt(stretches / (stretches - 1) * np.dot(rest, rest)) / n.sum(), stretches)


def _up_to(ends: np.ndarray, run: np.ndarray) -> np.ndarray:
    """The loss sum from the start of the text to each of these ends."""
    return np.cumsum(run[0])[np.searchsorted(np.cumsum(run[1]), ends)]


def on_other_text(found: Difference, text: TextError) -> tuple[float, float]:
    """Where the difference would lie, 95%, if both recipes were trained again and evaluated on other text of this kind.

    The reaches ± of the two kinds of luck add up as their squares. Welch's degrees of freedom for the sum of their
    variances would make two seeds surer by adding the text.
    """
    low, high = found.interval()
    reach = math.hypot((high - low) / 2, t_quantile(0.975, text.stretches - 1) * text.error)
    return found.mean - reach, found.mean + reach
