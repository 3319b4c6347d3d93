"""Complete overrides in the shell, including launchers and sweepers. Only those two import Hydra, which is slow."""

from collections.abc import Sequence
from contextlib import suppress

lazy from hydra.core.global_hydra import GlobalHydra
lazy from omegaconf import OmegaConf

from llama_c4.config.dotted_keys import flatten_keys
from llama_c4.config.errors import ConfigError
from llama_c4.config.overrides.hints import complete_override
lazy from llama_c4.config.composition.hydra_compose import compose_command
lazy from llama_c4.config.composition.hydra_files import initialize_hydra
lazy from llama_c4.config.overrides.parser import read_overrides

_PLUGIN_PREFIXES = ("hydra/launcher=", "hydra/sweeper=", "hydra.launcher.", "hydra.sweeper.")


def complete_argument(prefix: str, previous_args: Sequence[str]) -> list[str]:
    """List the completions of a partial override. `previous_args` may select config directories and plugins."""
    partial = prefix.lstrip("+")
    plus_signs = prefix.removesuffix(partial)
    candidates = list(_PLUGIN_PREFIXES)
    if partial.startswith(_PLUGIN_PREFIXES):
        candidates = []
        with suppress(ConfigError):  # the command itself reports it
            candidates = _list_plugin_overrides(partial, previous_args)
    matches = [plus_signs + candidate for candidate in candidates if candidate.startswith(partial)]
    return complete_override(prefix, previous_args) + matches


def _list_plugin_overrides(partial: str, previous_args: Sequence[str]) -> list[str]:
    """List the choices after `hydra/launcher=`, or the selected launcher's keys after `hydra.launcher.`."""
    overrides = [arg for arg in previous_args if "=" in arg]
    if partial.startswith("hydra."):
        node = OmegaConf.to_container(compose_command(overrides).config.hydra)
        return [f"{key}=" for key in flatten_keys({"hydra": node}) if not key.endswith("._target_")]

    group = partial.partition("=")[0]
    with initialize_hydra(read_overrides(overrides).folders):
        choices = GlobalHydra.instance().config_loader().get_group_options(group)
    return [f"{group}={choice}" for choice in choices if not choice.startswith(("_", "."))]
