"""A configuration as a short list of overrides that composes to it again."""

from __future__ import annotations

import dataclasses
from typing import Any, cast

from llama_c4.config.compose import FIT_MICRO_BATCH, compose_config, defaults_of
from llama_c4.config.conf_files import SHAPE, group_choices, model_names
from llama_c4.config.dotted_keys import flat
from llama_c4.config.errors import ConfigError
from llama_c4.config.formatting import typed
from llama_c4.config.overrides.group_choices import choice_for
from llama_c4.config.schema import PackedConfig, RunConfig, TopologyConfig
from llama_c4.config.validation.exclusive_keys import displaced

_FOLDER_KEYS = "run."
_FORMER_WANDB_DEFAULTS = {"logging.wandb.mode": "off", "logging.wandb.project": "llama-c4"}


def overrides_of(config: RunConfig) -> list[str]:
    """Overrides that compose to a configuration, run folder and name apart: choices of groups, then what differs.

    Returns:
        Such as `["model=50m", "optim=adamw", …, "optim.lr=0.002"]`, to be quoted for a shell.
    Raises:
        ConfigError: The overrides would not compose to the same; a text of the configuration cannot be typed.
    """
    choices = _choices(config)
    usual, wanted = flat(defaults_of(choices)), flat(dataclasses.asdict(cast("Any", config)))
    if usual.get("training.micro_batch_size") != config.training.micro_batch_size:
        usual[FIT_MICRO_BATCH] = False  # the default once the size is an override
    if _FORMER_WANDB_DEFAULTS.items() <= wanted.items():  # stored by an earlier release, not chosen by the user
        wanted |= {key: usual[key] for key in _FORMER_WANDB_DEFAULTS}
    changed = [key for key, value in wanted.items() if key not in usual or not _is_same(usual[key], value)]
    needless = displaced({key: wanted[key] for key in changed if wanted[key] is not None})
    kept = [key for key in changed if not key.startswith(_FOLDER_KEYS) and key not in needless]
    overrides = [*choices, *(override(key, wanted[key]) for key in kept)]
    composed = flat(dataclasses.asdict(cast("Any", compose_config(overrides, follows_cache=False))))
    lost = [key for key, value in wanted.items() if not key.startswith(_FOLDER_KEYS) and composed.get(key) != value]
    if lost:
        raise ConfigError(f"{', '.join(lost)}: cannot be typed as an override; take the config.yaml of the run")
    return overrides


def override(key: str, value: Any) -> str:
    """One override of a key as Hydra reads it; a shell needs it quoted."""
    return f"{key}={typed(value)}"


def _choices(config: RunConfig) -> list[str]:
    """The choice of each group that is nearest by name: the size of the model, the variant of the others."""
    shape = tuple(getattr(config.model, field) for field in SHAPE)
    wanted = {
        "model": model_names().get(shape, "llama"),
        "optim": config.optim.name,
        "lr_schedule": config.lr_schedule.name,
        "data": config.data.name,
        "loader": config.data.loader,
        "trainer": config.trainer.name,
        "topology": _topology_choice(config.topology),
    }
    return [f"{group}={choice}" for group, choice in wanted.items() if choice in group_choices()[group]]


def _topology_choice(topology: TopologyConfig) -> str:
    if not isinstance(topology, PackedConfig) or topology.name == "identity":
        return topology.name
    if topology.adaptive_consensus is not None:
        return "adaptive_consensus"
    named = f"packed{topology.num_workers}_{topology.scheme}"
    return named if named in group_choices()["topology"] else choice_for("topology", topology.name)


def _is_same(a: Any, b: Any) -> bool:
    """Whether YAML's value is the schema's: 20 is 20.0 and a list is a tuple, but true is not 1."""
    if isinstance(a, (list, tuple)) and isinstance(b, (list, tuple)):
        return list(a) == list(b)
    return a == b and isinstance(a, bool) == isinstance(b, bool)
