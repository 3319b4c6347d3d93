"""The cores, GPUs and environment variables of a job's process. Does not import torch."""

import os
import platform
import re
import shutil
import subprocess
import tempfile
import threading
from collections.abc import Mapping, MutableMapping, Sequence

from llama_c4.launch.job_arrays import JobArray
from llama_c4.launch.settings.schema import LaunchConfig
from llama_c4.runtime.hardware.nvidia_driver import parse_visible_devices

CACHE_VARIABLES = ("TORCHINDUCTOR_CACHE_DIR", "TRITON_CACHE_DIR")
ANY_ARCHITECTURE = "any"
CUDA, HIP, ROCR = "CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES"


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
    if cores is None:
        return
    is_within_limit = requested.isdigit() and 0 < int(requested) <= cores
    if not is_within_limit:
        environ["OMP_NUM_THREADS"] = str(cores)


def find_temporary_cache_variables(environ: Mapping[str, str]) -> tuple[str, ...]:
    """List the compiler cache variables that point to temporary folders, which jobs must not inherit."""
    return tuple(name for name in CACHE_VARIABLES if environ.get(name, "").startswith(tempfile.gettempdir()))


def build_job_environment(resources: LaunchConfig) -> dict[str, str]:
    """Return the variables that `resources.environment` sets for this machine's CPU architecture."""
    by_architecture = resources.environment or {}
    variables = {}
    for key in (ANY_ARCHITECTURE, platform.machine()):  # the machine's values take precedence
        for name, value in by_architecture.get(key, {}).items():
            variables[name] = str(value)
    return variables


def list_visible_gpus() -> list[str]:
    """List the GPUs named in the environment, or else all NVIDIA GPUs, counting each MIG instance separately."""
    has_nvidia = shutil.which("nvidia-smi") is not None
    if HIP in os.environ and not has_nvidia:
        return parse_visible_devices(os.environ[HIP])
    if CUDA in os.environ:
        return parse_visible_devices(os.environ[CUDA])
    if not has_nvidia:
        # On AMD, ROCR_VISIBLE_DEVICES is applied first, and HIP numbers the remaining devices from 0.
        rocr_devices = parse_visible_devices(os.environ.get(ROCR, ""))
        return [str(index) for index in range(len(rocr_devices))]

    listing = subprocess.run(["nvidia-smi", "--list-gpus"], capture_output=True, text=True).stdout
    gpus: list[str] = []
    # Each GPU has a line such as "GPU 0: ...", followed by one indented line per MIG instance.
    for index, instances in re.findall(r"^GPU (\d+):.*((?:\n[ \t].*)*)", listing, flags=re.MULTILINE):
        gpus += re.findall(r"UUID: (MIG-[^)]+)", instances) or [index]
    return gpus


def build_gpu_environment(gpus: Sequence[str]) -> dict[str, str]:
    """Return the environment variables that restrict a job to `gpus`, a subset of the visible GPUs."""
    names = (CUDA, HIP) if HIP in os.environ or ROCR in os.environ else (CUDA,)
    return dict.fromkeys(names, ",".join(gpus))


def check_gpu_requests(arrays: Sequence[JobArray], num_gpus: int) -> list[str]:
    """Return one message per request for more than this machine's `num_gpus`."""
    errors = []
    for array in arrays:
        for field, count in array.resources.gpu_requests.items():
            if count > num_gpus:
                setting = array.resources.describe(field)
                errors.append(f"{array.name}: {setting}: this machine has {num_gpus} GPUs. Request fewer.")
    return errors


def is_in_slurm_job() -> bool:
    """Check whether this process runs inside a SLURM allocation."""
    return "SLURM_JOB_ID" in os.environ


def stops_jobs_on_signal() -> bool:
    """Check whether SIGTERM to a waiting command also stops its local jobs, as it must inside a SLURM job."""
    return is_in_slurm_job() and threading.current_thread() is threading.main_thread()
