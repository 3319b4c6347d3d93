"""Take default settings from the source that `training.init_from` or `training.branch_from` names.

This module determines which settings the user has chosen. `run/hydra/source_settings.py` fills in the others.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from typing import Any

from omegaconf import DictConfig

from llama_c4.config.composition.hydra_compose import Composition, is_built_in
from llama_c4.config.composition.hydra_files import GLOBAL_GROUPS
from llama_c4.config.composition.interpolation import resolve_settings
from llama_c4.config.conf_files import SHAPE_FIELDS
from llama_c4.config.schema import RunConfig

_GENERIC_KEYS = ("lr_schedule.warmup_steps", "runtime.seed", "data.cache_dir", "data.tokenizer", "data.eos_token")
"""Prefixes of settings that built-in files must set, but that are not the reason to select one of them."""
_MODEL_SIZE_KEYS = tuple(f"model.{name}" for name in ("name", "context_length", *SHAPE_FIELDS))


@dataclass(frozen=True)
class Inherited:
    """The settings that a config has taken from its source.

    Attributes:
        keys: The settings that neither the token cache nor a preset may replace.
        sections: Group → the source's section, for groups whose variant may differ from the selected file's.
        check: Raises ConfigError if the validated config does not fit the source.
    """

    keys: Collection[str] = ()
    sections: Mapping[str, Any] = field(default_factory=dict)
    check: Callable[[RunConfig], None] = lambda config: None


def apply_source_defaults(
    config: DictConfig, list_chosen: Callable[[], Collection[str]], get_run_node: Callable[[], Mapping[str, Any]]
) -> Inherited:
    """Fill in the source's digest and settings, in place. A config that has a digest is complete and stays unchanged.

    Args:
        config: The unresolved config.
        list_chosen: Lists the keys and groups that the user has chosen, which keep their values.
        get_run_node: Returns the resolved `run` section.
    Raises:
        UserError: The source is unusable.
    """
    training = resolve_settings(config.training, ("init_from", "branch_from", "source_digest"), "training.")[0]
    names = {kind: name for kind in ("init", "branch") if (name := training.get(f"{kind}_from")) is not None}
    if len(names) != 1 or training.get("source_digest") is not None:
        return Inherited()
    ((kind, name),) = names.items()
    if not isinstance(name, str) or not name:  # validation reports it
        return Inherited()
    from llama_c4.run.hydra.source_settings import inherit_settings  # reads tensors, so it imports torch

    name = os.path.expanduser(name)  # noqa: PTH111 - Path raises for an unknown user
    return inherit_settings(config, "init" if kind == "init" else "branch", name, list_chosen(), get_run_node)


def list_chosen_settings(composition: Composition) -> set[str]:
    """List the keys and groups that a command sets: by override, or in a file that it selects.

    A built-in file that the selected file only extends does not count, and neither does a value of the preset.
    """
    request, defaults = composition.request, composition.defaults
    chosen = {*request.values, *request.choices}
    for file in defaults.files:
        if file.group in GLOBAL_GROUPS or file.group in request.choices:
            entries = [str(key) for entry in file.defaults or () if isinstance(entry, dict) for key in entry]
            chosen.update(entry.split()[-1].strip("/").partition("@")[0] for entry in entries)
    for file in defaults.files:
        if file.group in GLOBAL_GROUPS or not is_built_in(file.path):
            chosen.update(file.settings)
        elif file.group in chosen and file.path.stem == defaults.choices.get(file.group):
            chosen.update(
                key
                for key, value in file.settings.items()
                if value is not None
                and "${preset." not in str(value)
                and not key.startswith(_GENERIC_KEYS)
                and (file.group != "model" or key in _MODEL_SIZE_KEYS)
            )
    return chosen
