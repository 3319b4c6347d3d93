"""The adaptive mixing strength at worked points."""

from collections.abc import Callable, Sequence

import pytest

from llama_c4.config.errors import ConfigError
from llama_c4.config.schema import AdaptiveConsensusConfig
from llama_c4.trainer.decentralized.schedule import AdaptiveConsensus

FALLING = (0.1, 0.5, 1.0, 1.0, 1.0, 0.8, 0.6, 0.4, 0.2, 0.0)


def adaptive(
    start_frac: float, p: float, lr: Sequence[float] | Callable[[int], float] = FALLING, *, updates: int | None = None
) -> AdaptiveConsensus:
    if not callable(lr):
        updates, lr = len(lr), lr.__getitem__
    assert updates is not None
    config = AdaptiveConsensusConfig(start_frac=start_frac, p=p)
    return AdaptiveConsensus(config, num_updates=updates, lr=lr)


def gammas(start_frac: float, p: float, lr: Sequence[float] = FALLING) -> list[float]:
    gamma = adaptive(start_frac, p, lr)
    return [gamma(t) for t in range(len(lr))]


@pytest.mark.parametrize(
    ("start_frac", "p", "expected"),
    [
        (0.5, 1.0, [1, 1, 1, 1, 1, 1, 0.75, 0.5, 0.25, 0]),
        (0.5, 2.0, [1, 1, 1, 1, 1, 1, 0.5625, 0.25, 0.0625, 0]),
        (0.5, 0.5, [1, 1, 1, 1, 1, 1, 0.75**0.5, 0.5**0.5, 0.5, 0]),
        (0.0, 1.0, FALLING),  # during warm-up too
        (0.41, 1.0, [1, 1, 1, 1, 1, 1, 0.75, 0.5, 0.25, 0]),  # ceil(4.1) = 5
        (0.7, 1.0, [1, 1, 1, 1, 1, 1, 1, 1, 0.5, 0]),
    ],
)
def test_strength_at_worked_points(start_frac: float, p: float, expected: Sequence[float]) -> None:
    assert gammas(start_frac, p) == pytest.approx(list(expected), abs=1e-15)


def test_strength_is_relative_to_the_largest_lr_in_the_window() -> None:
    assert gammas(0.25, 1.0, (8.0, 2.0, 4.0, 1.0)) == [1, 0.5, 1, 0.25]


def test_strength_is_invariant_to_the_lr_scale() -> None:
    assert gammas(0.2, 1.5, [0.0048 * lr for lr in FALLING]) == pytest.approx(gammas(0.2, 1.5), abs=1e-15)


@pytest.mark.parametrize(
    ("start_frac", "updates", "start"),
    [(0.1, 10, 1), (0.1, 30, 3), (0.7, 10, 7), (0.29, 100, 29), (0.55, 100, 55), (0.101, 10, 2), (1e-05, 100_000, 1)],
)
def test_start_frac_is_read_as_an_exact_decimal(start_frac: float, updates: int, start: int) -> None:
    assert adaptive(start_frac, 1.0, lambda t: 1.0, updates=updates).start == start


@pytest.mark.parametrize("lr", [FALLING, (0.0,) * 10])
def test_power_zero_and_an_empty_window_mix_fully_throughout(lr: Sequence[float]) -> None:
    assert gammas(0.5, 0.0, lr) == gammas(1.0, 1.0, lr) == [1.0] * 10
    assert gammas(0.91, 1.0, lr) == [1.0] * 10  # ceil(9.1) is the number of updates


@pytest.mark.parametrize(("start_frac", "lr"), [(0.9, FALLING), (0.0, (0.0,) * 10)])
def test_window_with_zero_lr_is_rejected(start_frac: float, lr: Sequence[float]) -> None:
    with pytest.raises(ConfigError, match=r"^topology\.adaptive_consensus=\{start_frac:.*learning rate.* 0"):
        adaptive(start_frac, 1.0, lr)


def test_schedule_is_scanned_once_and_lazily() -> None:
    calls = 0

    def lr(t: int) -> float:
        nonlocal calls
        calls += 1
        return 1.0 - t / 1000

    gamma = adaptive(0.5, 1.0, lr, updates=1000)
    assert [gamma(t) for t in range(500)] == [1.0] * 500 and calls == 1
    assert gamma(750) == 0.5 and gamma(999) == pytest.approx(0.002) and calls == 1 + 500 + 2
