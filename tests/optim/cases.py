"""Test cases for all optimizers: configs, and deterministic gradients for a tiny Llama."""

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn

from llama_c4.config.fields import get_fields, get_variants
from llama_c4.config.schema import CustomOptimConfig, MatrixConfig, RunConfig, SpeedrunOptimConfig
from llama_c4.optim.build import build_optimizer
from llama_c4.optim.optimizer import set_lr, step_optimizer
from llama_c4.run.compose import compose_config
from llama_c4.runtime.distributed.ranks import SINGLE_PROCESS, Ranks
from tests.optim.references import multiplier
from tests.tiny_llama import tiny_llama

VARIANTS = get_variants(get_fields(RunConfig)["optim"])
BUILT_IN = sorted(str(name) for name, config in VARIANTS.items() if config is not CustomOptimConfig)
TORCH = ["Adadelta", "Adafactor", "Adagrad", "Adam", "ASGD", "NAdam", "RMSprop", "Rprop", "SGD"]
LRS = [0.01, 0.003, 0.0, 0.02, 0.007, 0.011, 0.001, 0.05]
# Move all scheduled events into the first five updates.
SHORT_SCHEDULES = {
    "accum_adamw": ["optim.window=3"],
    "normuon": ["optim.momentum_warmup_steps=3", "optim.momentum_cooldown_start=4", "optim.momentum_cooldown_steps=2"],
    "anvil": ["optim.momentum_warmup_steps=3", "optim.momentum_cooldown_start=4", "optim.momentum_cooldown_steps=2",
              "optim.engage_step=2"],
    "speedrun": ["optim.rescaled_from=null", "optim.momentum_warmup_steps=3", "optim.momentum_cooldown_start=4",
                 "optim.momentum_cooldown_steps=2", "optim.engage_step=2"],
}  # fmt: skip


def optim_config(name: str, *overrides: str) -> Any:
    """Compose `conf/optim/NAME.yaml`, with weight decay and short schedules."""
    return compose_config([f"optim={name}", "optim.weight_decay=0.1", *SHORT_SCHEDULES.get(name, []), *overrides]).optim


def torch_optim_config(name: str) -> Any:
    """Compose the config of a `torch.optim` class."""
    decay = 0.0 if name == "Rprop" else 0.1
    overrides = [f"optim.class_path=torch.optim.{name}", "optim.lr=0.01", f"optim.weight_decay={decay}"]
    return compose_config(["optim=custom", *overrides]).optim


def gradients_at(update: int, model: nn.Module, *, scale: float = 1.0) -> dict[str, Tensor]:
    """Draw random gradients that do not depend on the dtype or the order of the parameters."""
    gradients = {}
    for name, p in model.named_parameters():
        random = torch.Generator().manual_seed(1000 * update + sum(name.encode()))
        gradients[name] = (scale * torch.randn(p.shape, generator=random, dtype=torch.float64)).to(p.dtype)
    return gradients


def step(
    optimizer: torch.optim.Optimizer,
    model: nn.Module,
    update: int,
    *,
    scale: float = 1.0,
    ranks: Ranks = SINGLE_PROCESS,
) -> None:
    gradients = gradients_at(update, model, scale=scale)
    for name, p in model.named_parameters():
        p.grad = gradients[name]
    set_lr(optimizer, LRS[update % len(LRS)])
    step_optimizer(optimizer, ranks)


def trained(
    optim: Any, updates: Sequence[int], *, kernel: str = "plain", scale: float = 1.0, model: nn.Module | None = None
) -> nn.Module:
    """Return a tiny Llama after the given updates."""
    model = model or tiny_llama()
    optimizer = build_optimizer(optim, model, kernel=kernel)
    for update in updates:
        step(optimizer, model, update, scale=scale)
    return model


def decay_fraction(optim: Any, name: str, p: Tensor, lr: float) -> float:
    """Return the fraction by which one update decays an unmasked element. Norm scales do not decay."""
    if p.dim() < 2:
        return 0.0
    if not isinstance(optim, MatrixConfig):
        return float(lr * optim.weight_decay)
    if name.startswith("embedding"):
        if isinstance(optim, SpeedrunOptimConfig):
            entry = optim.adam.lm_head
            return (lr * optim.adam.lr_ratio * entry.lr_ratio) ** 2 * entry.weight_decay
        return lr * optim.embedding.lr_ratio * optim.embedding.weight_decay
    is_quadratic = optim.name in ("normuon", "anvil", "speedrun")
    return lr * optim.weight_decay * (lr * multiplier(name, p, optim) if is_quadratic else 1.0)
