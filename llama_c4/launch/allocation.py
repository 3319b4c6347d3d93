"""What a job's process finds around it: its cores and its variables."""

from __future__ import annotations

import platform
import tempfile
from collections.abc import Mapping, MutableMapping

from llama_c4.launch.settings.schema import LaunchConfig

CACHES = ("TORCHINDUCTOR_CACHE_DIR", "TRITON_CACHE_DIR")
ANY = "any"


def allocated_cores(environ: Mapping[str, str]) -> int | None:
    """Cores that the scheduler gave to this process; None where it does not say."""
    for name in ("SLURM_CPUS_PER_TASK", "SLURM_CPUS_ON_NODE"):
        if environ.get(name, "").isdigit():
            return int(environ[name])
    return None


def keep_to_cores(cores: int | None, environ: MutableMapping[str, str]) -> None:
    """Let libraries use no more threads than there are cores; fewer that were asked for stay.

    To be called before torch is imported. A cluster that does not bind jobs to cores shows them all of the machine.
    """
    asked = environ.get("OMP_NUM_THREADS", "").split(",")[0].strip()
    if cores is not None and not (asked.isdigit() and 0 < int(asked) <= cores):
        environ["OMP_NUM_THREADS"] = str(cores)


def passing_caches(environ: Mapping[str, str]) -> tuple[str, ...]:
    """Variables of caches that no job may inherit: they are of this process alone, whether torch or a job set them."""
    return tuple(name for name in CACHES if environ.get(name, "").startswith(tempfile.gettempdir()))


def variables(resources: LaunchConfig, architecture: str | None = None) -> dict[str, str]:
    """The environment that jobs have on an architecture, by default this machine's."""
    tree = resources.environment or {}
    here = platform.machine() if architecture is None else architecture
    return {name: str(value) for key in (ANY, here) for name, value in tree.get(key, {}).items()}
