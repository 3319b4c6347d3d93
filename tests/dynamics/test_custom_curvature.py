"""Curvature of custom models, against finite differences of the user's own module in float64."""

import copy

import pytest
import torch
import torch.nn.functional as F
from torch import Tensor
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from llama_c4.data.batch import Batch
from llama_c4.dynamics.hvp import DoubleBackward, GaussNewton
from llama_c4.dynamics.objective import Objective, ProbeSet
from llama_c4.dynamics.twice_differentiable import twice_differentiable
from llama_c4.model.custom import unwrap_model
from llama_c4.run.build import build_run_model
from llama_c4.run.compose import compose_config
from llama_c4.runtime.device_and_precision import build_runtime
from tests.custom_models import select

STEP = 1e-4


@pytest.mark.parametrize("name", ["Nano", "Recurrent", "Irregular"])
def test_hessian_and_gauss_newton_forms_match_finite_differences(name: str) -> None:
    config = compose_config([*select(name), "runtime.precision=float64"])
    model, rng = build_run_model(config, build_runtime(config.runtime)).eval(), torch.Generator().manual_seed(0)
    tokens, targets = torch.randint(64, (2, 2, 16), generator=rng)
    module = copy.deepcopy(unwrap_model(model))
    trainable = [p for p in module.parameters() if p.requires_grad]
    weights = parameters_to_vector(trainable).detach()
    direction = torch.randn(len(weights), generator=rng, dtype=torch.float64)

    @torch.no_grad()
    def compute_logits(step: float) -> Tensor:
        vector_to_parameters(weights + step * direction, trainable)
        output = module(tokens)
        return output["logits"] if isinstance(output, dict) else output[0]

    below, center, above = map(compute_logits, (-STEP, 0.0, STEP))
    losses = [float(F.cross_entropy(logits.mT, targets)) for logits in (below, center, above)]
    slopes, probabilities = (above - below) / (2 * STEP), center.softmax(-1)
    variances = (probabilities * slopes**2).sum(-1) - (probabilities * slopes).sum(-1) ** 2

    objective = Objective(model, ProbeSet("test", (Batch(tokens, targets, targets.numel()),)))
    with twice_differentiable(model):
        forms = [float(direction @ operator(objective)(direction)) for operator in (DoubleBackward, GaussNewton)]
    # Central differences have a relative error of the order of STEP² times the squared norm of the direction.
    assert forms == pytest.approx(
        [(losses[0] - 2 * losses[1] + losses[2]) / STEP**2, float(variances.mean())], rel=1e-4
    )
