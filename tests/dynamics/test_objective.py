"""The mean loss over a probe set: weighting, gradients, weight perturbation and sampling errors."""

import statistics

import pytest
import torch
from torch import nn

from llama_c4.data.batch import IGNORE_INDEX, Batch
from llama_c4.dynamics.objective import Objective, ProbeSet, SplitHalf
from tests.dynamics.cases import Quadratic, ragged_set, random_batch, relative_error, trained_llama


def joined(probe_set: ProbeSet) -> ProbeSet:
    tokens, targets = (torch.cat([getattr(b, name) for b in probe_set.batches]) for name in ("tokens", "targets"))
    return ProbeSet("joined", (Batch(tokens, targets, probe_set.num_targets),))


def test_ragged_batches_are_weighted_by_targets() -> None:
    model = trained_llama()
    ragged, whole = Objective(model, ragged_set()), Objective(model, joined(ragged_set()))
    assert ragged.loss() == pytest.approx(whole.loss(), rel=1e-13)
    assert relative_error(ragged.gradient(), whole.gradient()) < 1e-13
    means = [Objective(model, ProbeSet("one", (b,))).loss() for b in ragged_set().batches]
    assert abs(statistics.mean(means) - whole.loss()) > 1e-2, "these batches would hide a mean of means"


def test_batch_gradients_average_to_full_gradient() -> None:
    objective = Objective(trained_llama(), ragged_set())
    total = sum(gradient * batch.num_targets for gradient, batch in objective.batch_gradients())
    assert relative_error(total / objective.probe_set.num_targets, objective.gradient()) < 1e-13


def test_perturbations_share_an_origin_and_are_undone_bit_exactly() -> None:
    objective = Objective(trained_llama(torch.float32), ragged_set())
    before, direction = objective.weights(), torch.ones(objective.size)
    with objective.moving() as move:
        move(direction, 0.1)
        move(direction, 0.3)
        assert torch.equal(objective.weights(), before + 0.3)
    assert torch.equal(objective.weights(), before)


def test_weights_are_restored_after_an_error() -> None:
    objective = Objective(trained_llama(torch.float32), ragged_set())
    before = objective.weights()
    with pytest.raises(KeyboardInterrupt), objective.moving() as move:
        move(torch.ones(objective.size), 0.1)
        raise KeyboardInterrupt
    assert torch.equal(objective.weights(), before)


def test_probe_set_validates_target_counts() -> None:
    batch = random_batch(2, 0)
    with pytest.raises(ValueError, match=r"\b8\b.*num_targets=9"):
        ProbeSet("wrong", (Batch(batch.tokens, batch.targets, 9),))
    with pytest.raises(ValueError, match="no batch"):
        ProbeSet("empty", ())
    nothing = Batch(batch.tokens, torch.full_like(batch.targets, IGNORE_INDEX), 0)
    with pytest.raises(ValueError, match="num_targets=0"):
        ProbeSet("nothing", (nothing,))


def test_mixed_dtypes_are_rejected() -> None:
    model = nn.ParameterList([torch.zeros(2), torch.zeros(2, dtype=torch.float64)])
    with pytest.raises(ValueError, match="dtype"):
        Objective(model, ragged_set())  # type: ignore[arg-type]


def test_split_half_error_estimates_the_standard_error() -> None:
    """Over many sets of independent batches: mean error² = variance of the value."""
    draws = torch.randn(4000, 8, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
    halves = [SplitHalf(float(d.mean()), float(d[::2].mean()), float(d[1::2].mean())) for d in draws]
    expected = statistics.pvariance(h.value for h in halves)
    assert statistics.mean(h.error**2 for h in halves) == pytest.approx(expected, rel=0.1)
    assert expected == pytest.approx(1 / 8, rel=0.1)


def test_halves_take_alternating_batches() -> None:
    probe_set = ProbeSet("four", tuple(random_batch(rows, rows) for rows in (1, 2, 3, 4)))
    assert [half.num_targets for half in probe_set.halves()] == [16, 24]
    with pytest.raises(ValueError, match="halves"):
        ProbeSet("one", (random_batch(1, 0),)).halves()


def test_quadratic_gradient_matches_closed_form() -> None:
    matrix = torch.tensor([[2.0, 1.0], [1.0, -3.0]], dtype=torch.float64)
    model = Quadratic(matrix, slope=torch.tensor([0.5, 0.25], dtype=torch.float64))
    gradient = Objective(model, ragged_set()).gradient()
    torch.testing.assert_close(gradient, matrix @ model.x.detach() + model.slope, rtol=1e-14, atol=0)


def test_digest_is_independent_of_batching() -> None:
    backwards = ProbeSet("ragged", ragged_set().batches[::-1])
    assert joined(ragged_set()).digest == ragged_set().digest != backwards.digest
