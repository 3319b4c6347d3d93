"""Find this machine's GPUs and assign them to local jobs, without importing torch."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from collections.abc import Sequence

from llama_c4.launch.stages import Stage
from llama_c4.runtime.hardware.nvidia_driver import parse_visible_devices

CUDA, HIP, ROCR = "CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES"


def list_visible_gpus() -> list[str]:
    """List the GPUs named in the environment, or else all NVIDIA GPUs, counting each MIG instance separately."""
    has_nvidia = shutil.which("nvidia-smi") is not None
    if HIP in os.environ and not has_nvidia:
        return parse_visible_devices(os.environ[HIP])
    if CUDA in os.environ:
        return parse_visible_devices(os.environ[CUDA])
    if not has_nvidia:
        # On AMD, ROCR_VISIBLE_DEVICES is applied first, and HIP numbers the remaining devices from 0.
        return [str(index) for index in range(len(parse_visible_devices(os.environ.get(ROCR, ""))))]
    listing = subprocess.run(["nvidia-smi", "--list-gpus"], capture_output=True, text=True).stdout
    gpus: list[str] = []
    for index, instances in re.findall(r"^GPU (\d+):.*((?:\n[ \t].*)*)", listing, flags=re.MULTILINE):
        gpus += re.findall(r"UUID: (MIG-[^)]+)", instances) or [index]
    return gpus


def build_gpu_environment(gpus: Sequence[str]) -> dict[str, str]:
    """Return the environment variables that restrict a job to `gpus`, a subset of the visible GPUs."""
    names = (CUDA, HIP) if HIP in os.environ or ROCR in os.environ else (CUDA,)
    return dict.fromkeys(names, ",".join(gpus))


def check_gpu_requests(stages: Sequence[Stage], num_gpus: int) -> list[str]:
    """Return one message per request for more than this machine's `num_gpus`."""
    return [
        f"{stage.name}: {stage.resources.describe(field)}: this machine has {num_gpus} GPUs. Request fewer."
        for stage in stages
        for field, count in stage.resources.gpu_requests.items()
        if count > num_gpus
    ]
