"""Gossip mixing against the dense matrix product, and the consensus distance against numpy."""

import json
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import Tensor

from llama_c4.trainer.decentralized import mixing
from llama_c4.trainer.decentralized.graphs import TOPOLOGIES, Dense, Mean, Neighbours, NoMixing, Round, build_topology
from llama_c4.trainer.decentralized.mixing import consensus_distance, mix_
from tests.trainer.decentralized.packed_configs import CUSTOM, SIZES, packed_config, supports

CASES = [(name, n) for name in TOPOLOGIES for n in SIZES if name != "matrix" and supports(name, n)]
DENSE = Dense(np.array(CUSTOM))
RING = Neighbours(0.5, ((0.5, (2, 0, 1)),))
TWO_SETS = Neighbours(0.2, ((0.3, (2, 0, 1)), (0.5, (1, 2, 0))))
ROUNDS = [NoMixing(), Mean(), RING, TWO_SETS, DENSE]


def type_name(value: object) -> str:
    return type(value).__name__


@pytest.fixture
def small_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    """Use slices of a few columns, so that a small arena has many slices and a shorter last slice."""
    monkeypatch.setitem(mixing.SLICE_ELEMENTS, "cpu", 24)


def random_arena(n: int, width: int = 37, dtype: torch.dtype = torch.float64) -> Tensor:
    return torch.randn(n, width, dtype=torch.float64, generator=torch.Generator().manual_seed(n)).to(dtype)


def reference_mix(round: Round, x: Tensor, gamma: float) -> np.ndarray:
    """Compute γ W x + (1 - γ) x with the dense matrix."""
    w = gamma * round.matrix(len(x)) + (1 - gamma) * np.eye(len(x))
    return w @ x.double().numpy()


@pytest.mark.usefixtures("small_slices")
@pytest.mark.parametrize("gamma", [1.0, 0.0, 0.25, 0.9])
@pytest.mark.parametrize(("name", "n"), CASES)
def test_mixing_equals_the_matrix_product_in_every_update_and_stays_in_place(name: str, n: int, gamma: float) -> None:
    topology, arena = build_topology(packed_config(name, n)), random_arena(n)
    pointer = arena.data_ptr()
    for t in range(5):
        expected = reference_mix(topology.round(t), arena, gamma)
        mix_(arena, topology.round(t), gamma)
        np.testing.assert_allclose(arena.numpy(), expected, rtol=0, atol=1e-12)
    assert arena.data_ptr() == pointer and arena.is_contiguous()


@pytest.mark.parametrize("gamma", [1.0, 0.0, 0.25])
@pytest.mark.parametrize("width", [0, 1, 8, 37, 40])
@pytest.mark.parametrize("round", ROUNDS, ids=type_name)
def test_slicing_does_not_change_the_result(
    monkeypatch: pytest.MonkeyPatch, round: Round, width: int, gamma: float
) -> None:
    unsliced, sliced = random_arena(3, width), random_arena(3, width)
    mix_(unsliced, round, gamma)
    np.testing.assert_allclose(unsliced.numpy(), reference_mix(round, sliced, gamma), rtol=0, atol=1e-12)
    monkeypatch.setitem(mixing.SLICE_ELEMENTS, "cpu", 24)
    mix_(sliced, round, gamma)
    torch.testing.assert_close(sliced, unsliced, rtol=0, atol=1e-14)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.parametrize("value", [1.0, 0.0, 0.25])
@pytest.mark.parametrize("round", ROUNDS, ids=type_name)
def test_tensor_gamma_matches_float_gamma(round: Round, value: float, dtype: torch.dtype) -> None:
    for arena_dtype, tolerance in ((torch.float64, 1e-12), (torch.float32, 1e-6)):
        arena = random_arena(3, dtype=arena_dtype)
        expected = reference_mix(round, arena, value)
        mix_(arena, round, torch.tensor(value, dtype=dtype))
        np.testing.assert_allclose(arena.double().numpy(), expected, rtol=0, atol=tolerance)


def test_a_matrix_from_a_file_mixes(tmp_path: Path) -> None:
    (tmp_path / "w.json").write_text(json.dumps([CUSTOM, np.eye(3).tolist()]))
    topology = build_topology(packed_config("matrix", 3, matrix_file=str(tmp_path / "w.json")))
    arena = random_arena(3)
    expected = np.array(CUSTOM) @ arena.numpy()
    mix_(arena, topology.round(0), 1.0)
    mix_(arena, topology.round(1), 1.0)
    np.testing.assert_allclose(arena.numpy(), expected, rtol=0, atol=1e-12)


@pytest.mark.parametrize("gamma", [1.0, torch.tensor(1.0)])
def test_complete_mixing_makes_all_rows_bitwise_equal(gamma: float | Tensor) -> None:
    arena = random_arena(5, 1000, torch.float32)
    expected = arena.double().mean(dim=0)
    mix_(arena, Mean(), gamma)
    assert all(torch.equal(row.view(torch.int32), arena[0].view(torch.int32)) for row in arena)
    torch.testing.assert_close(arena[0].double(), expected, rtol=0, atol=1e-6)


