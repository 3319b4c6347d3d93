"""Query the NVIDIA driver: its version, its compatibility with torch, and the GPUs that this process may use."""

import errno
import os
import re
import socket
from collections.abc import Sequence
from itertools import takewhile
from pathlib import Path

lazy import torch

NVIDIA_DRIVER = Path("/proc/driver/nvidia/version")
WSL_DRIVER = Path("/usr/lib/wsl/lib/libcuda.so.1")
"""NVIDIA's Windows driver provides this library to WSL, which has no NVIDIA kernel module."""
DEV_DIR = Path("/dev")
OLD_GPU_HINT = "llama_c4 0.23.0 with torch for CUDA 12.6"
"""What runs on a V100 or with a driver from 525 to 579, for which no supported torch has a build."""
_GPU_ID_PATTERN = re.compile(r"\d+|(GPU|MIG)-.+")


def has_nvidia_driver() -> bool:
    """Check whether an NVIDIA driver is loaded, even if it does not work."""
    return NVIDIA_DRIVER.is_file() or WSL_DRIVER.is_file()


def read_driver_version() -> str | None:
    """Return the version of the NVIDIA kernel driver, or None if unknown."""
    text = NVIDIA_DRIVER.read_text(errors="replace") if NVIDIA_DRIVER.is_file() else ""
    version = re.search(r"\b\d{3,}\.[\d.]+", text)
    return version[0] if version else None


def describe_driver_error() -> str | None:
    """Initialize CUDA and explain a driver incompatibility.

    Returns:
        The problem and its fix, without final punctuation so that callers can extend it. None if CUDA works, or if it
        fails for another reason, such as a missing driver or GPU.
    """
    if torch.version.cuda is None:
        return None
    try:
        torch.cuda.init()
    except RuntimeError as error:
        reason = str(error)
    else:
        return None
    # cudaErrorSystemDriverMismatch and cudaErrorCompatNotSupportedOnDevice
    match = re.search(r"driver on your system is (too old)|Error 80[34]: (.+)", reason)
    if match is None:
        return None
    fix = f"install driver 580 or newer with its matching libraries or, with driver 525 or newer, use {OLD_GPU_HINT}"
    return (
        f"torch {torch.__version__}, built for CUDA {torch.version.cuda}, cannot use the NVIDIA driver "
        f"{read_driver_version() or ''} ({match[1] or match[2]}); {fix}"
    )


def describe_missing_gpu() -> str | None:
    """Explain why torch has no GPU, and the fix, without final punctuation. Return None if it has one."""
    if torch.cuda.is_available():
        return None
    if torch.version.cuda is None and torch.version.hip is None:
        return (
            f"torch {torch.__version__} was built without CUDA; install a CUDA build (https://pytorch.org/get-started)"
        )
    visible_devices = os.environ.get("CUDA_VISIBLE_DEVICES")
    if visible_devices is not None and not parse_visible_devices(visible_devices):
        return f"CUDA_VISIBLE_DEVICES={visible_devices!r} hides all GPUs; do not override that variable in the job"
    if driver_error := describe_driver_error():
        return driver_error
    reason = "no device found"
    try:
        torch.cuda.init()
    except RuntimeError as error:
        reason = str(error).strip().partition("\n")[0]
    return (
        f"CUDA does not start on {socket.gethostname()} ({reason}); run nvidia-smi there, give a container access to "
        "the GPU (apptainer --nv), or avoid a broken node with hydra.launcher.exclude (sbatch --exclude) and a broken "
        "GPU with CUDA_VISIBLE_DEVICES"
    )


def has_kernels_for(capability: tuple[int, int], architectures: Sequence[str]) -> bool:
    """Check whether a GPU's compute capability is covered by `torch.cuda.get_arch_list()`. An empty list gives True.

    Binaries (`sm_80`) run on later minor versions of their major version; PTX (`compute_80`) runs on all later GPUs.
    """
    targets = re.findall(r"(sm|compute)_(\d+)(\d)", " ".join(architectures))
    if not targets:
        return True
    for kind, major, minor in targets:
        is_new_enough = capability >= (int(major), int(minor))
        if is_new_enough and (kind == "compute" or int(major) == capability[0]):
            return True
    return False


def parse_visible_devices(visible_devices: str) -> list[str]:
    """Return the devices listed in a CUDA_VISIBLE_DEVICES value.

    As in CUDA, the first invalid entry ends the list, for example -1 or SLURM's NoDevFiles.
    """
    entries = [entry.strip() for entry in visible_devices.split(",")]
    return list(takewhile(_GPU_ID_PATTERN.fullmatch, entries))


def may_open_gpu() -> bool:
    """Check whether this process may open any GPU's device file, which a scheduler denies to jobs without a GPU."""
    for device in (*DEV_DIR.glob("nvidia[0-9]*"), DEV_DIR / "dxg"):  # dxg: under WSL
        try:
            os.close(os.open(device, os.O_RDWR))
        except OSError as error:
            if error.errno not in (errno.EIO, errno.ENODEV, errno.ENXIO):  # these mean a broken GPU, not a denial
                continue
        return True
    return False
