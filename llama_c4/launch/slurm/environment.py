"""Which variables SLURM's commands get.

What a user has set for sbatch holds for our jobs too, where nothing else is typed. Filters are for eyes and left out: a
job that squeue does not show counts as gone, and is submitted again.
"""

from __future__ import annotations

from collections.abc import Mapping

from llama_c4.launch.allocation import passing_caches
from llama_c4.launch.settings.schema import LaunchConfig
from llama_c4.launch.slurm.sbatch import build_options
from llama_c4.runtime.torchrun_env import VARIABLES

CONTROLLER = ("SLURM_CONF", "SLURM_CONF_SERVER")
"""Say where the controller is."""
FILTERS = ("SQUEUE_", "SACCT_", "SCONTROL_", "SCANCEL_", "SLURM_CLUSTERS", "SLURM_TIME_FORMAT")
"""Beginnings of variables that change which jobs a command is about, or how it writes."""
WIDER = ("_ALL", "_FEDERATION")
"""Ends of those that only show more."""
OF_A_JOB = ("SLURM_", "SLURMD_", "SRUN_", "SUBMITIT_")
"""Beginnings of variables that SLURM and submitit give to a job, or srun takes in one."""
BINDING = "SBATCH_MEM_BIND"
"""Beginning of those that a user may have set, and that SLURM gives to a job."""
PROMISED = {
    f"SBATCH_{name}"
    for name in (
        *("ARRAY_INX", "CLUSTERS", "ERROR", "JOB_NAME", "NO_REQUEUE", "OPEN_MODE", "OUTPUT", "REQUEUE", "SIGNAL"),
        "EXPORT",  # srun would take nothing over from `launch.environment` and `launch.setup`
        "WAIT",  # for the end of a job that is held until sbatch returns
    )
}
"""What every submission decides itself. sbatch puts variables above the options of a batch script."""
GPU_VARIABLES = ("GPUS", "GPUS_PER_NODE", "GPUS_PER_SOCKET", "GPUS_PER_TASK")
REPLACED = {
    "cpus-per-task": ("CPUS_PER_GPU",),
    **dict.fromkeys(("mem", "mem-per-cpu", "mem-per-gpu"), ("MEM_PER_NODE", "MEM_PER_CPU", "MEM_PER_GPU")),
    "time": ("TIMELIMIT",),
}
"""sbatch option → the variables, without `SBATCH_`, that it replaces. Other options replace their namesake."""


def cluster_of(environ: Mapping[str, str]) -> str | None:
    """The cluster that jobs are submitted to, where a site has several; None is the one of this machine.

    Jobs of a sweep or campaign wait for one another, which they can on one cluster only: of several it is the first.
    """
    named = environ.get("SLURM_CLUSTERS") or environ.get("SBATCH_CLUSTERS") or "all"
    first = named.split(",")[0].strip()
    return None if first == "all" else first


def for_clients(environ: Mapping[str, str]) -> dict[str, str]:
    """The environment of commands that look at jobs or change them; they are told the cluster in words."""
    return {name: value for name, value in environ.items() if not name.startswith(FILTERS) or name.endswith(WIDER)}


def for_sbatch(environ: Mapping[str, str], resources: LaunchConfig, cluster: str | None) -> dict[str, str]:
    """The environment of sbatch, which its jobs inherit. A job that submits jobs gives them nothing of its own.

    Args:
        cluster: Where to, as `cluster_of` tells it.
    """
    foreign = (*OF_A_JOB, BINDING) if "SLURM_JOB_ID" in environ else OF_A_JOB
    names = [name for option in build_options(resources) for name in REPLACED.get(option, (option,))]
    if resources.num_gpus is not None:
        names += [*GPU_VARIABLES, *(["GRES"] if "gpu" in environ.get("SBATCH_GRES", "") else [])]
    replaced = {f"SBATCH_{name.upper().replace('-', '_')}" for name in names}
    left_out = {*VARIABLES, *passing_caches(environ), *PROMISED, *replaced}
    found = {
        name: value
        for name, value in environ.items()
        if name in CONTROLLER or not (name.startswith(foreign) or name in left_out)
    }
    # With SLURM_CLUSTERS in its place, srun would need the accounting daemon at every start of a job.
    return found if cluster is None else {**found, "SBATCH_CLUSTERS": cluster}
