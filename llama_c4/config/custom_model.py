"""Construct a custom model and count its parameters. Imports torch only when it is called."""

import json
import random
from dataclasses import asdict, replace

lazy import numpy as np
lazy import torch
lazy from torch import nn

from llama_c4.config.dotted_keys import apply_settings
from llama_c4.config.errors import ConfigError
from llama_c4.config.instantiate import BoundTarget, bind_target, import_target, read_signature, translate_user_errors
from llama_c4.config.schema import CustomModelConfig, LlamaSubclassConfig, RunConfig

_LLAMA_ARGUMENTS = {
    "config": "the settings model.*",
    "seed": "runtime.seed",
    **{name: f"runtime.{name}" for name in ("attention", "loss", "device", "recompute")},
    **dict.fromkeys(("dtype", "products"), "runtime.precision"),
    "fast_path": "runtime.attention",
}
"""The arguments that a subclass of Llama receives, each with what sets it."""
FORWARD_HINT = "Write __init__(self, config, **kwargs), and call super().__init__(config, **kwargs)."

_counts: dict[tuple[object, str], tuple[int, int]] = {}


def bind_model(model: CustomModelConfig) -> BoundTarget:
    """Import the model's target. It receives `vocab_size` and `context_length` if it has parameters of these names.

    A subclass of Llama also receives its config and a seed. The caller may pass the other arguments of `Llama`.
    """
    offered = {"vocab_size": model.vocab_size, "context_length": model.context_length}
    if not isinstance(model, LlamaSubclassConfig):
        try:
            return bind_target("model", model, base=nn.Module, offered=offered)
        except ConfigError as error:
            if not extends_llama(import_target("model", model.class_path)):
                raise
            raise ConfigError(f"{error}\nA subclass of Llama gets its size as `config`. {FORWARD_HINT}") from None
    target = bind_target("model", model, base=nn.Module, offered=offered, reserved=_LLAMA_ARGUMENTS)
    if not extends_llama(target.factory):
        raise ConfigError(f"{target.subject}: model.name={model.name} needs a subclass of llama_c4.model.llama.Llama.")
    try:
        read_signature(target.factory).bind_partial(**_LLAMA_ARGUMENTS)
    except TypeError:
        raise ConfigError(f"{target.subject}: the constructor must take the run's options. {FORWARD_HINT}") from None
    return replace(target, arguments={**target.arguments, "config": model, "seed": 0})


def needs_llama_config(path: str) -> bool:
    """Check whether an import path names a subclass of Llama that cannot be constructed without the argument `config`.

    This runs the model's code. A subclass that builds its own config is an ordinary custom model.
    """
    try:
        factory = import_target("model", path)
        if not extends_llama(factory):
            return False
        if (parameter := read_signature(factory).parameters.get("config")) is not None:
            return parameter.default is parameter.empty
        with torch.device("meta"):
            factory()  # it may pass on *args or **kwargs
    except Exception as error:  # counting the parameters reports all other errors
        return isinstance(error, TypeError) and str(error).endswith("argument: 'config'")
    return False


def extends_llama(factory: object) -> bool:
    """Recognize Llama by its name, so that a copy of its file counts too."""
    return {"Llama", "LinearHeadModel"} <= {base.__name__ for base in getattr(factory, "__mro__", ())}


def with_parameter_counts(config: RunConfig) -> RunConfig:
    """Return the config with the parameter counts of its model, if that is a custom model. This runs the model's code.

    The counts are stored, so that reading a run never needs that code.

    Raises:
        ConfigError: The model cannot be constructed, or has no parameters.
    """
    model = config.model
    if not isinstance(model, CustomModelConfig):
        return config
    target = bind_model(model)
    key = target.factory, json.dumps(asdict(model), sort_keys=True)
    if key not in _counts:  # the jobs of a sweep often share their model
        _counts[key] = count_parameters(construct_without_storage(target), target.subject)
    total, embedding = _counts[key]
    return apply_settings(config, {"model.num_parameters": total, "model.num_embedding_parameters": embedding})


def construct_without_storage(target: BoundTarget) -> nn.Module:
    """Construct the model on the meta device or, if its constructor needs values, on the CPU."""
    python_state = random.getstate()
    numpy_state = np.random.get_state()  # noqa: NPY002 - user code may use it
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
    if lazy := [name for name, p in module.named_parameters() if isinstance(p, nn.UninitializedParameter)]:
        raise ConfigError(f"{subject}: {lazy[0]} has no shape before a forward pass. Replace the lazy module.")
    if not any(p.requires_grad for p in module.parameters()):
        raise ConfigError(f"{subject}: the model has no trainable parameters. Check that it registers its submodules.")

    embeddings: set[nn.Parameter] = set()
    for child in module.modules():
        if isinstance(child, nn.Embedding):
            embeddings.update(child.parameters())
    num_total = sum(p.numel() for p in module.parameters())
    num_embedding = sum(p.numel() for p in embeddings)
    return num_total, num_embedding
