"""Which clusters there are. Each is imported when it is asked for, so that nothing waits for what it does not use."""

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
"""Name → `module:class`."""


def cluster_named(name: str) -> Cluster:
    """A cluster.

    Raises:
        ConfigError: There is none of that name.
    """
    if name not in CLUSTERS:
        raise ConfigError(f"{name}: there is no such cluster; choose one of {', '.join(CLUSTERS)}")
    module, cls = CLUSTERS[name].split(":")
    cluster: Cluster = getattr(importlib.import_module(module), cls)()
    return cluster
