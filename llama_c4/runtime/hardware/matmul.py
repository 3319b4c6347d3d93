"""Which matmul kernels are fast on this machine: native bfloat16, TF32, and oneDNN for float32.

torch multiplies float32 matrices with Intel MKL, which uses generic kernels on AMD CPUs. oneDNN, which torch also
includes, is faster there: with AVX-512 in general, and with AVX2 for large projections.

Every choice follows from the hardware and the shapes, never from a timing, so a resumed run uses the same kernels.
"""

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from functools import cache

import torch
from torch import Tensor

from llama_c4.runtime.hardware.cpu_info import read_cpu_flags
from llama_c4.runtime.torch_modes import restore_fp32_precision

MIN_ONEDNN_ROWS = 256
"""oneDNN generates code for each new shape, which does not pay for the few rows of text generation."""
MIN_AVX2_ROWS = 1024
"""The fewest input rows for which oneDNN is used with AVX2."""
AVX2_FEATURES = range(256, 8193)
"""Weight dimensions for which oneDNN is faster with AVX2. MKL is as fast for narrow models and for an output head."""


def _detect_native_bfloat16() -> bool:
    if not torch.backends.mkldnn.is_available():  # some ARM builds
        return False
    # oneDNN also emulates bfloat16 with plain AVX-512, but is then 4x slower than in float32.
    capabilities = torch.cpu.get_capabilities()
    return any(capabilities.get(name) for name in ("avx512_bf16", "amx_bf16", "avx_ne_convert", "bf16"))


# Evaluated once at import, so that torch.compile treats it as a constant.
_CPU_MULTIPLIES_BFLOAT16 = _detect_native_bfloat16()


def cpu_supports_bfloat16() -> bool:
    """Check whether this CPU has bfloat16 matmul instructions (AVX-512 BF16, AMX or an equivalent)."""
    return _CPU_MULTIPLIES_BFLOAT16


def has_fast_bfloat16(device: torch.device) -> bool:
    """Check whether the device has instructions that multiply bfloat16 matrices faster than float32 matrices."""
    if device.type == "cuda":
        return torch.cuda.is_bf16_supported(including_emulation=False)
    # Some AVX2 CPUs only convert bfloat16 values (AVX-NE-CONVERT), and multiply them in float32.
    return cpu_supports_bfloat16() and torch.backends.cpu.get_cpu_capability() != "AVX2"


def allows_tf32(device: torch.device) -> bool:
    """Check whether torch lets float32 matmuls on this device use TF32, which GPUs have since Ampere."""
    # The older interface and TORCH_ALLOW_TF32_CUBLAS_OVERRIDE also set this flag. Reading `allow_tf32` instead would
    # raise an error if only this flag was set.
    if device.type != "cuda" or torch.backends.cuda.matmul.fp32_precision != "tf32":
        return False
    return torch.cuda.get_device_capability(device) >= (8, 0)


@cache
def _has_generic_mkl() -> bool:
    """Check for MKL's generic kernels on an AMD CPU."""
    has_libraries = torch.backends.mkl.is_available() and torch.backends.mkldnn.is_available()
    return has_libraries and "AuthenticAMD" in read_cpu_flags()


def prefers_onednn() -> bool:
    """Check whether all float32 matmuls of training should run in oneDNN."""
    return cpu_supports_bfloat16() and _has_generic_mkl() and _flag_keeps_float32()


@cache
def _flag_keeps_float32() -> bool:
    """Check that torch's flag for selecting oneDNN, which also permits bfloat16 arithmetic, loses no precision.

    oneDNN makes use of the permission with AMX, and on Arm CPUs with bfloat16 instructions.
    """
    if "amx_bf16" in read_cpu_flags():
        return False
    # Both the product and its partial sums are exact in float32, whereas bfloat16 rounds each factor to 1.
    size = 64
    factor = 1 + 2**-10
    with _permit_onednn(), torch.autocast("cpu", enabled=False):
        ones = torch.ones(size, size, dtype=torch.float32, device="cpu")
        scaled = factor * ones
        expected = size * factor
        return bool((scaled @ ones == expected).all() and (ones @ scaled == expected).all())


def uses_onednn(x: Tensor, weight: Tensor) -> bool:
    """Check whether x Wᵀ, for x [..., n] and a weight [m, n] or [N, m, n], is faster in oneDNN."""
    return _is_large(x, MIN_ONEDNN_ROWS) and (prefers_onednn() or uses_onednn_operator(x, weight))


def uses_onednn_operator(x: Tensor, weight: Tensor) -> bool:
    """Check whether x Wᵀ should call oneDNN's linear operator, because torch's flag has no effect with AVX2."""
    return (
        _is_large(x, MIN_AVX2_ROWS)
        and weight.dim() == 2
        and all(size in AVX2_FEATURES for size in weight.shape)
        and (weight.is_contiguous() or weight.mT.is_contiguous())  # other layouts are 100 times slower
        and _has_generic_mkl()
        and not prefers_onednn()
        and bool(torch.backends.mkldnn.enabled)
        and hasattr(torch.ops.mkldnn, "_linear_pointwise")
    )


def _is_large(x: Tensor, min_rows: int) -> bool:
    """Check for at least `min_rows` rows of float32 activations in eager mode on a CPU."""
    return (
        not torch.compiler.is_compiling()
        and type(x) is Tensor  # not a fake tensor
        and x.is_cpu
        and x.dtype == torch.float32
        and x.shape[:-1].numel() >= min_rows
    )


@contextmanager
def select_matmul_library(x: Tensor) -> Iterator[None]:
    """Send the enclosed matmuls of the activations x [..., features] to oneDNN if `prefers_onednn`.

    Enclose only matmuls: the flag makes torch's attention kernel up to 4.6 times slower.
    """
    is_faster = _is_large(x, MIN_ONEDNN_ROWS) and prefers_onednn()
    with _permit_onednn() if is_faster else nullcontext():
        yield


@contextmanager
def _permit_onednn() -> Iterator[None]:
    flags = torch.backends.mkldnn.matmul  # type: ignore[attr-defined]
    previous = flags.fp32_precision
    if previous == "bf16":  # set by the user, an enclosing block or another thread
        yield
        return
    flags.fp32_precision = "bf16"
    try:
        yield
    finally:
        restore_fp32_precision(flags, previous)
