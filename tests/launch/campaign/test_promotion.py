"""Ranking and promotion: the published outcome, ties, incomplete recipes, means over seeds, and order independence."""

import math
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from llama_c4.launch.campaign.promotion import Outcome, promote, rank_by_loss
from llama_c4.launch.campaign.schema import DEFAULT_TIE_BREAKERS
from tests.launch.campaign.published import LOSSES, TO_50M, TO_90M

KEYS = ("optim.lr", "optim.weight_decay", "optim.beta2")
_NAMES = dict(zip(("lr", "decay", "beta2"), KEYS, strict=True))


def make_outcome(loss: float | None, *, seed: int = 42, reason: str = "", **recipe: Any) -> Outcome:
    full = {_NAMES[name]: value for name, value in recipe.items()}
    return Outcome(recipe=full, seed=seed, label=f"{recipe}-{seed}", loss=loss, reason=reason, ties=full)


def best(outcomes: list[Outcome], top: int = 1, keys: tuple[str, ...] | None = None) -> list[dict[str, Any]]:
    return promote(rank_by_loss(outcomes, ties=DEFAULT_TIE_BREAKERS), top=top, keys=keys or tuple(outcomes[0].recipe))


@pytest.mark.parametrize(("size", "keys", "expected"), [("20m", KEYS[:2], TO_50M), ("50m", KEYS, TO_90M)])
def test_the_published_losses_promote_the_published_recipes(
    size: str, keys: tuple[str, ...], expected: list[Any]
) -> None:
    outcomes = [make_outcome(x, lr=lr, decay=d, beta2=b) for (s, lr, d, b), x in LOSSES.items() if s == size]
    assert best(outcomes[::-1], top=2, keys=keys) == expected


def test_ties_are_broken_by_lower_lr_then_decay_then_beta2() -> None:
    grid = [(lr, d, b) for lr in (0.003, 0.001) for d in (0.1, 0.0) for b in (0.99, 0.95)]
    ranking = rank_by_loss([make_outcome(3.0, lr=lr, decay=d, beta2=b) for lr, d, b in grid], ties=DEFAULT_TIE_BREAKERS)
    assert [tuple(entry.recipe.values()) for entry in ranking] == sorted(grid)
    reasons = [entry.tie.split(":")[0] for entry in ranking]
    assert reasons[:4] == [f"equal losses; lower optim.{k}" for k in ("beta2", "weight_decay", "beta2", "lr")]
    assert ranking[-1].tie == ""


def test_a_difference_in_the_last_bit_is_not_a_tie() -> None:
    ranking = rank_by_loss(
        [make_outcome(3.0, lr=0.001), make_outcome(math.nextafter(3.0, 0), lr=0.003)], ties=DEFAULT_TIE_BREAKERS
    )
    assert [entry.recipe["optim.lr"] for entry in ranking] == [0.003, 0.001] and ranking[0].tie == ""


def test_recipes_without_a_finite_loss_come_last_and_are_never_promoted() -> None:
    outcomes = [
        make_outcome(math.nan, lr=1.0),
        make_outcome(None, lr=2.0, reason="failed: the disk is full"),
        make_outcome(math.inf, lr=3.0),
        make_outcome(9.9, lr=4.0),
    ]
    ranking = rank_by_loss(outcomes, ties=DEFAULT_TIE_BREAKERS)
    assert [entry.rank for entry in ranking] == [1, None, None, None]
    assert [list(entry.reasons.values()) for entry in ranking[1:]] == [
        ["loss is nan"],
        ["failed: the disk is full"],
        ["loss is inf"],
    ]
    assert best(outcomes, top=4) == [{"optim.lr": 4.0}]


def test_nothing_is_promoted_if_no_recipe_is_complete() -> None:
    assert best([make_outcome(math.nan, lr=1.0), make_outcome(None, lr=2.0)], top=2) == []


def test_recipes_are_ranked_by_the_mean_over_their_seeds_and_promoted_once() -> None:
    losses = {0.001: (3.0, 3.4), 0.002: (3.1, 3.1), 0.004: (2.0, 5.0)}
    outcomes = [
        make_outcome(x, lr=lr, seed=s) for lr, pair in losses.items() for s, x in zip((1, 2), pair, strict=True)
    ]
    ranking = rank_by_loss(outcomes, ties=DEFAULT_TIE_BREAKERS)
    assert [(p.recipe["optim.lr"], p.loss) for p in ranking] == [(0.002, 3.1), (0.001, 3.2), (0.004, 3.5)]
    assert ranking[1].losses == {1: 3.0, 2: 3.4}
    assert best(outcomes, top=2) == [{"optim.lr": 0.002}, {"optim.lr": 0.001}]


def test_a_recipe_with_a_missing_seed_is_unranked() -> None:
    outcomes = [
        make_outcome(1.0, lr=0.001, seed=1),
        make_outcome(None, lr=0.001, seed=2, reason="failed"),
        make_outcome(3.0, lr=0.002),
    ]
    assert best(outcomes, top=2) == [{"optim.lr": 0.002}]


def test_a_partial_recipe_is_promoted_once_by_its_best_loss() -> None:
    outcomes = [
        make_outcome(3.0, lr=0.001, beta2=0.99),
        make_outcome(3.1, lr=0.001, beta2=0.95),
        make_outcome(3.2, lr=0.004, beta2=0.95),
        make_outcome(3.3, lr=0.002, beta2=0.95),
    ]
    assert best(outcomes, top=2, keys=("optim.lr",)) == [{"optim.lr": 0.001}, {"optim.lr": 0.004}]


def test_per_worker_lists_and_null_break_ties_too() -> None:
    outcomes = [
        make_outcome(3.0, lr=[0.004, 0.001]),
        make_outcome(3.0, lr=[0.001, 0.004]),
        make_outcome(3.0, lr=None),
        make_outcome(3.0, lr=0.1),
    ]
    assert [entry.recipe["optim.lr"] for entry in rank_by_loss(outcomes, ties=DEFAULT_TIE_BREAKERS)] == [
        0.1,
        [0.001, 0.004],
        [0.004, 0.001],
        None,
    ]


LOSS = st.one_of(st.sampled_from([3.0, 3.5, math.nan, math.inf]), st.none(), st.floats(2, 4))


@pytest.mark.slow
@given(st.lists(LOSS, min_size=1, max_size=8), st.randoms(use_true_random=False), st.integers(1, 4))
def test_the_order_in_which_runs_end_changes_nothing(losses: list[float | None], random: Any, top: int) -> None:
    outcomes = [make_outcome(x, lr=0.001 * (i + 1), decay=0.1) for i, x in enumerate(losses)]
    shuffled = random.sample(outcomes, len(outcomes))
    assert best(outcomes, top) == best(shuffled, top)
    ranked = [p for p in rank_by_loss(shuffled, ties=DEFAULT_TIE_BREAKERS) if p.rank]
    assert [p.rank for p in ranked] == list(range(1, len(ranked) + 1))
    assert [p.loss for p in ranked] == sorted(x for x in losses if x is not None and math.isfinite(x))
