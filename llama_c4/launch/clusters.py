"""Registry of the launchers that have a job queue. Each is imported on demand to keep startup fast."""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING

from llama_c4.config.errors import ConfigError

if TYPE_CHECKING:
    from llama_c4.launch.stages import Cluster

CLUSTERS = {
    "slurm": "llama_c4.launch.slurm.cluster:SlurmCluster",
    "local": "llama_c4.launch.local:LocalCluster",
    "debug": "llama_c4.launch.debug:DebugCluster",
}
"""Launcher name → `module:class`."""


def load_cluster(name: str) -> Cluster:
    """Import and instantiate the launcher called `name`.

    Raises:
        ConfigError: The name is unknown.
    """
    if name not in CLUSTERS:
        raise ConfigError(f"{name}: unknown launcher. Choose one of {', '.join(CLUSTERS)}.")
    module, cls = CLUSTERS[name].split(":")
    cluster: Cluster = getattr(importlib.import_module(module), cls)()
    return cluster
