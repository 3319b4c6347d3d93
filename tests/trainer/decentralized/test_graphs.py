"""Mixing rounds of every topology against matrices built with plain loops."""

import subprocess
import sys
import typing

import numpy as np
import pytest

from llama_c4.config.schema import PackedConfig
from llama_c4.config.validation.worker_rules import check_num_workers
from llama_c4.trainer.decentralized.graphs import (
    TOPOLOGIES,
    CyclicTopology,
    Dense,
    Neighbours,
    NoMixing,
    build_topology,
)
from tests.checkout import ROOT
from tests.trainer.decentralized.packed_configs import SIZES, expected_matrix, offsets, packed_config, supports

FIXED = [name for name in TOPOLOGIES if name not in ("random_matching", "matrix")]
CASES = [(name, n) for name in FIXED for n in SIZES if supports(name, n)]
T = 13  # updates, more than twice the longest cycle


def matrices(name: str, n: int, updates: int = T) -> list[np.ndarray]:
    topology = build_topology(packed_config(name, n))
    return [topology.round(t).matrix(n) for t in range(updates)]


def test_every_configured_topology_has_a_builder() -> None:
    assert set(TOPOLOGIES) == set(typing.get_args(typing.get_type_hints(PackedConfig)["name"]))


@pytest.mark.parametrize(("name", "n"), CASES)
def test_matrix_matches_the_reference(name: str, n: int) -> None:
    for t, w in enumerate(matrices(name, n)):
        assert w.dtype == np.float64
        np.testing.assert_allclose(w, expected_matrix(name, n, t), rtol=0, atol=1e-15, err_msg=f"update {t}")


@pytest.mark.parametrize(("name", "n"), [*CASES, *(("random_matching", n) for n in SIZES)])
def test_rows_and_columns_sum_to_1(name: str, n: int) -> None:
    for w in matrices(name, n):
        np.testing.assert_allclose(w.sum(axis=0), 1, rtol=0, atol=1e-14)
        np.testing.assert_allclose(w.sum(axis=1), 1, rtol=0, atol=1e-14)


@pytest.mark.parametrize(("name", "n"), [case for case in CASES if case[0].startswith("reciprocal")])
def test_reciprocal_topologies_are_symmetric_and_average_disjoint_pairs(name: str, n: int) -> None:
    for w in matrices(name, n):
        assert (w == w.T).all() and np.allclose(w @ w, w, rtol=0, atol=1e-15)


def test_one_peer_graphs_have_the_documented_direction() -> None:
    even, odd = matrices("one_peer_ring", 5, 2)
    assert even[0].tolist() == [0.5, 0, 0, 0, 0.5] and even[1].tolist() == [0.5, 0.5, 0, 0, 0]
    assert odd[0].tolist() == [0.5, 0.5, 0, 0, 0] and odd[4].tolist() == [0.5, 0, 0, 0, 0.5]
    first, second, third = matrices("one_peer_exponential", 5, 3)
    assert [row.index(0.5, 1) for row in (first[0].tolist(), second[0].tolist(), third[0].tolist())] == [4, 3, 1]


@pytest.mark.parametrize("name", TOPOLOGIES)
def test_a_single_worker_never_mixes(name: str) -> None:
    topology = build_topology(packed_config(name, 1))
    assert topology.round(7) == NoMixing() and topology.cycle == 1 and topology.phase(7) == 0


@pytest.mark.parametrize(("name", "n"), CASES)
def test_cycle_is_minimal_and_phase_is_t_mod_cycle(name: str, n: int) -> None:
    topology = build_topology(packed_config(name, n))
    assert isinstance(topology, CyclicTopology) and topology.num_workers == n
    cycle = topology.cycle
    assert [topology.phase(t) for t in range(T)] == [t % cycle for t in range(T)]
    assert len({topology.round(t) for t in range(T)}) == cycle
    assert all(topology.round(t) == topology.round(t + cycle) for t in range(T))


def test_cycles_have_the_documented_lengths() -> None:
    def cycles(name: str) -> dict[int, int | None]:
        return {n: build_topology(packed_config(name, n)).cycle for n in SIZES if supports(name, n)}

    assert cycles("one_peer_exponential") == {1: 1, 2: 1, 3: 2, 4: 2, 5: 3, 6: 3, 8: 3}
    assert cycles("reciprocal_exponential") == {1: 1, 2: 1, 4: 2, 8: 3}
    assert cycles("one_peer_ring") == {1: 1, 2: 1, 3: 2, 4: 2, 5: 2, 6: 2, 8: 2}
    assert cycles("reciprocal_ring") == {1: 1, 2: 1, 4: 2, 6: 2, 8: 2}
    assert set(cycles("random_matching").values()) == {1, None}
    assert all(set(cycles(name).values()) == {1} for name in ("complete", "identity", "static_ring"))


