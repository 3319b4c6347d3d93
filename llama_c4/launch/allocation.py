"""The CPU allocation and environment variables of a job's process."""

from __future__ import annotations

import platform
import tempfile
from collections.abc import Mapping, MutableMapping

from llama_c4.launch.settings.schema import LaunchConfig

CACHE_VARIABLES = ("TORCHINDUCTOR_CACHE_DIR", "TRITON_CACHE_DIR")
ANY_ARCHITECTURE = "any"


def read_allocated_cores(environ: Mapping[str, str], tasks_on_node: int = 1) -> int | None:
    """Return the number of cores that SLURM allocated to this process, or None if it is unknown."""
    for name, num_sharing in (("SLURM_CPUS_PER_TASK", 1), ("SLURM_CPUS_ON_NODE", tasks_on_node)):
        if environ.get(name, "").isdigit():
            return max(1, int(environ[name]) // num_sharing)
    return None


def limit_threads(cores: int | None, environ: MutableMapping[str, str]) -> None:
    """Cap `OMP_NUM_THREADS` at `cores`, keeping a smaller value that is already set.

    Without a cap, a job on a cluster that does not bind jobs to cores would start a thread for every core of the node.
    Call this before importing torch.
    """
    requested = environ.get("OMP_NUM_THREADS", "").split(",")[0].strip()
    if cores is not None and not (requested.isdigit() and 0 < int(requested) <= cores):
        environ["OMP_NUM_THREADS"] = str(cores)


def find_temporary_cache_variables(environ: Mapping[str, str]) -> tuple[str, ...]:
    """List the compiler cache variables that point to temporary folders, which jobs must not inherit."""
    return tuple(name for name in CACHE_VARIABLES if environ.get(name, "").startswith(tempfile.gettempdir()))


def build_job_environment(resources: LaunchConfig, architecture: str | None = None) -> dict[str, str]:
    """Return the variables that `resources.environment` sets for a CPU architecture (default: this machine's)."""
    by_architecture = resources.environment or {}
    machine = platform.machine() if architecture is None else architecture
    return {
        name: str(value) for key in (ANY_ARCHITECTURE, machine) for name, value in by_architecture.get(key, {}).items()
    }
