"""Avoid a cuDNN whose attention fails. torch prefers it on Hopper and newer GPUs, and then tries no other kernel."""

import re
import socket

import torch
import torch.nn.functional as F

from llama_c4.log import get_logger, log_once
from llama_c4.runtime.process_state import undo_after_call

logger = get_logger(__name__)

_OUT_OF_MEMORY = re.compile(r"out of memory|ALLOC(ATION)?_FAILED")


def disable_broken_cudnn_attention(device: torch.device) -> None:
    """Warn and disable cuDNN's attention in this process, if a small pass fails with it and succeeds without it.

    Errors with another cause are left to the caller's next use of the GPU. Each rank decides for itself.
    """
    if not torch.backends.cuda.cudnn_sdp_enabled():
        return
    error = _try_attention(device)
    if error is None or _OUT_OF_MEMORY.search(error):
        return
    torch.backends.cuda.enable_cudnn_sdp(False)
    if _try_attention(device) is not None:  # for example a sticky CUDA error, which fails every kernel
        torch.backends.cuda.enable_cudnn_sdp(True)
        return
    undo_after_call(torch.backends.cuda.enable_cudnn_sdp, True)

    # The keys of torch's compile caches omit the flag, so a cached graph could still call cuDNN.
    cache_tag = torch.compiler.config.cache_key_tag
    undo_after_call(setattr, torch.compiler.config, "cache_key_tag", cache_tag)
    torch.compiler.config.cache_key_tag = f"{cache_tag}without-cudnn-attention"

    cause = error.strip().partition("\n")[0]
    log_once(
        logger.warning,
        f"cuDNN's attention fails on {socket.gethostname()} ({cause}), so torch's other kernels are used, which may be "
        "slower. Check that LD_LIBRARY_PATH has no other cuDNN, or install another build of torch.",
    )


def _try_attention(device: torch.device) -> str | None:
    """Run a forward and a backward pass that draw no random numbers. Return the error message, or None."""
    try:
        with torch.inference_mode(False), torch.enable_grad():
            x = torch.zeros(1, 1, 128, 64, device=device, dtype=torch.bfloat16, requires_grad=True)  # [B, H, T, K]
            output = F.scaled_dot_product_attention(x, x, x, is_causal=True)
            output.backward(x.detach())
    except RuntimeError as error:
        return str(error)
    return None
