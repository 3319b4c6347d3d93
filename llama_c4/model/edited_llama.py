"""Check that an edit of `llama.py` carries over to packed workers, by comparing them on a toy model in float64."""

from __future__ import annotations

import dataclasses

import torch

from llama_c4.config.schema import LlamaConfig
from llama_c4.model.llama import build_model
from llama_c4.runtime.seeding import fork_global_generators
from llama_c4.runtime.torch_modes import default_torch_modes

TOLERANCE = 1e-8
"""Relative difference that is attributed to rounding."""
_LENGTH = 8
_CPU = torch.device("cpu")


def find_worker_mismatch(config: LlamaConfig) -> str | None:
    """Return why a worker lacks the logits of a single model, as `worker_axis` replaces some modules; else None."""
    with default_torch_modes(), fork_global_generators(0, "edited llama", device=_CPU):
        try:
            return _compare_with_workers(_shrink(config))
        except Exception as error:  # an edit may add a parameter or assume the real sizes
            return f"a toy model raises {type(error).__name__}: {error}"


def _shrink(config: LlamaConfig) -> LlamaConfig:
    """Return the config of a toy model with the same depth and options, such as GQA and QK-norm."""
    return dataclasses.replace(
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


def _compare_with_workers(config: LlamaConfig) -> str | None:
    model = build_model(config, seed=0, device=_CPU, dtype=torch.float64)
    parameters = dict(model.named_parameters())
    buffers = [name for name in model.state_dict() if name not in parameters]
    if buffers:
        return f"the saved buffer {buffers[0]} gets no worker axis"

    workers = build_model(config, seed=0, device=_CPU, dtype=torch.float64, num_workers=2)
    tokens = torch.arange(_LENGTH).view(1, _LENGTH)
    expected = model(tokens)  # [1, T, V]
    worker_logits = workers(tokens.expand(2, 1, _LENGTH))  # [2, 1, T, V]
    if all((logits - expected).norm() <= TOLERANCE * expected.norm() for logits in worker_logits):
        return None
    return "a worker's logits differ from a single model's"
