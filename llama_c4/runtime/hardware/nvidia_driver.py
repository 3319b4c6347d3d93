"""NVIDIA's driver: its version, whether torch can work with it, and which GPUs a process may have."""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from itertools import takewhile
from pathlib import Path

NVIDIA_DRIVER = Path("/proc/driver/nvidia/version")
DEVICES = Path("/dev")
_GPU = re.compile(r"\d+|(GPU|MIG)-.+")


def driver_version() -> str | None:
    """Version of NVIDIA's kernel driver; None where it does not say."""
    text = NVIDIA_DRIVER.read_text(errors="replace") if NVIDIA_DRIVER.is_file() else ""
    version = re.search(r"\b\d{3,}\.[\d.]+", text)
    return version[0] if version else None


def driver_fault() -> str | None:
    """Why torch cannot work with the driver, and what mends that; starts CUDA.

    Returns:
        Words to go on from; None where torch does not blame the driver: it works, or there is none, or no GPU.
    """
    import torch  # late: what is above needs none

    if torch.version.cuda is None:
        return None
    try:
        torch.cuda.init()
    except RuntimeError as error:
        reason = str(error)
    else:
        return None
    # cudaErrorSystemDriverMismatch and cudaErrorCompatNotSupportedOnDevice
    known = re.search(r"driver on your system is (too old)|Error 80[34]: (.+)", reason)
    if known is None:
        return None
    return (
        f"torch {torch.__version__}, built for CUDA {torch.version.cuda}, cannot use the NVIDIA driver "
        f"{driver_version() or ''} ({known[1] or known[2]}); update it, or install a torch build for an older CUDA"
    )


def has_kernels_for(capability: tuple[int, int], architectures: Sequence[str]) -> bool:
    """Check a GPU's compute capability against `torch.cuda.get_arch_list()`; an empty list excludes nothing.

    Binaries (`sm_80`) run on later minor versions of their major version; PTX (`compute_80`) runs on all later GPUs.
    """
    built = re.findall(r"(sm|compute)_(\d+)(\d)", " ".join(architectures))
    return not built or any(
        (int(major), int(minor)) <= capability and (kind == "compute" or int(major) == capability[0])
        for kind, major, minor in built
    )


def named_gpus(chosen: str) -> list[str]:
    """The devices in a value of CUDA_VISIBLE_DEVICES.

    As CUDA reads it, the first word that names none ends the list: -1, or NoDevFiles of SLURM.
    """
    return list(takewhile(_GPU.fullmatch, (word.strip() for word in chosen.split(","))))


def may_open_a_gpu() -> bool:
    """Whether the system lets this process have a GPU; a scheduler may forbid it to a job that asked for none."""
    for device in (*DEVICES.glob("nvidia[0-9]*"), DEVICES / "dxg"):  # dxg: under WSL
        try:
            os.close(os.open(device, os.O_RDWR))
        except OSError:
            continue
        return True
    return False