@pytest.mark.parametrize("name", ["one_peer_exponential", "reciprocal_exponential"])
@pytest.mark.parametrize("n", [2, 4, 8, 16, 32])
def test_exponential_cycle_of_a_power_of_two_is_exactly_the_mean_from_any_phase(name: str, n: int) -> None:
    cycle = len(offsets(n))
    for start in range(cycle):
        product = np.eye(n)
        for w in matrices(name, n, start + cycle)[start:]:
            product = w @ product
        assert (product == 1 / n).all()


@pytest.mark.parametrize("n", [3, 5, 6, 7, 12])
def test_exponential_cycle_is_not_the_mean_for_other_sizes(n: int) -> None:
    product = np.linalg.multi_dot([*matrices("one_peer_exponential", n, len(offsets(n))), np.eye(n)])
    assert np.abs(product - 1 / n).max() > 0.01


@pytest.mark.parametrize(
    ("name", "n", "nearest"),
    [
        ("reciprocal_ring", 3, "2 or 4"),
        ("reciprocal_ring", 5, "4 or 6"),
        ("reciprocal_exponential", 3, "2 or 4"),
        ("reciprocal_exponential", 6, "4 or 8"),
    ],
)
def test_unpairable_number_of_workers_is_rejected_with_alternatives(name: str, n: int, nearest: str) -> None:
    error = check_num_workers(name, n)
    assert error is not None and error.startswith(f"topology.num_workers={n}")
    assert f"topology.name={name}" in error and f"topology.num_workers={nearest}" in error
    assert f"topology.name={name.replace('reciprocal', 'one_peer')}" in error


@pytest.mark.parametrize("name", TOPOLOGIES)
def test_only_reciprocal_topologies_restrict_the_number_of_workers(name: str) -> None:
    assert [n for n in SIZES if check_num_workers(name, n) is None] == [n for n in SIZES if supports(name, n)]


# --- random matchings -------------------------------------------------------------------------------------------------


def peers(n: int, t: int, seed: int = 3) -> tuple[int, ...]:
    round = build_topology(packed_config("random_matching", n, matching_seed=seed)).round(t)
    assert isinstance(round, Neighbours) and round.self_weight == 0.5
    ((weight, partners),) = round.incoming
    assert weight == 0.5
    return partners


@pytest.mark.parametrize("n", SIZES[1:])
def test_matching_is_mutual_and_leaves_one_worker_out_for_odd_sizes(n: int) -> None:
    for t in range(50):
        partners = peers(n, t)
        assert all(partners[partners[i]] == i for i in range(n))
        assert sum(partners[i] == i for i in range(n)) == n % 2


def test_matchings_depend_only_on_seed_and_update() -> None:
    topology = build_topology(packed_config("random_matching", 8, matching_seed=3))
    backwards = [topology.round(t) for t in reversed(range(20))]
    assert [Neighbours(0.5, ((0.5, peers(8, t)),)) for t in range(20)] == backwards[::-1]
    assert [peers(8, t) for t in range(20)] != [peers(8, t, seed=4) for t in range(20)]
    assert topology.phase(19) == 0 and topology.cycle is None


@pytest.mark.slow
def test_all_matchings_of_four_workers_are_equally_likely() -> None:
    partners = [peers(4, t)[0] for t in range(3000)]
    counts = [partners.count(partner) for partner in (1, 2, 3)]
    assert sum(counts) == 3000 and max(abs(count - 1000) for count in counts) < 130  # five standard deviations


def test_matchings_are_the_pairs_of_the_documented_permutation() -> None:
    order = np.random.default_rng(np.random.SeedSequence([3, 17])).permutation(6)
    partners = peers(6, 17)
    assert all(partners[order[k]] == order[k + 1] for k in (0, 2, 4))


# --- rounds -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("self_weight", "incoming"),
    [(0.5, ((0.4, (1, 0)),)), (1.0, ()), (1.0, ((0.0, (1, 0)),)), (1.5, ((-0.5, (1, 0)),))],
)
def test_invalid_neighbour_weights_are_rejected(self_weight: float, incoming: typing.Any) -> None:
    with pytest.raises(ValueError, match="weights"):
        Neighbours(self_weight, incoming)


def test_dense_round_rejects_a_different_number_of_workers() -> None:
    with pytest.raises(ValueError, match="3 workers"):
        Dense(np.eye(2)).matrix(3)


@pytest.mark.slow
def test_graphs_do_not_import_torch() -> None:
    code = "import sys, llama_c4.trainer.decentralized.graphs; print('torch' not in sys.modules)"
    process = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, cwd=ROOT)
    assert process.stdout.strip() == "True", process.stdout + process.stderr
