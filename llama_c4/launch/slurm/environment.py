"""Select the environment variables that SLURM commands receive.

The user's `SBATCH_*` defaults apply unless a launcher setting overrides them. Display filters such as `SQUEUE_*` are
removed, because a job that squeue does not list counts as gone and would be submitted again.
"""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Mapping
from typing import Any

from llama_c4.launch.allocation import find_temporary_cache_variables
from llama_c4.launch.settings.schema import TOTAL_GPUS, LaunchConfig
from llama_c4.launch.slurm.sbatch import build_options
from llama_c4.runtime.distributed.torchrun_env import TORCHRUN_ENV_VARS

CONTROLLER_VARIABLES = ("SLURM_CONF", "SLURM_CONF_SERVER")
"""Variables that locate the SLURM controller."""
FILTER_PREFIXES = ("SQUEUE_", "SACCT_", "SCONTROL_", "SCANCEL_", "SLURM_CLUSTERS", "SLURM_TIME_FORMAT")
"""Prefixes of the variables that change a command's job selection or output format."""
WIDENING_SUFFIXES = ("_ALL", "_FEDERATION")
"""Suffixes of the filter variables that are kept, because they can only make a command list more jobs."""
JOB_PREFIXES = ("SLURM_", "SLURMD_", "SRUN_", "SUBMITIT_")
"""Prefixes of the variables that SLURM and submitit set inside a job, or that srun reads there."""
MEMORY_BINDING_PREFIX = "SBATCH_MEM_BIND"
"""Prefix of the variables that SLURM sets inside a job. Outside a job they come from the user and are kept."""
RESERVED_VARIABLES = {
    f"SBATCH_{name}"
    for name in (
        *("ARRAY_INX", "CLUSTERS", "ERROR", "JOB_NAME", "NO_REQUEUE", "OPEN_MODE", "OUTPUT", "REQUEUE", "SIGNAL"),
        "EXPORT",  # srun would not inherit the variables from `launch.environment` and `launch.setup`
        "WAIT",  # would deadlock: the job is held until sbatch returns
    )
}
"""Variables for the options that the launcher sets itself. In sbatch they would override the batch script."""
GPU_VARIABLES = ("GPUS", "GPUS_PER_NODE", "GPUS_PER_SOCKET", "GPUS_PER_TASK")
REPLACED_VARIABLES = {
    "cpus-per-task": ("CPUS_PER_GPU",),
    **dict.fromkeys(("mem", "mem-per-cpu", "mem-per-gpu"), ("MEM_PER_NODE", "MEM_PER_CPU", "MEM_PER_GPU")),
    "time": ("TIMELIMIT",),
}
"""sbatch option → the `SBATCH_*` variables that it overrides. An unlisted option overrides the variable of its name."""


def read_target_cluster(environ: Mapping[str, str]) -> str | None:
    """Return the target cluster on a multi-cluster site, or None for this machine's cluster.

    If the variables list several clusters, the first is used, because job dependencies work only within one cluster.
    """
    clusters = environ.get("SLURM_CLUSTERS") or environ.get("SBATCH_CLUSTERS") or "all"
    first = clusters.split(",")[0].strip()
    return None if first == "all" else first


def adopt_gpu_variables(resources: LaunchConfig, environ: Mapping[str, str]) -> LaunchConfig:
    """Turn the GPU request of the `SBATCH_*` variables into a setting, unless the settings have their own."""
    fields = {"GPUS_PER_NODE": "gpus", "GPUS_PER_TASK": "gpus_per_task", "GPUS": TOTAL_GPUS, "GRES": "gres"}
    for name, field in fields.items():
        text = environ.get(f"SBATCH_{name}", "")
        if resources.num_gpus is not None or not text or (field == "gres" and resources.gres):
            continue
        if field == "gres":
            changes: dict[str, Any] = {field: text}
        elif not re.fullmatch(r"([\w.+-]+:)?[1-9][0-9]{0,5}", text):
            continue
        elif field == TOTAL_GPUS:
            changes = {"additional_parameters": {**(resources.additional_parameters or {}), "gpus": text}}
        else:
            changes = {field: int(text) if text.isdigit() else text}
        sources = resources.sources | {field: f"SBATCH_{name}={text}"}
        resources = dataclasses.replace(resources, **changes, sources=sources)
    return resources


def build_client_environment(environ: Mapping[str, str]) -> dict[str, str]:
    """Build the environment of the commands that query or modify jobs. They get the cluster through `--clusters`."""
    return {
        name: value
        for name, value in environ.items()
        if not name.startswith(FILTER_PREFIXES) or name.endswith(WIDENING_SUFFIXES)
    }


def build_sbatch_environment(
    environ: Mapping[str, str], resources: LaunchConfig, cluster: str | None
) -> dict[str, str]:
    """Build the environment of sbatch, which its jobs inherit. If called inside a job, drop its SLURM variables.

    Args:
        cluster: The target cluster; None means this machine's.
    """
    excluded_prefixes = (*JOB_PREFIXES, MEMORY_BINDING_PREFIX) if "SLURM_JOB_ID" in environ else JOB_PREFIXES
    names = [name for option in build_options(resources) for name in REPLACED_VARIABLES.get(option, (option,))]
    if resources.num_gpus is not None:
        names += [*GPU_VARIABLES, *(["GRES"] if "gpu" in environ.get("SBATCH_GRES", "") else [])]
    replaced = {f"SBATCH_{name.upper().replace('-', '_')}" for name in names}
    excluded = {*TORCHRUN_ENV_VARS, *find_temporary_cache_variables(environ), *RESERVED_VARIABLES, *replaced}
    inherited = {
        name: value
        for name, value in environ.items()
        if name in CONTROLLER_VARIABLES or not (name.startswith(excluded_prefixes) or name in excluded)
    }
    # With SLURM_CLUSTERS instead, srun would need the accounting daemon whenever a job starts.
    return inherited if cluster is None else {**inherited, "SBATCH_CLUSTERS": cluster}
