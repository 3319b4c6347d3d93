"""The outer step against worked values, the division of updates into rounds, and the bytes that a round sends."""

from functools import partial

import numpy as np
import pytest
import torch

from llama_c4.config.schema import OuterConfig
from llama_c4.trainer.decentralized.graphs import Dense, build_topology
from llama_c4.trainer.decentralized.mixing import OuterOptimizer, count_bytes_sent, mix_
from llama_c4.trainer.decentralized.schedule import MixingSchedule
from tests.trainer.decentralized.packed_configs import CUSTOM, packed_config


def minimize_quadratics(name: str, *, rounds: int) -> list[float]:
    """Minimize a_i (x - c_i)² / 2 from x = 1 with two SGD steps per round. All values are exact in float64."""
    a, c = torch.tensor([[1, 0.5, 1, 1.5], [0, 4, 8, 0]], dtype=torch.float64).unsqueeze(-1)
    x, topology = torch.ones(4, 1, dtype=torch.float64), build_topology(packed_config(name, 4))
    outer = OuterOptimizer(OuterConfig(lr=0.5, momentum=0.5), x)
    for index in range(rounds):
        for _ in range(2):
            x -= 0.5 * a * (x - c)
        outer.step_(x, partial(mix_, round=topology.round(index), gamma=1.0))
    return x.flatten().tolist()


def test_complete_graph_gives_the_worked_values_of_diloco() -> None:
    assert minimize_quadratics("complete", rounds=1) == [1.9140625] * 4
    assert minimize_quadratics("complete", rounds=2) == [2.48773193359375] * 4


def test_pairs_give_their_worked_values() -> None:
    """The pairs are (0,1)(2,3), then (0,2)(1,3)."""
    assert minimize_quadratics("reciprocal_exponential", rounds=2) == [2.98193359375, 1.8616943359375] * 2


def test_last_update_ends_a_shorter_round() -> None:
    schedule = MixingSchedule(local_steps=3, num_updates=8)
    assert [index + 1 for index in range(8) if schedule.ends_round(index)] == [3, 6, 8]
    assert [schedule.round_index(index) for index in range(8)] == [0, 0, 0, 1, 1, 1, 2, 2]


@pytest.mark.parametrize(
    ("name", "num_workers", "models"),
    [
        ("complete", 8, 1.75),
        ("complete", 1, 0),
        ("identity", 4, 0),
        ("one_peer_exponential", 8, 1),
        ("static_ring", 8, 2),
        ("static_ring", 2, 1),
        ("static_exponential", 8, 3),
        ("random_matching", 5, 0.8),
    ],
)
def test_worker_sends_one_model_per_receiver(name: str, num_workers: int, models: float) -> None:
    mixing = build_topology(packed_config(name, num_workers)).round(0)
    assert count_bytes_sent(mixing, num_workers, 1000) == 1000 * models


def test_zero_weights_of_a_matrix_send_nothing() -> None:
    assert count_bytes_sent(Dense(np.array(CUSTOM)), 3, 300) == 400  # four nonzero weights off the diagonal
