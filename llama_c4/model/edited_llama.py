"""Detect an edit of `llama.py` that the faster implementations lack, by comparing them on a toy model in float64.

The toy model has a run's depth and options, such as GQA and QK-norm. An edit that acts only on longer sequences or at
other widths is not detected.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from llama_c4.config.schema import LlamaConfig
from llama_c4.model.fused_llama import FusedLlama
from llama_c4.model.llama import Llama, build_model
from llama_c4.model.probe_pass import randomize_constant_parameters
from llama_c4.runtime.seeding import fork_global_generators
from llama_c4.runtime.torch_modes import default_torch_modes

TOLERANCE = 1e-8
"""Relative difference that is attributed to rounding."""
_LENGTH = 8
_CPU = torch.device("cpu")


def matches_fast_path(config: LlamaConfig) -> bool:
    """Check that the modules give the logits and gradients of the fast path and a linear head."""
    return _passes(_compare_with_fast_path, config)


def matches_packed_workers(config: LlamaConfig) -> bool:
    """Check that the modules give each worker the logits of a single model, although `worker_axis` replaces some."""
    return _passes(_compare_with_workers, config)


def _passes(compare: Callable[[LlamaConfig], bool], config: LlamaConfig) -> bool:
    toy_config = dataclasses.replace(
        config,
        vocab_size=_LENGTH,
        context_length=_LENGTH,
        hidden_size=16,
        num_heads=4,
        intermediate_size=8,
        init_std=0.5,
        num_kv_heads=2 if config.num_kv_heads else None,
        head_dim=6 if config.head_dim else None,
        parametrization="standard",
        base_width=None,
        base_depth=None,
    )
    with default_torch_modes(), fork_global_generators(0, "edited llama", device=_CPU):
        try:
            return compare(toy_config)
        except Exception:  # an edit may remove a weight or assume the real sizes; a real error recurs in the run
            return False


def _compare_with_fast_path(config: LlamaConfig) -> bool:
    model = _build(config)
    randomize_constant_parameters(model)  # ones would hide a missing or permuted norm scale
    tokens = torch.arange(_LENGTH).view(1, _LENGTH)
    fast_logits = FusedLlama().hidden(model, tokens) @ model.output_head.T  # [1, T, V]
    training_logits = model.train()(tokens)
    with torch.no_grad():
        evaluation_logits = model.eval()(tokens)

    direction = torch.randn_like(fast_logits)
    fast_gradient = _compute_gradient(model, fast_logits, direction)
    gradient = _compute_gradient(model, training_logits, direction)
    return _are_close([training_logits, evaluation_logits], fast_logits) and _are_close([gradient], fast_gradient)


def _compare_with_workers(config: LlamaConfig) -> bool:
    tokens = torch.arange(_LENGTH).view(1, _LENGTH)
    logits = _build(config)(tokens)  # [1, T, V]
    worker_logits = _build(config, num_workers=2)(tokens.expand(2, 1, _LENGTH))  # [2, 1, T, V]
    return _are_close(worker_logits.unbind(), logits)


def _build(config: LlamaConfig, num_workers: int | None = None) -> Llama:
    return build_model(config, seed=0, device=_CPU, dtype=torch.float64, num_workers=num_workers)


def _compute_gradient(model: Llama, logits: Tensor, direction: Tensor) -> Tensor:
    """Compute the gradient of <logits, direction> as one vector."""
    gradients = torch.autograd.grad(logits, list(model.parameters()), direction, materialize_grads=True)
    return torch.cat([gradient.flatten() for gradient in gradients])


def _are_close(actual: Sequence[Tensor], expected: Tensor) -> bool:
    return all((tensor - expected).norm() <= TOLERANCE * expected.norm() for tensor in actual)
