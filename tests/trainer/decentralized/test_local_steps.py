"""Local steps and outer momentum in the packed engine, against implementations that use only torch's optimizers."""

import copy
import math
from collections.abc import Iterable
from typing import Any

import pytest
import torch
from torch import nn
from torch.nn.utils import parameters_to_vector

from llama_c4.config.errors import CheckpointError
from llama_c4.config.schema import OuterConfig
from llama_c4.storage.metrics.window import StepOutcome
from llama_c4.trainer.decentralized.packed import PackedEngine
from tests.tiers import slow_after_first_case
from tests.tiny_packed import packed_batch, packed_config, packed_engine, packed_llama, update_at
from tests.tiny_training import bitwise_equal
from tests.trainer.packed_reference import build_reference_workers, update, weight

N, LR = 4, 0.01
OUTER = OuterConfig(lr=0.7, momentum=0.9)


def build(name: str = "complete", *, steps: int = 3, outer: Any = OUTER, **options: Any) -> PackedEngine:
    topology = packed_config(name, N, scheme="atc", local_steps=steps, outer=outer)
    return packed_engine(packed_llama(N), topology, **options)


def train(engine: PackedEngine, indices: Iterable[int]) -> list[StepOutcome]:
    outcomes = []
    for t in indices:
        engine.accumulate(packed_batch(t * N, N, N), update_at(t, N))
        outcomes.append(engine.apply(LR, update_at(t, N)))
    return outcomes


def assert_matches(engine: PackedEngine, models: Iterable[nn.Module]) -> None:
    for worker, model in enumerate(models):
        for name, p in model.named_parameters():
            torch.testing.assert_close(engine.worker_weights(worker)[name], p.detach(), rtol=0, atol=1e-12)


def test_complete_graph_is_diloco_with_nesterov_sgd() -> None:
    """Eleven updates are three whole rounds and one of two updates, with clipping and weight decay."""
    engine, models = build(num_updates=11), [worker.model for worker in build_reference_workers(packed_llama(N))]
    server = copy.deepcopy(models[0])
    outer = torch.optim.SGD(server.parameters(), lr=0.7, momentum=0.9, nesterov=True)
    inner = [
        torch.optim.AdamW(
            [{"params": [p], "weight_decay": 0.1 * (p.dim() > 1)} for p in model.parameters()], LR, (0.9, 0.98)
        )
        for model in models
    ]
    for t in range(11):
        batch = packed_batch(t * N, N, N)
        for model, optimizer, tokens, targets in zip(models, inner, batch.tokens, batch.targets, strict=True):
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(tokens).flatten(0, 1), targets.flatten()).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
        if t + 1 in (3, 6, 9, 11):
            for name, p in server.named_parameters():
                p.grad = (p - torch.stack([model.get_parameter(name) for model in models]).mean(0)).detach()
            outer.step()
            for model in models:
                model.load_state_dict(server.state_dict())
        train(engine, [t])
        assert_matches(engine, models)


@slow_after_first_case
@pytest.mark.parametrize(("outer", "gamma"), [(OUTER, 1.0), (OUTER, 0.25), (None, 1.0)])
def test_sparse_graph_advances_once_per_round(outer: OuterConfig | None, gamma: float) -> None:
    engine = build("one_peer_exponential", steps=2, outer=outer, gamma=lambda t: gamma)
    workers = build_reference_workers(packed_llama(N))
    lr, momentum = (outer.lr, outer.momentum) if outer else (1, 0)

    def stack() -> torch.Tensor:
        return torch.stack([parameters_to_vector(worker.model.parameters()).detach() for worker in workers])

    x = previous = stack()
    identity = torch.eye(N, dtype=torch.float64)
    for index in range(3):
        for t in (2 * index, 2 * index + 1):
            update(workers, packed_batch(t * N, N, N), identity.tolist(), scheme="atc", multiplier=1)
        w = torch.tensor([[weight("one_peer_exponential", N, index, i, j) for j in range(N)] for i in range(N)])
        z = x + lr * (stack() - x)
        x, previous = (gamma * w + (1 - gamma) * identity) @ (z + momentum * (z - previous)), z
        for worker, row in zip(workers, x, strict=True):
            nn.utils.vector_to_parameters(row.clone(), worker.model.parameters())
    assert [outcome.details()["topology_phase"] for outcome in train(engine, range(6))] == [0, 0, 1, 1, 0, 0]
    assert_matches(engine, [worker.model for worker in workers])


@pytest.mark.slow
def test_unit_rate_without_momentum_and_local_steps_is_atc_bitwise() -> None:
    engines = [build("one_peer_ring", steps=1, outer=outer) for outer in (OuterConfig(lr=1, momentum=0), None)]
    for engine in engines:
        train(engine, range(3))
    assert torch.equal(engines[0].arena.parameters, engines[1].arena.parameters)


def test_only_updates_that_mix_send_bytes() -> None:
    engine = build(steps=2, num_updates=5, gamma=lambda t: float(t != 3))
    all_reduce = 1.5 * 8 * sum(tensor.numel() for tensor in engine.worker_weights(0).values())
    sent = [outcome.communication and outcome.communication.bytes_sent for outcome in train(engine, range(5))]
    assert sent == [0, all_reduce, 0, 0, all_reduce]  # the fourth update mixes with strength 0


def test_outer_step_leaves_a_diverged_independent_worker_frozen() -> None:
    engine = build("identity", steps=2)
    train(engine, range(3))
    before = engine.arena.parameters.clone()
    engine.accumulate(packed_batch(0, N, N), update_at(3, N))
    engine.arena.gradients[1, 0] = math.nan
    assert list(engine.apply(LR, update_at(3, N)).diverged) == [1]
    assert [torch.equal(a, b) for a, b in zip(before, engine.arena.parameters, strict=True)] == [0, 1, 0, 0]


def test_state_without_an_outer_optimizer_starts_it_at_the_loaded_weights() -> None:
    parent, branch = build(outer=None), build()
    train(parent, range(2))
    branch.load_state_dict(parent.state_dict())
    assert bitwise_equal(branch.state_dict()["outer"], dict.fromkeys(("anchor", "previous"), parent.arena.parameters))


def test_corrupt_outer_state_is_rejected_before_anything_is_loaded() -> None:
    source, engine = build(), build()
    train(source, range(1))
    before, state = copy.deepcopy(engine.state_dict()), source.state_dict()
    with pytest.raises(CheckpointError, match=r"outer optimizer.*previous"):
        engine.load_state_dict(state | {"outer": {"anchor": state["outer"]["anchor"]}})
    assert bitwise_equal(engine.state_dict(), before)
