"""Orthogonalization that is split across ranks gives the step of one process, with a share of the FLOPs."""

import copy
from itertools import product
from typing import Any

import pytest
import torch
from torch.utils.flop_counter import FlopCounterMode

from llama_c4.optim.build import build_optimizer
from llama_c4.optim.optimizer import CombinedOptimizer
from llama_c4.optim.orthogonalization import assign_matrices
from llama_c4.runtime.distributed.ranks import SINGLE_PROCESS, Ranks
from tests.optim.cases import optim_config, step
from tests.tiny_llama import tiny_llama
from tests.tiny_speedrun import tiny_speedrun
from tests.warm_start import WarmStart


def count_flops(shape: tuple[int, int, int]) -> int:
    x = torch.empty((1, *shape[1:]), device="meta")
    gram = torch.empty((1, shape[1], shape[1]), device="meta")
    return sum(2 * a.numel() * b.shape[-1] for a, b in ((x, x.mT), (gram, gram), (gram, x)))


@pytest.mark.parametrize("num_ranks", [1, 2, 3, 8, 64])
def test_every_matrix_is_assigned_and_work_differs_by_at_most_one_matrix(num_ranks: int) -> None:
    shapes = [(1, 8, 8), (5, 8, 32), (24, 4, 8), (1, 8, 9), (2, 1, 3)]
    counts = assign_matrices(shapes, num_ranks)
    assert [sum(row) for row in counts] == [shape[0] for shape in shapes]
    work = torch.tensor(list(map(count_flops, shapes))) @ torch.tensor(counts)
    assert work.max() - work.min() <= max(map(count_flops, shapes))


def test_stacks_of_one_matrix_go_to_different_ranks() -> None:
    assert sorted(assign_matrices([(1, 4, 4), (1, 4, 5), (1, 4, 6)], 3)) == [[0, 0, 1], [0, 1, 0], [1, 0, 0]]


def keep_one_matrix_gradient(optimizer: torch.optim.Optimizer, *_: object) -> None:
    for p in [p for group in optimizer.param_groups if group["role"] == "matrix" for p in group["params"]][1:]:
        p.grad = None


def train_cases(ranks: Ranks, cases: dict[str, tuple[Any, str]]) -> dict[str, tuple[Any, int]]:
    """Return the final weights and optimizer state of each case, and the matmul FLOPs of its last step."""
    results = {}
    for label, (config, kernel) in cases.items():
        model = tiny_speedrun() if config.name == "speedrun" else tiny_llama()
        member = build_optimizer(config, model, kernel=kernel)
        optimizer = CombinedOptimizer([member]) if label == "combined" else member
        if label == "one matrix":  # fewer matrices than ranks
            member.register_step_pre_hook(keep_one_matrix_gradient)
        for update in range(4):
            with FlopCounterMode(display=False) as counter:
                step(optimizer, model, update, ranks=ranks)
        state = {"model": model.state_dict(), "optimizer": member.state_dict()["state"]}
        results[label] = (copy.deepcopy(state), counter.get_total_flops())
        if ranks.is_rank_zero:
            step(optimizer, model, 4)  # would hang if every step were a collective
    return results


@pytest.mark.release
def test_three_ranks_take_the_step_of_one_process_and_share_its_flops(warm: WarmStart) -> None:
    configs = {name: optim_config(name) for name in ("muon", "normuon", "anvil", "speedrun")}
    cases = {f"{name} {kernel}": (configs[name], kernel) for name, kernel in product(configs, ("auto", "plain"))}
    cases |= dict.fromkeys(("combined", "one matrix"), (configs["muon"], "auto"))
    results = warm.call_on_ranks(3, train_cases, cases)
    for label, (expected, total_flops) in train_cases(SINGLE_PROCESS, cases).items():
        states, flops = zip(*(result[label] for result in results), strict=True)
        torch.testing.assert_close(states[0], expected, rtol=0, atol=1e-13)
        for state in states[1:]:
            torch.testing.assert_close(state, states[0], rtol=0, atol=0)
        assert sum(flops) == total_flops > 0, label
        expected_shares = [1, 0, 0] if label == "one matrix" else [1 / 3] * 3
        tolerance = 0.01 if label.startswith("speedrun") else 0.1  # the tiny Llama has few matrices
        assert [count / total_flops for count in flops] == pytest.approx(expected_shares, abs=tolerance), label