@pytest.mark.parametrize("gamma", [1.0, 0.25, torch.tensor(0.7)])
def test_worker_without_a_peer_is_bitwise_unchanged(gamma: float | Tensor) -> None:
    arena = random_arena(3, 1000, torch.float32)
    before = arena.clone()
    mix_(arena, Neighbours(0.5, ((0.5, (1, 0, 2)),)), gamma)
    assert torch.equal(arena[2].view(torch.int32), before[2].view(torch.int32))
    assert not torch.equal(arena[0], before[0])


@pytest.mark.parametrize("round", [RING, TWO_SETS, DENSE, Dense(np.full((3, 3), 1 / 3 + 3e-10))], ids=type_name)
@pytest.mark.parametrize("gamma", [1.0, 0.3])
def test_identical_workers_are_not_changed_by_rounding(round: Round, gamma: float) -> None:
    arena = random_arena(1, 1000, torch.float32).repeat(3, 1)
    before = arena.clone()
    for _ in range(10):
        mix_(arena, round, gamma)
    assert torch.equal(arena, before)


@pytest.mark.parametrize("gamma", [0.0, 1.0])
def test_identity_and_zero_gamma_do_not_spread_non_finite_values(gamma: float) -> None:
    arena = torch.tensor([[1.0, torch.inf], [torch.nan, 2.0], [3.0, 4.0]])
    before = arena.clone()
    mix_(arena, NoMixing(), gamma)
    mix_(arena, RING, 0.0)
    assert torch.equal(arena.view(torch.int32), before.view(torch.int32))


@pytest.mark.parametrize("round", ROUNDS, ids=type_name)
def test_columns_of_zeros_stay_zero(round: Round) -> None:
    arena = random_arena(3)
    arena[:, 20:30] = 0
    mix_(arena, round, 0.6)
    assert not arena[:, 20:30].any()


def test_mixing_is_not_recorded_by_autograd() -> None:
    arena = random_arena(3).requires_grad_()
    mix_(arena, RING, 1.0)
    assert arena.is_leaf and arena.grad is None
    assert not consensus_distance(arena).requires_grad


@pytest.mark.parametrize(("name", "n"), [("one_peer_exponential", 8), ("reciprocal_exponential", 8), ("complete", 5)])
def test_a_cycle_ends_at_the_mean(name: str, n: int) -> None:
    topology, arena = build_topology(packed_config(name, n)), random_arena(n)
    mean = arena.mean(dim=0)
    for t in range(topology.cycle or 0):
        mix_(arena, topology.round(t), 1.0)
    torch.testing.assert_close(arena, mean.expand_as(arena), rtol=0, atol=1e-14)


# --- consensus distance -----------------------------------------------------------------------------------------------


def distance(x: np.ndarray) -> float:
    """Compute the RMS distance of the workers from their mean."""
    mean = sum(x[i] for i in range(len(x))) / len(x)
    return float(np.sqrt(sum(float(((x[i] - mean) ** 2).sum()) for i in range(len(x))) / len(x)))


@pytest.mark.usefixtures("small_slices")
@pytest.mark.parametrize("n", SIZES)
def test_consensus_distance_equals_the_formula_in_numpy(n: int) -> None:
    arena = random_arena(n)
    before = arena.clone()
    actual = consensus_distance(arena)
    assert actual.dtype == torch.float64 and actual.shape == ()
    assert float(actual) == pytest.approx(distance(arena.numpy()), rel=1e-13, abs=1e-15)
    assert torch.equal(arena, before)  # a float64 arena must not be modified in place


@pytest.mark.usefixtures("small_slices")
def test_per_tensor_consensus_distances_add_up_in_squares() -> None:
    arena = random_arena(4)
    columns = {"a": slice(0, 11), "b": slice(11, 37), "none": slice(5, 5)}
    actual = {name: consensus_distance(arena, column_range) for name, column_range in columns.items()}
    for name, column_range in columns.items():
        assert float(actual[name]) == pytest.approx(distance(arena.numpy()[:, column_range]), rel=1e-13)
    assert float(actual["a"] ** 2 + actual["b"] ** 2) == pytest.approx(float(consensus_distance(arena)) ** 2, rel=1e-13)


def test_float32_consensus_distance_is_accurate_and_zero_for_identical_workers() -> None:
    arena = 1000 + 1e-3 * random_arena(3, 600_000).float()  # two slices; far from zero, close to one another
    assert float(consensus_distance(arena)) == pytest.approx(distance(arena.double().numpy()), rel=1e-12)
    assert float(consensus_distance(arena[:1].repeat(3, 1))) == 0.0
