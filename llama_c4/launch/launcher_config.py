"""Select the launcher of a command and read its resources from the composed config."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from llama_c4.config.errors import ConfigError
from llama_c4.config.hydra_compose import compose_hydra
from llama_c4.launch.clusters import CLUSTERS
from llama_c4.launch.settings import LaunchConfig, launch_of_words, split_launch

TARGETS = {
    "hydra._internal.core_plugins.basic_launcher.BasicLauncher": "basic",
    **{f"hydra_plugins.llama_c4_launcher.{name.title()}Launcher": name for name in ("packed", *CLUSTERS)},
}


class SelectedLauncher(NamedTuple):
    """The launcher's name (None for a third-party plugin) and its job resources, if it submits jobs."""

    name: str | None
    resources: LaunchConfig | None


def select_launcher(overrides: Sequence[str], jobs: Iterable[Sequence[str]] = ()) -> SelectedLauncher:
    """Select the launcher and validate its settings."""
    launch, others = split_launch([override for override in overrides if not override.startswith("widen=")])
    name = TARGETS.get(compose_hydra(next(iter(jobs), others)).hydra.launcher._target_)
    if launch and name not in CLUSTERS:
        raise ConfigError(f"{launch[0]}: the launcher {name} has no job resources. Add hydra/launcher=submitit_slurm.")
    return SelectedLauncher(name, launch_of_words(name, launch) if name in CLUSTERS else None)
