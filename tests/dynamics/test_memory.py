"""Memory use of Hessian-vector products, measured with the torch profiler."""

import gc
from collections.abc import Callable
from itertools import accumulate

import pytest
import torch
from torch import Tensor

from llama_c4.data.batch import Batch
from llama_c4.dynamics.estimators.spectrum import spectral_density
from llama_c4.dynamics.hvp import DoubleBackward
from llama_c4.dynamics.linear_operators import random_direction
from llama_c4.dynamics.objective import Objective, ProbeSet
from llama_c4.dynamics.twice_differentiable import twice_differentiable
from llama_c4.model.llama import build_model
from tests.dynamics.cases import random_batch, trained_llama
from tests.tiny_llama import llama_config


def held_bytes(work: Callable[[], object]) -> list[int]:
    """Return the net allocated bytes after each allocation and free, with garbage collection disabled."""
    gc.collect()
    gc.disable()
    try:
        with torch.autograd.profiler.profile(profile_memory=True) as profile:
            work()
    finally:
        gc.enable()
    changes = (event.nbytes() for event in profile.kineto_results.events() if event.name() == "[memory]")
    return list(accumulate(changes))


@pytest.mark.slow
def test_memory_is_flat_over_sixty_products() -> None:
    objective = Objective(trained_llama(), ProbeSet("small", (random_batch(1, 0),)))
    operator, vector = DoubleBackward(objective), random_direction(objective, 0)
    weights, rng_state = objective.weights(), torch.get_rng_state()
    operator(vector)
    one = held_bytes(lambda: operator(vector))
    sixty = held_bytes(lambda: [None for _ in range(60) if operator(vector) is None])
    assert one[-1] == sixty[-1] == 0
    assert max(sixty) == max(one)
    assert torch.equal(objective.weights(), weights) and torch.equal(torch.get_rng_state(), rng_state)
    assert all(p.grad is None for p in objective.parameters)


@pytest.mark.slow
def test_density_memory_is_independent_of_sample_count() -> None:
    objective = Objective(trained_llama(), ProbeSet("small", (random_batch(1, 0),)))
    operator = DoubleBackward(objective)
    operator(random_direction(objective, 0))
    one, three = (
        max(held_bytes(lambda k=k: spectral_density(operator, samples=k, steps=8))) / (8 * objective.size)
        for k in (1, 3)
    )
    assert one == pytest.approx(three, abs=2), "in vectors of the model's size"


@pytest.mark.slow
def test_hvp_uses_less_memory_than_plain_double_backward() -> None:
    config = llama_config(vocab_size=2000, context_length=64, hidden_size=16)
    model = build_model(config, seed=0, device="cpu", dtype=torch.float32, attention="reference", loss="plain")
    ids = torch.randint(0, 2000, (4, 65), generator=torch.Generator().manual_seed(0))
    objective = Objective(model, ProbeSet("one", (Batch(ids[:, :-1], ids[:, 1:], 256),)))
    vector = random_direction(objective, 0)

    def plain() -> Tensor:
        gradients = torch.autograd.grad(
            model.loss_sum(ids[:, :-1], ids[:, 1:]), objective.parameters, create_graph=True
        )
        return objective.layout.flatten(
            torch.autograd.grad(gradients, objective.parameters, objective.layout.views(vector))
        )

    with twice_differentiable(model):
        peak = max(held_bytes(lambda: DoubleBackward(objective)(vector)))
    assert peak < 0.6 * max(held_bytes(plain))
