"""Construct a custom model and count its parameters. Imports torch only when it is called."""

from __future__ import annotations

import json
import random
from typing import TYPE_CHECKING

from llama_c4.config.dotted_keys import apply_settings
from llama_c4.config.errors import ConfigError
from llama_c4.config.instantiate import BoundTarget, bind_target, translate_user_errors
from llama_c4.config.schema import CustomModelConfig, RunConfig

if TYPE_CHECKING:
    from torch import nn

COUNTED_KEYS = ("model.num_parameters", "model.num_embedding_parameters")
"""Settings that composition fills in. They are stored, so that reading a run never needs the model's code."""

_counts: dict[tuple[object, str], tuple[int, int]] = {}


def bind_model(model: CustomModelConfig) -> BoundTarget:
    """Import the model's target. It receives `vocab_size` and `context_length` if it has parameters of these names."""
    from torch import nn

    offered = {"vocab_size": model.vocab_size, "context_length": model.context_length}
    return bind_target("model", model, base=nn.Module, offered=offered)


def with_parameter_counts(config: RunConfig) -> RunConfig:
    """Return the config with the parameter counts of its model, if that is a custom model. This runs the model's code.

    Raises:
        ConfigError: The model cannot be constructed, or has no parameters.
    """
    model = config.model
    if not isinstance(model, CustomModelConfig):
        return config
    target = bind_model(model)
    key = target.factory, json.dumps([model.init_args, model.vocab_size, model.context_length], sort_keys=True)
    if key not in _counts:  # the jobs of a sweep often share their model
        _counts[key] = count_parameters(construct_without_storage(target), target.subject)
    total, embedding = _counts[key]
    return apply_settings(config, {"model.num_parameters": total, "model.num_embedding_parameters": embedding})


def construct_without_storage(target: BoundTarget) -> nn.Module:
    """Construct the model on the meta device or, if its constructor needs values, on the CPU."""
    import numpy as np
    import torch

    python_state, numpy_state = random.getstate(), np.random.get_state()  # noqa: NPY002 - user code may use it
    try:
        with torch.random.fork_rng(devices=[]):
            try:
                with torch.device("meta"):
                    return target()
            except Exception:  # a real error is raised again below
                with translate_user_errors(target.subject, "the constructor"):
                    return target()
    finally:
        random.setstate(python_state)
        np.random.set_state(numpy_state)  # noqa: NPY002


def count_parameters(module: nn.Module, subject: str) -> tuple[int, int]:
    """Count the unique parameters, and those of them that belong to an `nn.Embedding`.

    Raises:
        ConfigError: The module has lazy parameters, or nothing to train.
    """
    from torch import nn

    if lazy := [name for name, p in module.named_parameters() if isinstance(p, nn.UninitializedParameter)]:
        raise ConfigError(f"{subject}: {lazy[0]} has no shape before a forward pass. Replace the lazy module.")
    if not any(p.requires_grad for p in module.parameters()):
        raise ConfigError(f"{subject}: the model has no trainable parameters. Check that it registers its submodules.")
    embeddings = {p for child in module.modules() if isinstance(child, nn.Embedding) for p in child.parameters()}
    return sum(p.numel() for p in module.parameters()), sum(p.numel() for p in embeddings)
