"""Independent float64 training loops. They take only the model's forward pass, its initial weights and the tokens."""

import torch
import torch.nn.functional as F

from llama_c4.run.build import build_run_model
from llama_c4.run.checks.data import open_run_inputs
from llama_c4.runtime.device_and_precision import build_runtime
from tests.optim.references import NEWTON_SCHULZ, is_layer_matrix, polar


def train_plain_loop(config, update_parameter):
    """Train on the unshuffled tokens without accumulation or clipping, and return the weights and the losses.

    `update_parameter(name, x, g, state, step, num_steps)` returns a parameter's new value.
    """
    model = build_run_model(config, build_runtime(config.runtime))
    split = open_run_inputs(config, None).cache.train
    batch_tokens, num_steps = config.training.batch_tokens, config.training.total_updates
    states, losses = {name: {} for name, _ in model.named_parameters()}, []
    for step in range(num_steps):
        tokens = torch.from_numpy(split.read(step * batch_tokens, batch_tokens + 1).astype("int64"))
        logits = model(tokens[:-1].view(-1, config.model.context_length))
        loss = F.cross_entropy(logits.flatten(0, 1), tokens[1:])
        losses.append(loss.item())
        gradients = torch.autograd.grad(loss, list(model.parameters()))
        for (name, p), gradient in zip(model.named_parameters(), gradients, strict=True):
            p.data = update_parameter(name, p.data, gradient, states[name], step, num_steps)
    return model.state_dict(), losses


def adam_direction(g, state, step, beta1, beta2, eps):
    state["m"] = beta1 * state.get("m", 0) + (1 - beta1) * g
    state["v"] = beta2 * state.get("v", 0) + (1 - beta2) * g**2
    return state["m"] / (1 - beta1 ** (step + 1)) / ((state["v"] / (1 - beta2 ** (step + 1))).sqrt() + eps)


def warm_up_momentum(step):
    return 0.85 + 0.01 * min(step, 10)


def update_as_in_how_to(name, x, g, state, step, num_steps):
    """The recipe of "Port a training script", with the orthogonalization as a function of the singular values."""
    schedule = min(1.0, 2 * (1 - step / num_steps))
    if not is_layer_matrix(name, x):
        lr = schedule * (0.03 if x.dim() == 2 else 0.01)
        return x - lr * adam_direction(g, state, step, 0.8, 0.95, 1e-8)
    momentum = warm_up_momentum(step)
    state["m"] = momentum * state.get("m", 0) + (1 - momentum) * g
    direction = polar(state["m"], [(1.5, -0.5, 0.0)] * 12, 1.0, 1e-7)
    decay = 0.2 * (1 - step / num_steps)
    return x - 0.02 * schedule * (decay * x + direction)


def update_with_muon(optim, name, x, g, state, step, num_steps):
    """`optim=muon` at a constant rate, with the momentum of `edits.MomentumWarmup`."""
    if not is_layer_matrix(name, x):
        adam = optim.embedding if x.dim() == 2 else optim.norms
        decay = adam.weight_decay if x.dim() == 2 else 0.0
        direction = adam_direction(g, state, step, adam.beta1, adam.beta2, adam.eps)
        return x - optim.lr * adam.lr_ratio * (decay * x + direction)
    momentum = warm_up_momentum(step)
    state["m"] = momentum * state.get("m", 0) + (1 - momentum) * g
    direction = polar((1 - momentum) * g + momentum * state["m"], NEWTON_SCHULZ * 5, 1.0, 0.0)
    return x - optim.lr * (optim.weight_decay * x + 0.2 * max(x.shape) ** 0.5 * direction)
