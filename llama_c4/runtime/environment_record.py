"""Build environment.json: the software and hardware needed to explain a run's results, without any secrets."""

import os
import platform
import socket
from functools import cache
from importlib import metadata
from typing import Any

import torch

from llama_c4 import __version__
from llama_c4.runtime.code_version import (
    MODULES_HASH_KEY,
    PACKAGE_DIR,
    hash_package,
    hash_running_source,
    read_git_state,
)
from llama_c4.runtime.device_and_precision import Runtime, count_usable_threads, read_slurm_ids
from llama_c4.runtime.hardware.cpu_info import read_cpu_model
from llama_c4.runtime.hardware.nvidia_driver import read_driver_version

LIBRARIES = (
    "torch", "numpy", "hydra-core", "pydantic", "datasets", "tokenizers", "safetensors", "wandb", "transformers",
)  # fmt: skip


def describe_environment(runtime: Runtime) -> dict[str, Any]:
    """Describe software, hardware, source and scheduler.

    Returns:
        Plain values: versions, hardware, git (None if unknown), source_sha256, threads, precision, slurm, host.
    """
    return {
        **_describe_software(),
        "hardware": describe_hardware(runtime.device),
        "device": str(runtime.device),
        "precision": runtime.precision,
        "deterministic": runtime.deterministic,
        "threads": runtime.threads,
        "allocator": runtime.allocator,
        "batch_workers": runtime.batch_workers,
        "compile_mode": runtime.compile_mode,
        "cuda_graph": runtime.cuda_graph,
        "disabled_shortcuts": sorted(runtime.disabled_shortcuts),
        "processes": runtime.ranks.size,
        "slurm": read_slurm_ids(),
        "host": socket.gethostname(),
        "pid": os.getpid(),
    }


@cache
def _describe_software() -> dict[str, Any]:
    """Describe the software. Cached, because editing the files does not change the code that is already imported."""
    return {
        "versions": _read_versions(),
        "git": read_git_state(PACKAGE_DIR.parent),
        "source_sha256": hash_running_source(),
        MODULES_HASH_KEY: hash_package(),
    }


def _read_versions() -> dict[str, str | None]:
    versions = {"python": platform.python_version(), "system": platform.platform()}
    versions["llama-c4"] = __version__  # a clone's metadata has the version at its installation
    try:
        cudnn = torch.backends.cudnn.version()
    except RuntimeError:  # an incompatible cuDNN is on the library path; recording versions must not fail the run
        cudnn = None
    cuda = {"cuda": torch.version.cuda, "cudnn": None if cudnn is None else str(cudnn)}
    return versions | {name: _read_package_version(name) for name in LIBRARIES} | cuda


def _read_package_version(distribution: str) -> str | None:
    try:
        return metadata.version(distribution)
    except metadata.PackageNotFoundError:
        return None


def describe_hardware(device: torch.device) -> dict[str, Any]:
    """Describe the CPU, its cores, the host memory and, for a CUDA device, the GPU."""
    description: dict[str, Any] = {
        "cpu": read_cpu_model(),
        "cores": os.cpu_count(),
        "usable_cores": count_usable_threads(),
        "memory_bytes": os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES"),
        "gpu": None,
    }
    if device.type == "cuda":
        gpu = torch.cuda.get_device_properties(device)
        capability = f"{gpu.major}.{gpu.minor}"
        description["gpu"] = {
            "name": gpu.name, "memory_bytes": gpu.total_memory, "capability": capability,
            "driver": read_driver_version(),
        }  # fmt: skip
    return description
