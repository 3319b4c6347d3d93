"""Select the implementation of torch's NCCL backend.

From torch 2.15 on, `nccl` names a rewritten implementation, nccl2. The earlier ProcessGroupNCCL is `nccl-legacy` until
torch 2.16 removes it. Runs work with both, and prefer the earlier one, which has been in use for years.
"""

import os

import torch
import torch.distributed as dist

NCCL2_VARIABLE = "TORCH_DIST_USE_NCCL2"
LEGACY_BACKEND = "nccl-legacy"


def select_nccl_backend() -> str:
    """Return the backend name of ProcessGroupNCCL if torch has it, unless the user's environment asks for nccl2."""
    if os.environ.get(NCCL2_VARIABLE) != "1" and dist.is_backend_available(LEGACY_BACKEND):
        return LEGACY_BACKEND
    return "nccl"


def find_bound_device() -> torch.device | None:
    """Return the GPU that was passed to `init_process_group` as `device_id`, or None."""
    group = dist.group.WORLD
    device = None if group is None else group.bound_device_id
    return device if device is not None and device.type == "cuda" else None
