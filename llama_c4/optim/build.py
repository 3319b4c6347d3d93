"""Optimizer construction from the config, including the choice of kernel (fused, foreach or plain)."""

from __future__ import annotations

import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from llama_c4.config.errors import ConfigError
from llama_c4.config.instantiate import bind_target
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
from llama_c4.config.workers import require_scalar
from llama_c4.optim.accum_adamw import AccumAdamW
from llama_c4.optim.matrix_optimizer import MatrixOptimizer
from llama_c4.optim.momentum_schedule import rescale_steps
from llama_c4.optim.muon_variants import build_rule
from llama_c4.optim.param_groups import build_matrix_groups, build_param_groups
from llama_c4.optim.sgd import Descent

ParamGroups = list[dict[str, Any]]
"""Parameter groups in the format of `torch.optim`."""


def build_optimizer(
    optim: OptimConfig, model: nn.Module, *, kernel: str, num_updates: int | None = None
) -> torch.optim.Optimizer:
    """Build the optimizer for all parameters of the model.

    Args:
        optim: Hyperparameters. The groups start with the peak learning rate, until `set_lr` is called.
        model: Its parameters must be float32 or float64. In bfloat16, updates below half an ulp would be lost.
        kernel: `auto` (the fastest available), `foreach`, `plain`, or `fused` (AdamW only).
        num_updates: Length of the run. If `optim.rescaled_from` is set, the momentum schedule is rescaled to this
            length. None disables rescaling.

    Raises:
        ConfigError: A parameter is not float32 or float64.
    """
    for name, p in model.named_parameters():
        if p.dtype not in (torch.float32, torch.float64):
            raise ConfigError(
                f"parameter {name} is {p.dtype}, so small updates would be lost. Keep parameters in float32 and "
                "set runtime.precision=bfloat16 for mixed precision."
            )
    if isinstance(optim, MatrixConfig):
        optim = rescale_steps(optim, num_updates)
        groups = build_matrix_groups(model, optim)
    else:
        groups = build_param_groups(model, weight_decay=require_scalar(optim.weight_decay))
    return OPTIMIZERS[type(optim)](groups, optim, kernel, any(p.is_cuda for p in model.parameters()))


def set_lr(optimizer: torch.optim.Optimizer, lr: float | Tensor) -> None:
    """Set the learning rate of every group.

    Normally `lr` is a Python float. The optimizer step is not compiled, so changing the value causes no recompilation.
    For a step that is captured in a CUDA graph, `lr` must be a float32 scalar tensor on the device.
    """
    for group in optimizer.param_groups:
        group["lr"] = lr


def build_adamw(groups: ParamGroups, optim: AdamWConfig, kernel: str, is_on_cuda: bool) -> torch.optim.Optimizer:
    """Build torch's AdamW. `auto` selects the fused kernel, which makes one pass over memory on CPU and CUDA."""
    kernel = "fused" if kernel == "auto" else kernel
    return torch.optim.AdamW(
        groups,
        lr=require_scalar(optim.lr),
        betas=(require_scalar(optim.beta1), require_scalar(optim.beta2)),
        eps=require_scalar(optim.eps),
        fused=kernel == "fused",
        foreach=kernel == "foreach",
    )


def build_accum_adamw(
    groups: ParamGroups, optim: AccumAdamWConfig, kernel: str, is_on_cuda: bool
) -> torch.optim.Optimizer:
    """Build AccumAdamW. `auto` uses foreach on CUDA to save launches, and a loop on CPU to avoid temporaries."""
    return AccumAdamW(
        groups,
        lr=require_scalar(optim.lr),
        betas=(require_scalar(optim.beta1), require_scalar(optim.beta2)),
        eps=require_scalar(optim.eps),
        weight_decay=require_scalar(optim.weight_decay),
        window=optim.window,
        foreach=kernel == "foreach" or (kernel == "auto" and is_on_cuda),
    )


def build_descent(
    groups: ParamGroups, optim: SGDConfig | MomentumConfig, kernel: str, is_on_cuda: bool
) -> torch.optim.Optimizer:
    """Build SGD or a momentum variant. `auto` uses foreach on CUDA and a per-tensor loop on CPU."""
    return Descent(
        groups,
        variant=optim.name,
        lr=require_scalar(optim.lr),
        momentum=require_scalar(optim.momentum) if isinstance(optim, MomentumConfig) else 0.0,
        weight_decay=require_scalar(optim.weight_decay),
        foreach=kernel == "foreach" or (kernel == "auto" and is_on_cuda),
    )


def build_matrix_optimizer(
    groups: ParamGroups, optim: MatrixConfig, kernel: str, is_on_cuda: bool
) -> torch.optim.Optimizer:
    """Build a Muon-style optimizer.

    `auto` batches matrices of equal shape and uses fused AdamW for the other parameters. `foreach` changes only the
    AdamW kernel. `plain` updates one matrix at a time and uses single-tensor AdamW.
    """
    return MatrixOptimizer(
        groups,
        rule=build_rule(optim),
        adjust_lr=optim.adjust_lr,
        lr=optim.lr,
        is_batched=kernel != "plain",
        adamw_kernel="fused" if kernel == "auto" else kernel,
    )


def build_custom(groups: ParamGroups, optim: CustomOptimConfig, kernel: str, is_on_cuda: bool) -> torch.optim.Optimizer:
    """Build a custom optimizer. The kernel is passed as the group option `foreach`, which torch's classes honour."""
    kernel_options = {} if kernel == "auto" else {"foreach": kernel == "foreach"}
    return load_custom_optimizer(optim)([{**group, **kernel_options} for group in groups], lr=optim.lr)


def load_custom_optimizer(optim: CustomOptimConfig) -> Callable[..., torch.optim.Optimizer]:
    """Import the custom optimizer class, bind its arguments, and test one step on a matrix and a vector.

    Raises:
        ConfigError: `bind_target` rejects the class, or the step fails, e.g. because it needs a closure or sparse
            gradients.
    """
    reserved = {"params": "the model", "lr": "optim.lr", "weight_decay": "optim.weight_decay"}
    factory = bind_target("optim", optim, base=torch.optim.Optimizer, reserved=reserved)
    parameters = [torch.ones(shape, requires_grad=True) for shape in ([2, 2], [2])]
    try:
        optimizer = factory([{"params": [p], "weight_decay": 0.0} for p in parameters], lr=optim.lr)
        for p in parameters:
            p.grad = torch.ones_like(p)
        optimizer.step()
    except Exception as error:  # user code may raise anything
        frame = traceback.extract_tb(error.__traceback__)[-1]
        raise ConfigError(
            f"optim.class_path={optim.class_path}: a test step failed with {type(error).__name__}: {error} "
            f"({Path(frame.filename).name}, line {frame.lineno}). Fix the class or optim.init_args, or choose another "
            "class."
        ) from error
    if optim.weight_decay and "weight_decay" not in optimizer.defaults:
        raise ConfigError(
            f"optim.weight_decay={optim.weight_decay:g}: {optim.class_path} does not support weight decay. "
            "Set optim.weight_decay=0."
        )
    return factory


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
