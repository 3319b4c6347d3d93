"""Full-batch training reaches the edge of stability and stays there, measured with the real estimators."""

import pytest
import torch
from torch import Tensor

from llama_c4.tools.physics.figures import ADAM_OVERRIDES, build_optim_config
from llama_c4.tools.physics.small_networks import HIDDEN_SIZE, INPUT_SIZE, NUM_EXAMPLES, TanhNetwork, track_sharpness


@pytest.mark.slow
def test_relative_sharpness_matches_dense_hessian() -> None:
    lr = 0.2
    rng = torch.Generator().manual_seed(3)
    weights = [p.detach() for p in TanhNetwork((INPUT_SIZE, HIDDEN_SIZE, HIDDEN_SIZE, 1), rng).parameters()]
    x = torch.randn(NUM_EXAMPLES, INPUT_SIZE, generator=rng)

    def loss(flat: Tensor) -> Tensor:
        first, second, last = (
            part.view_as(w) for part, w in zip(flat.split([w.numel() for w in weights]), weights, strict=True)
        )
        outputs = torch.tanh(torch.tanh(x @ first) @ second) @ last
        return ((outputs[:, 0] - torch.sin(1.5 * x.sum(1))) ** 2 / 2).mean()

    flat = torch.cat([w.flatten() for w in weights])
    flat = flat - lr * torch.func.grad(loss)(flat)
    largest = torch.linalg.eigvalsh(torch.func.hessian(loss)(flat))[-1]
    (point,) = track_sharpness(build_optim_config(["optim=sgd", f"optim.lr={lr}"]), updates=1, every=1, seed=3)
    assert point.loss == pytest.approx(float(loss(flat)), rel=1e-5)
    assert point.sharpness == pytest.approx(float(largest) * lr / 2, rel=1e-4)


@pytest.mark.slow
def test_gradient_descent_stays_at_the_edge_of_stability() -> None:
    optim = build_optim_config(["optim=sgd", "optim.lr=0.2"])
    sharpness = {m.update: m.sharpness for m in track_sharpness(optim, updates=1000, every=25, seed=1)}
    assert sharpness[25] < 0.7
    assert all(0.95 < value < 1.1 for update, value in sharpness.items() if update >= 500)


@pytest.mark.slow
def test_adam_preconditioned_sharpness_reaches_its_threshold() -> None:
    optim = build_optim_config([*ADAM_OVERRIDES, "optim.lr=0.005"])
    sharpness = {m.update: m.sharpness for m in track_sharpness(optim, updates=1000, every=25)}
    late = [value for update, value in sharpness.items() if update >= 400]
    assert sharpness[25] < 0.3
    assert sum(late) / len(late) == pytest.approx(1, abs=0.07)
    assert all(0.7 < value < 1.2 for value in late)
