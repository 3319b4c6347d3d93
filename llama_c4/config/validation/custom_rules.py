"""Validation rules for custom models, auxiliary losses and callbacks; see `rules.py` for the conventions."""

from __future__ import annotations

from collections.abc import Iterator

from llama_c4.config.formatting import format_value
from llama_c4.config.schema import CustomModelConfig, RunConfig


def list_single_model_parts(config: RunConfig) -> list[str]:
    """List the custom parts that need an ordinary model, which packed workers do not have, as overrides."""
    parts = {"model": config.model} if isinstance(config.model, CustomModelConfig) else {}
    entries = {
        f"{key}.{name}": entry for key in ("aux_losses", "callbacks") for name, entry in getattr(config, key).items()
    }
    return [f"{key}._target_={part.class_path}" for key, part in (parts | entries).items()]


def check_custom_parts(config: RunConfig) -> Iterator[str]:
    topology, runtime = config.topology, config.runtime
    for part in list_single_model_parts(config) if topology.is_packed else ():
        yield (
            f"{part}: needs a single model, but packed workers (topology.name={topology.name}) run as one built-in "
            "Llama with a worker axis. Select topology=sync."
        )
    if isinstance(config.model, CustomModelConfig):
        defaults = {"attention": ("auto",), "loss": ("auto", "plain"), "recompute": (False,)}
        for name, allowed in defaults.items():
            value = getattr(runtime, name)
            if value not in allowed and not (name == "attention" and runtime.deterministic):
                yield (
                    f"runtime.{name}={format_value(value)} has no effect on model.name=custom, which implements its "
                    f"own forward pass. Set runtime.{name}={format_value(allowed[0])}."
                )
