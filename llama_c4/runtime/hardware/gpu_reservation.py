"""Detect a job that has reserved a GPU but cannot use it. Imports torch only when a job has reserved one."""

import os

from llama_c4.runtime.hardware.nvidia_driver import describe_missing_gpu

LOCAL_GPUS_VARIABLE = "LLAMA_C4_JOB_GPUS"
"""The number of GPUs that a job of the local launcher has requested."""
_SLURM_GPU_LISTS = ("SLURM_STEP_GPUS", "SLURM_JOB_GPUS")
"""The indices of the GPUs that SLURM has given a step and a batch script on this node."""


def read_assigned_gpus() -> str:
    """Return the GPUs that the local launcher has given this job, such as `2,3`; empty in any other process."""
    if LOCAL_GPUS_VARIABLE not in os.environ:
        return ""
    return os.environ.get("CUDA_VISIBLE_DEVICES", "")


def describe_unusable_reservation() -> str | None:
    """Explain why this job cannot use the GPU that it has reserved, and how to fix that.

    Returns:
        None if the job has reserved no GPU, or if CUDA works.
    """
    reservation = _find_reservation()
    if reservation is None:
        return None
    cause = describe_missing_gpu()
    if cause is None:
        return None
    return (
        f"runtime.device=auto: this job has reserved a GPU ({reservation}), but {cause}. To use the CPU instead, set "
        "runtime=cpu or runtime.device=cpu."
    )


def _find_reservation() -> str | None:
    """Return the assignment of the variable that shows a reserved GPU, or None."""
    for name in (LOCAL_GPUS_VARIABLE, "SLURM_GPUS_ON_NODE"):
        if os.environ.get(name, "") not in ("", "0"):
            return f"{name}={os.environ[name]}"
    for name in _SLURM_GPU_LISTS:
        if os.environ.get(name):
            return f"{name}={os.environ[name]}"
    return None
