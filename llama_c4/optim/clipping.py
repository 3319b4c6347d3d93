"""Gradient clipping by global norm, folded into the optimizer step where possible.

In decentralized training, the gradients of N workers are the rows of one [N, D] matrix, and each row is
clipped separately.
"""

import sys
from collections.abc import Sequence

import torch
from torch import Tensor

from llama_c4.optim.optimizer import Closure, step_optimizer
from llama_c4.runtime.distributed.ranks import SINGLE_PROCESS, Ranks
from llama_c4.runtime.torch_internals import SkipIfMissing

CPU_CHUNK_ELEMENTS = 2**12
CUDA_CHUNK_ELEMENTS = 2**16
CLIP_EPS = 1e-6


def gradient_norm(gradients: Sequence[Tensor]) -> Tensor:
    """Compute the global L2 norm of the gradients, sqrt(Σ g²).

    Norms of short chunks are computed in the gradients' dtype and combined in float64. This reads the gradients only
    once, and has a relative error of 2e-7 for ten million elements.

    Args:
        gradients: Contiguous tensors of any shape, on one device.

    Returns:
        A float64 scalar on the same device, without host synchronization.
    """
    if gradients[0].is_cuda:  # one kernel launch covers hundreds of chunks
        chunks: list[Tensor] = []
        for gradient in gradients:
            chunks += gradient.view(-1).split(CUDA_CHUNK_ELEMENTS)
        with SkipIfMissing():
            norms = torch.stack(torch._foreach_norm(chunks))  # [chunks]
            return torch.linalg.vector_norm(norms.double())

    # One call covers all chunks of a tensor.
    chunk_norms: list[Tensor] = []
    for gradient in gradients:
        chunk_norms += _chunk_norms(gradient.view(-1))
    norms = torch.cat(chunk_norms)  # [chunks]
    return torch.linalg.vector_norm(norms.double())


def compute_worker_gradient_norms(gradients: Tensor) -> Tensor:
    """Compute each worker's gradient norm as in `gradient_norm`: [N, D] → float64 [N]."""
    worker_norms = []
    for row in gradients:
        chunk_norms = torch.cat(_chunk_norms(row))
        worker_norms.append(torch.linalg.vector_norm(chunk_norms.double()))
    return torch.stack(worker_norms)


def _chunk_norms(flat: Tensor) -> list[Tensor]:
    """Compute the norms of consecutive 4,096-element chunks and of the remainder."""
    remainder = flat.numel() % CPU_CHUNK_ELEMENTS
    rows, tail = flat.split((flat.numel() - remainder, remainder))
    chunk_matrices = []
    if rows.numel():
        chunk_matrices.append(rows.view(-1, CPU_CHUNK_ELEMENTS))
    if remainder:
        chunk_matrices.append(tail.view(1, -1))
    return [torch.linalg.vector_norm(chunks, dim=1) for chunks in chunk_matrices]


def compute_clip_scale(norm: Tensor, threshold: float | Tensor) -> Tensor:
    """Compute the clipping factor min(1, threshold / (norm + 1e-6)). An infinite threshold disables clipping."""
    return (threshold / (norm + CLIP_EPS)).clamp(max=1.0)


def was_clipped(norm: Tensor, threshold: float | Tensor) -> Tensor:
    """Return, element-wise, whether the norm exceeds the threshold."""
    return norm + CLIP_EPS > threshold


def is_fused_adamw(optimizer: torch.optim.Optimizer) -> bool:
    """Check for torch's fused AdamW, which can scale gradients and skip a step on the device.

    A subclass does not count, because its own code would see the unscaled gradients.
    """
    return type(optimizer) is torch.optim.AdamW and all(group["fused"] for group in optimizer.param_groups)


def has_step_pre_hooks(optimizer: torch.optim.Optimizer) -> bool:
    """Check whether a hook runs before the optimizer's step. True if that is unknown."""
    if "_optimizer_step_pre_hooks" not in vars(optimizer):  # a wrapper that skips the base constructor
        return True
    with SkipIfMissing():
        global_hooks = sys.modules["torch.optim.optimizer"]._global_optimizer_pre_hooks  # torch.optim hides the module
        return bool(optimizer._optimizer_step_pre_hooks or global_hooks)
    return True


def step_with_scaled_gradients(
    optimizer: torch.optim.Optimizer,
    gradients: list[Tensor],
    scale: Tensor,
    *,
    skip: Tensor | None = None,
    ranks: Ranks = SINGLE_PROCESS,
    closure: Closure | None = None,
) -> None:
    """Step the optimizer as if every gradient had been multiplied by `scale`.

    torch's fused AdamW applies the scale inside its kernel, but only in float32. For float64 gradients and for other
    optimizers, the gradients are multiplied first. A step pre-hook always sees the scaled gradients. Do not rely on the
    gradients' values afterwards.

    Args:
        gradients: The `.grad` tensors of the optimizer's parameters, of one device and dtype.
        scale: A positive scalar on the same device. It causes no host synchronization.
        skip: A float32 scalar on the same device; 1 skips the step. Supported only by torch's fused AdamW.
        ranks: The ranks that take this step together; see `step_optimizer`.
        closure: For an optimizer that needs one. The scale does not apply to its gradients.
    """
    is_fused = is_fused_adamw(optimizer)
    grad_scale = None
    if not is_fused or gradients[0].dtype != torch.float32:
        torch._foreach_mul_(gradients, scale.to(gradients[0].dtype))
    elif has_step_pre_hooks(optimizer):
        # This division rounds like the kernel's, so a hook that only reads changes no bit of the run.
        torch._foreach_div_(gradients, scale.reciprocal().float())
    else:
        grad_scale = scale.reciprocal().float()

    if not is_fused:
        step_optimizer(optimizer, ranks, closure)
        return

    # These are the attributes that torch's GradScaler sets. The kernel divides the gradients by grad_scale.
    optimizer.grad_scale = grad_scale  # type: ignore[attr-defined]
    optimizer.found_inf = skip  # type: ignore[attr-defined]
    optimizer.step()
    del optimizer.grad_scale, optimizer.found_inf  # type: ignore[attr-defined]
