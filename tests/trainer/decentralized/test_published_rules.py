"""Published rules equal built-in methods in their limits, and the examples match loops over separate models."""

from collections.abc import Callable

import pytest
import torch
from torch import Tensor

from examples.rules import select_top_k
from llama_c4.run.checks.config_and_inputs import check_config
from llama_c4.runtime.seeding import make_generator
from tests.tiers import slow_after_first_case
from tests.tiny_packed import packed_batch
from tests.trainer.decentralized.toy_runs import (
    ATC,
    BATCH_SEQUENCES,
    BETAS,
    LR,
    NUM_UPDATES,
    ToyRun,
    assert_same_training,
    compose_toy,
    select_rule,
)
from tests.trainer.packed_reference import Weights, Worker, build_reference_workers

EXAMPLES = "examples.rules"
OTHERS = "tests.trainer.decentralized.published_rules"
COMPLETE = "topology.name=complete"
ROUNDS = f"{COMPLETE} topology.local_steps=3"
SIGN = "optim=sign optim.momentum=0 optim.weight_decay=0 optim.grad_clip=null"
SIX_UPDATES = "training.total_updates=6 training.epoch_updates=6"

# Name → (the rule, the built-in method, the overrides of both).
LIMITS = {
    "update correction": (select_rule(f"{OTHERS}.update_correction", gamma=0), f"{ATC} topology.scheme=awc", ""),
    "DES-LOC": (select_rule(f"{EXAMPLES}.des_loc", params_every=1), ATC, ""),
    "SPARTA": (
        select_rule(f"{EXAMPLES}.sparse_average", fraction=1),
        ATC,
        "topology.adaptive_consensus={start_frac:0.3,p:1}",
    ),
    "SPARTA, no columns": (select_rule(f"{EXAMPLES}.sparse_average", fraction=0), f"{ATC} topology.name=identity", ""),
    "gradient tracking": (select_rule(f"{OTHERS}.gradient_tracking") + " topology.num_workers=1", "", "optim=sgd"),
    "CHOCO-SGD": (select_rule(f"{OTHERS}.choco", gamma=1, density=1), ATC, "topology.name=static_ring"),
    "SparseLoCo": (select_rule(f"{EXAMPLES}.sparse_loco", density=1), ATC, ROUNDS),
    "Streaming DiLoCo": (
        select_rule(f"{OTHERS}.streaming_diloco", fragments=1, delay=0, alpha=0),
        "topology=diloco",
        f"{ROUNDS} {SIX_UPDATES}",
    ),
    "DeMo": (select_rule(f"{OTHERS}.demo", density=1) + f" {COMPLETE}", "", SIGN),
    "all-reduce": (select_rule(f"{OTHERS}.all_reduce") + f" {COMPLETE}", "", f"{BETAS} optim.grad_clip=null"),
}


@slow_after_first_case
@pytest.mark.parametrize("name", LIMITS)
def test_limit_of_a_rule_is_a_built_in_method(name: str) -> None:
    rule, built_in, common = LIMITS[name]
    assert_same_training(f"{rule} {common}", f"{built_in} {common}")


@pytest.mark.slow
@pytest.mark.parametrize("name", ["update_correction", "gradient_tracking", "choco", "streaming_diloco", "demo"])
def test_rule_with_state_passes_the_trial(name: str) -> None:
    check_config(compose_toy(select_rule(f"{OTHERS}.{name}")))


def assert_matches_loop(run: ToyRun, communicate: Callable[[list[Worker], int], None]) -> None:
    """Train separate models with a plain AdamW, call `communicate(workers, step)` after each step, and compare."""
    workers = build_reference_workers(run.engine.arena.model)
    for index in range(NUM_UPDATES):
        batch = packed_batch(index * BATCH_SEQUENCES, BATCH_SEQUENCES, len(workers))
        for worker, tokens, targets in zip(workers, batch.tokens, batch.targets, strict=True):
            direction = worker.direction(worker.gradient(tokens, targets))
            worker.set({name: worker.shrink(name, LR) * x - LR * direction[name] for name, x in worker.x().items()})
        communicate(workers, index + 1)
    run.train()
    for index, worker in enumerate(workers):
        torch.testing.assert_close(run.get_weights(index), worker.x(), rtol=0, atol=1e-12)


def average(copies: list[Weights]) -> Weights:
    mean = {}
    for name in copies[0]:
        mean[name] = sum(copy[name] for copy in copies) / len(copies)
    return mean


def flatten(weights: Weights) -> Tensor:
    return torch.cat([tensor.flatten() for tensor in weights.values()])


def test_sparse_average_matches_separate_models() -> None:
    rule = select_rule(f"{EXAMPLES}.sparse_average", fraction=0.3)
    run = ToyRun(f"{rule} {COMPLETE} {BETAS} runtime.seed=5")
    layout = run.engine.arena.layout

    def communicate(workers: list[Worker], step: int) -> None:
        draws = torch.rand(1, layout.width, dtype=torch.float64, generator=make_generator(5, "topology rule", step))
        is_selected = layout.worker_views(draws < 0.3, 0)
        mean = average([worker.x() for worker in workers])
        for worker in workers:
            worker.set({name: torch.where(is_selected[name], mean[name], x) for name, x in worker.x().items()})

    assert_matches_loop(run, communicate)


def test_des_loc_matches_separate_models() -> None:
    def communicate(workers: list[Worker], step: int) -> None:
        weights = average([worker.x() for worker in workers])
        first_moment = average([worker.m for worker in workers])
        second_moment = average([worker.v for worker in workers])
        for worker in workers:
            if step in (2, 4, 6):
                worker.set(weights)
            if step in (3, 6):
                worker.m = dict(first_moment)
            if step == 5:
                worker.v = dict(second_moment)

    rule = select_rule(f"{EXAMPLES}.des_loc", params_every=2, first_every=3, second_every=5)
    assert_matches_loop(ToyRun(f"{rule} {COMPLETE} {BETAS}"), communicate)


def test_sparse_loco_matches_separate_models() -> None:
    rule = select_rule(f"{EXAMPLES}.sparse_loco", outer_lr=0.8, decay=0.9, density=0.2)
    run = ToyRun(f"{rule} {ROUNDS} {BETAS}")
    count = round(0.2 * run.engine.arena.layout.width)  # the toy model is one chunk
    shared = flatten(build_reference_workers(run.engine.arena.model)[0].x())
    errors = [torch.zeros_like(shared) for _ in range(4)]

    def communicate(workers: list[Worker], step: int) -> None:
        if step not in (3, 6, 7):
            return
        received: dict[int, list[float]] = {}
        for worker, error in zip(workers, errors, strict=True):
            error.mul_(0.9).add_(shared - flatten(worker.x()))
            for index in error.abs().argsort()[-count:].tolist():
                received.setdefault(index, []).append(error[index].item())
                error[index] = 0
        for index, values in received.items():
            shared[index] -= 0.8 * sum(values) / len(values)
        for worker in workers:
            torch.nn.utils.vector_to_parameters(shared.clone(), worker.model.parameters())

    assert_matches_loop(run, communicate)
    assert run.outcomes[-1].communication.bytes_sent == 3 * count * (8 + 2)


def test_top_k_selects_within_each_chunk() -> None:
    values = torch.tensor([[9.0, -8, 7, 6, 1, -2]])
    assert select_top_k(values, 0.5, chunk_size=4).tolist() == [[1, 1, 0, 0, 0, 1]]
