"""What a configuration is the same as: recipe identity, differences by kind of setting, and the name of the run."""

from __future__ import annotations

import dataclasses
import hashlib
import json
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Literal, cast

from llama_c4.config.conf_files import SHAPE, model_names
from llama_c4.config.dotted_keys import flat
from llama_c4.config.fields import Leaf, leaf_of
from llama_c4.config.formatting import show
from llama_c4.config.schema import (
    AccumAdamWConfig,
    CustomOptimConfig,
    FullBatchConfig,
    ModelConfig,
    PackedConfig,
    RunConfig,
    TopologyConfig,
    TrainerConfig,
)

Kind = Literal["recipe", "machine", "observation"]


def settings_of_kind(config: RunConfig, kind: Kind) -> dict[str, Any]:
    """Dotted key → value of all settings of one kind, sorted by key; of a variant, only its own."""
    found: dict[str, Any] = {}
    for group, branch in dataclasses.asdict(cast("Any", config)).items():
        for key, value in flat(branch, f"{group}.").items():
            leaf = leaf_of(key, branch.get("name"))
            if leaf is None or _kind_of(leaf, config.trainer) != kind:
                continue
            if kind != "recipe" or value != leaf.before:
                found[key] = list(value) if isinstance(value, tuple) else value
    return dict(sorted(found.items()))


def _kind_of(leaf: Leaf, trainer: TrainerConfig) -> str:
    """Micro-batches only split the same update, but in a full-batch run, which is exact to the last bit, they are part
    of the recipe."""
    is_exact = isinstance(trainer, FullBatchConfig)
    return "recipe" if is_exact and leaf.key == "training.micro_batch_size" else leaf.kind


def recipe_identity(config: RunConfig) -> str:
    """SHA-256 (hex) of the recipe settings as canonical JSON: sorted keys, shortest exact decimals.

    Neither machine nor observation settings nor the order of keys enter, nor do keys of variants that were not chosen.
    """
    text = json.dumps(settings_of_kind(config, "recipe"), sort_keys=True, separators=(",", ":"), allow_nan=False)
    return hashlib.sha256(text.encode()).hexdigest()


def recipe_differences(a: RunConfig, b: RunConfig) -> list[str]:
    """The recipe settings in which two configurations differ, as `optim.lr: 0.001 → 0.003`."""
    return list(differences(settings_of_kind(a, "recipe"), settings_of_kind(b, "recipe")).values())


def differences(old: Mapping[str, Any], new: Mapping[str, Any]) -> dict[str, str]:
    """Dotted key → "key: old → new" for each setting that differs; a setting that one side lacks is "absent"."""
    found = {}
    for key in sorted({*old, *new}):
        x, y = old.get(key, ...), new.get(key, ...)
        if type(x) is not type(y) or x != y:  # True equals 1 for Python, and `compile: true` is not `compile: 1`
            told = ["absent" if value is ... else show(value) for value in (x, y)]
            found[key] = f"{key}: {told[0]} → {told[1]}"
    return found


def run_label(config: RunConfig) -> str:
    """A readable name from the recipe, such as `20m-adamw-lr0.0056-b2_0.98-wd0.1-s42-1a2b3c4d`.

    It ends in the first eight digits of the recipe identity, so that other recipes get other names and the same command
    finds its run again. Packed runs name their topology, and of a list for the workers its first and last entry:
    `20m-packed4-awc-one_peer_exponential-adamw-lr0.001..0.004-…`. Letters, digits and `-._` only.
    """
    optim = config.optim
    window = f"-w{optim.window}" if isinstance(optim, AccumAdamWConfig) else ""
    settings = {"lr": "lr", "momentum": "m", "beta2": "b2_", "weight_decay": "wd"}
    numbers = "".join(f"-{word}{_word(getattr(optim, key))}" for key, word in settings.items() if hasattr(optim, key))
    name = optim.class_path.split(".")[-1].lower() if isinstance(optim, CustomOptimConfig) else optim.name
    order = "" if config.runtime.data_seed is None else f"d{config.runtime.data_seed}"
    words = f"{name}{window}{numbers}-s{_word(config.runtime.seed)}{order}"
    label = f"{_size(config.model)}-{_workers(config.topology)}{words}-{recipe_identity(config)[:8]}"
    return re.sub(r"[^A-Za-z0-9._-]", "", label)


def _word(value: float | tuple[float, ...]) -> str:
    """A number in a label; of a list, its ends."""
    if isinstance(value, tuple):
        return f"{_word(value[0])}..{_word(value[-1])}"
    return str(value) if isinstance(value, int) else f"{value:.6g}"


def _workers(topology: TopologyConfig) -> str:
    """The topology in a label: nothing for a single model."""
    if not isinstance(topology, PackedConfig):
        return ""
    if topology.name == "identity":
        return f"packed{topology.num_workers}-identity-{topology.streams}-"
    adaptive = "-ac" if topology.adaptive_consensus is not None else ""
    return f"packed{topology.num_workers}-{topology.scheme}-{topology.name}{adaptive}-"


def run_folder(config: RunConfig) -> Path:
    """Where the run lives: `run.output_dir`, and in it `run.name` or, where that is null, the run's label."""
    return Path(config.run.output_dir) / (config.run.name or run_label(config))


def _size(model: ModelConfig) -> str:
    shape = tuple(getattr(model, field) for field in SHAPE)
    return model_names().get(shape, f"{model.name}-L{model.num_layers}-C{model.hidden_size}")
