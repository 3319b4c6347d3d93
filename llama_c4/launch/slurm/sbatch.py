"""Translate job resources to sbatch options, and reject custom options that would break job tracking."""

from __future__ import annotations

import re
from typing import Any

from llama_c4.launch.settings.schema import LaunchConfig

SBATCH_OPTIONS = {
    **{name: name for name in ("account", "partition", "qos", "constraint", "exclude", "comment", "gres")},
    "gpus-per-node": "gpus",
    "gpus-per-task": "gpus_per_task",
    "cpus-per-task": "cpus",
    "cpus-per-gpu": "cpus_per_gpu",
    "mem": "mem",
    "mem-per-cpu": "mem_per_cpu",
    "mem-per-gpu": "mem_per_gpu",
    "time": "time",
    "nodes": "nodes",
    "ntasks-per-node": "tasks_per_node",
}
"""sbatch option → field of `LaunchConfig`."""
OPTION_FIELDS = {**SBATCH_OPTIONS, "job-name": "name"}
"""Options in `additional_parameters` that set a field, so that validation and time estimates use their values."""
RESERVED_OPTIONS = {
    "array": "the launcher creates the job arrays (to throttle them, use hydra.launcher.array_parallelism)",
    "signal": "jobs save a checkpoint on USR2 (to change its lead time, use hydra.launcher.signal_delay_s)",
    "no-requeue": "jobs requeue themselves (to prevent that, use hydra.launcher.restarts=0)",
    "clusters": "the launcher must query the same cluster later (use the environment variable SBATCH_CLUSTERS)",
    "chdir": "relative paths in the config refer to the current directory",
    "kill-on-invalid-dep": "jobs whose dependency failed must leave the queue",
    "ntasks-per-gpu": "a training job has one task per GPU",
    **dict.fromkeys(
        ("hold", "wait", "wrap", "test-only", "parsable", "quiet", "help", "usage", "version"),
        "the launcher submits its script on hold, reads the job id from sbatch and then releases the job",
    ),
}
"""sbatch option → the reason why users cannot set it."""
FLAGS = (
    *("contiguous", "exclusive", "get-user-env", "ignore-pbs", "no-kill", "overcommit", "oversubscribe", "reboot"),
    *("requeue", "spread-job", "use-min-nodes", "verbose", "no-requeue", "hold", "wait"),
)
"""sbatch options for which YAML's `yes` and `no` mean true and false. Other options get these words as their value."""


def build_options(resources: LaunchConfig) -> dict[str, Any]:
    """Return the sbatch options that request the resources; True stands for a flag without a value."""
    options = {option: value for option, field in SBATCH_OPTIONS.items() if (value := getattr(resources, field))}
    custom = (resources.additional_parameters or {}).items()
    return options | {option: True if value == "" else value for option, value in custom if value is not False}


def build_arguments(resources: LaunchConfig) -> list[str]:
    """Return `build_options` as command-line arguments."""
    return [f"--{name}" if value is True else f"--{name}={value}" for name, value in build_options(resources).items()]


def explain_rejection(option: str, value: Any) -> str | None:
    """Return the reason why an entry of `additional_parameters` is not allowed, or None if it is."""
    if not re.fullmatch(r"[a-z][a-z0-9-]+", option):
        return "expected the long name of an sbatch option, such as mail-type"
    if not isinstance(value, (str, int)) or not str(value).isprintable():
        return "expected one line of text, a number, or true for a flag"
    if value is False:
        return RESERVED_OPTIONS["no-requeue"] if option == "requeue" else None
    if option == "dependency" and re.search(r"\?|singleton", str(value)):
        return (
            "singleton and OR-dependencies (?) are not supported, because job names are unique and the launcher adds "
            "dependencies between stages"
        )
    if option == "ntasks":
        return None if re.fullmatch(r"[1-9][0-9]{0,8}", str(value)) else "expected a number of tasks >= 1"
    if option == "gpus" or (option, value) == ("kill-on-invalid-dep", "yes"):
        return None
    # sbatch accepts abbreviations.
    full_name = next(
        (name for name in (*RESERVED_OPTIONS, *OPTION_FIELDS, "dependency") if name.startswith(option)), option
    )
    return RESERVED_OPTIONS.get(full_name) or (
        None if full_name == option else f"expected the full option name, such as {full_name}"
    )
