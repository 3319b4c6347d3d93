"""From configuration to optimizer: the table, and the choice of a kernel."""

from __future__ import annotations

import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from llama_c4.config.class_path import custom_class
from llama_c4.config.errors import ConfigError
from llama_c4.config.schema import (
    AccumAdamWConfig,
    AdamWConfig,
    AnvilConfig,
    CustomOptimConfig,
    MatrixConfig,
    MomentumConfig,
    MuonConfig,
    NorMuonConfig,
    OptimConfig,
    SGDConfig,
    SpeedrunOptimConfig,
)
from llama_c4.config.workers import single
from llama_c4.optim.accum_adamw import AccumAdamW
from llama_c4.optim.matrix_optimizer import MatrixOptimizer
from llama_c4.optim.momentum_schedule import rescaled
from llama_c4.optim.muon_variants import build_rule
from llama_c4.optim.param_groups import matrix_groups, param_groups
from llama_c4.optim.sgd import Descent

Groups = list[dict[str, Any]]
"""Parameters with their weight decay, as torch's optimizers take them."""


def build_optimizer(
    optim: OptimConfig, model: nn.Module, *, kernel: str, num_updates: int | None = None
) -> torch.optim.Optimizer:
    """Make the optimizer over all of the model's parameters, each in one group.

    Args:
        optim: Hyperparameters; the learning rate in the groups is the peak until `set_lr` changes it.
        model: Parameters in float32 or float64. In bfloat16 an update smaller than half an ulp would be lost: refused.
        kernel: `auto` (the fastest that there is), `foreach`, `plain` or, for AdamW alone, `fused`.
        num_updates: Length of the run, to which `optim.rescaled_from` rescales; None takes counts as they are.
    Raises:
        ConfigError: the parameters are rounded too coarsely.
    """
    for name, p in model.named_parameters():
        if p.dtype not in (torch.float32, torch.float64):
            raise ConfigError(
                f"parameter {name} is {p.dtype}: small updates would be lost; keep parameters in float32 and "
                "set runtime.precision=bfloat16 for bfloat16 arithmetic"
            )
    if isinstance(optim, MatrixConfig):
        optim = rescaled(optim, num_updates)
        groups = matrix_groups(model, optim)
    else:
        groups = param_groups(model, weight_decay=single(optim.weight_decay))
    return OPTIMIZERS[type(optim)](groups, optim, kernel, any(p.is_cuda for p in model.parameters()))


def set_lr(optimizer: torch.optim.Optimizer, lr: float | Tensor) -> None:
    """Set the learning rate of every group; a plain float, read anew by each step, so nothing is compiled again.

    A step that is recorded in a CUDA graph reads it from a tensor, float32 [] on the device.
    """
    for group in optimizer.param_groups:
        group["lr"] = lr


def build_adamw(groups: Groups, optim: AdamWConfig, kernel: str, is_on_cuda: bool) -> torch.optim.Optimizer:
    """torch's AdamW. Its fused kernel passes over parameters, gradients and moments once; it exists on CPU and CUDA."""
    kernel = "fused" if kernel == "auto" else kernel
    return torch.optim.AdamW(
        groups,
        lr=single(optim.lr),
        betas=(single(optim.beta1), single(optim.beta2)),
        eps=single(optim.eps),
        fused=kernel == "fused",
        foreach=kernel == "foreach",
    )


def build_accum_adamw(groups: Groups, optim: AccumAdamWConfig, kernel: str, is_on_cuda: bool) -> torch.optim.Optimizer:
    """Lists of tensors on CUDA, where launches cost; one tensor at a time on CPU, where temporaries do."""
    return AccumAdamW(
        groups,
        lr=single(optim.lr),
        betas=(single(optim.beta1), single(optim.beta2)),
        eps=single(optim.eps),
        weight_decay=single(optim.weight_decay),
        window=optim.window,
        foreach=kernel == "foreach" or (kernel == "auto" and is_on_cuda),
    )


def build_descent(
    groups: Groups, optim: SGDConfig | MomentumConfig, kernel: str, is_on_cuda: bool
) -> torch.optim.Optimizer:
    """Lists of tensors on CUDA, one tensor at a time on CPU."""
    return Descent(
        groups,
        form=optim.name,
        lr=single(optim.lr),
        momentum=single(optim.momentum) if isinstance(optim, MomentumConfig) else 0.0,
        weight_decay=single(optim.weight_decay),
        foreach=kernel == "foreach" or (kernel == "auto" and is_on_cuda),
    )


def build_matrix_optimizer(groups: Groups, optim: MatrixConfig, kernel: str, is_on_cuda: bool) -> torch.optim.Optimizer:
    """All matrices of a shape at once, and torch's fused AdamW beside them; `foreach` changes the latter alone.

    `plain` takes one matrix after another and torch's AdamW of single tensors.
    """
    return MatrixOptimizer(
        groups,
        rule=build_rule(optim),
        adjust_lr=optim.adjust_lr,
        lr=optim.lr,
        is_batched=kernel != "plain",
        adamw_kernel="fused" if kernel == "auto" else kernel,
    )


def build_custom(groups: Groups, optim: CustomOptimConfig, kernel: str, is_on_cuda: bool) -> torch.optim.Optimizer:
    """`foreach` and `plain` mean something to the classes of torch; others never look at that setting of a group."""
    own = {} if kernel == "auto" else {"foreach": kernel == "foreach"}
    return checked_custom(optim)([{**group, **own} for group in groups], lr=optim.lr)


def checked_custom(optim: CustomOptimConfig) -> Callable[..., torch.optim.Optimizer]:
    """The class with its arguments, after it has made an update of a matrix and a vector.

    Raises:
        ConfigError: As `custom_class`, or it cannot do that: it needs a closure, say, or sparse gradients.
    """
    given = {"params": "the model", "lr": "optim.lr", "weight_decay": "optim.weight_decay"}
    make = custom_class(optim, torch.optim.Optimizer, given=given)
    parameters = [torch.ones(shape, requires_grad=True) for shape in ([2, 2], [2])]
    try:
        optimizer = make([{"params": [p], "weight_decay": 0.0} for p in parameters], lr=optim.lr)
        for p in parameters:
            p.grad = torch.ones_like(p)
        optimizer.step()
    except Exception as error:  # whatever is wrong in it
        place = traceback.extract_tb(error.__traceback__)[-1]
        raise ConfigError(
            f"optim.class_path={optim.class_path} cannot make an update: {type(error).__name__}: {error} "
            f"({Path(place.filename).name}, line {place.lineno}); mend it or optim.init_args, or name another class"
        ) from error
    if optim.weight_decay and "weight_decay" not in optimizer.defaults:
        raise ConfigError(
            f"optim.weight_decay={optim.weight_decay:g}: {optim.class_path} has none; set optim.weight_decay=0"
        )
    return make


OPTIMIZERS: dict[type, Callable[..., torch.optim.Optimizer]] = {
    AdamWConfig: build_adamw,
    AccumAdamWConfig: build_accum_adamw,
    SGDConfig: build_descent,
    MomentumConfig: build_descent,
    MuonConfig: build_matrix_optimizer,
    NorMuonConfig: build_matrix_optimizer,
    AnvilConfig: build_matrix_optimizer,
    SpeedrunOptimConfig: build_matrix_optimizer,
    CustomOptimConfig: build_custom,
}
