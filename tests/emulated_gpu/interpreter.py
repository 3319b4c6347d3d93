"""Run Inductor's Triton kernels in Triton's interpreter, on the emulated GPU. Needs TRITON_INTERPRET=1 at startup.

The interpreter lacks libdevice, truncates instead of rounding to bfloat16, and applies custom reductions element by
element. These patches supply the three, and let kernels work directly on the device's memory. They use private names
of the torch and Triton versions that `library/requirements.txt` pins.
"""

from collections.abc import Callable
from functools import partial

import numpy as np
import triton.language as tl
from torch._inductor.constant_folding import ConstantFolder
from torch._inductor.runtime.triton_heuristics import CachingAutotuner
from torch.utils._python_dispatch import _disable_current_modes
from triton.language.extra import libdevice
from triton.runtime import interpreter

from tests.emulated_gpu.operators import Emulation, alias, launch

LIBDEVICE: dict[str, Callable[..., np.ndarray]] = {
    **{name: getattr(np, name) for name in ("exp", "exp2", "log", "log2", "log1p", "sqrt", "tanh", "sin", "cos")},
    **{name: getattr(np, name) for name in ("floor", "isinf", "isnan")},
    "rsqrt": lambda x: 1 / np.sqrt(x),
    "pow": np.power,
    "mul_rn": np.multiply,
}

_patched_modules: set[str] = set()


def interpret_triton() -> None:
    """Make the compiled kernels of this process compute values."""
    np.seterr(all="ignore")  # masked lanes hold arbitrary values
    for name, function in LIBDEVICE.items():
        setattr(libdevice, name, partial(_apply_elementwise, function))
    interpreter.InterpreterBuilder.cast_impl = interpreter.InterpreterBuilder.create_fp_to_fp = _cast
    interpreter.ReduceOps.generic_reduce = _reduce
    interpreter.GridExecutor.__call__ = _launch
    interpreter.GridExecutor._restore_args_dev = lambda *_: None
    interpreter.InterpretedFunction.__call__ = _call_helper
    ConstantFolder.run, CachingAutotuner.run = _fold_constants, _run_with_large_blocks


def _apply_elementwise(function, *operands):
    largest = max((x for x in operands if isinstance(x, tl.tensor)), key=lambda x: x.handle.data.size)
    data = function(*(x.handle.data if isinstance(x, tl.tensor) else x for x in operands))
    dtype = tl.int1 if data.dtype == bool else largest.dtype
    handle = interpreter.TensorHandle(data.astype(interpreter._get_np_dtype(dtype)), dtype)
    return tl.tensor(handle, tl.block_type(dtype, list(data.shape)) if largest.shape else dtype)


def _cast(self, source, target, rounding=None):
    """Convert a tensor, rounding to the nearest even bfloat16. NumPy holds a bfloat16 as its 16 bits."""
    data, target = source.data, target.scalar
    if source.dtype.scalar == tl.bfloat16:
        data = (data.astype(np.uint32) << 16).view(np.float32)
    if target == tl.bfloat16:
        bits = np.ascontiguousarray(data, dtype=np.float32).view(np.uint32)
        data = np.where(np.isnan(data), 0x7FC0, (bits + 0x7FFF + (bits >> 16 & 1)) >> 16)
    return interpreter.TensorHandle(data.astype(interpreter._get_np_dtype(target)), target)


def _reduce(self, operands):
    """Combine the two halves of the axis until one element is left. Block sizes are powers of two."""
    operands, axis = self.unravel(operands, self.axis)
    arrays, dtypes = [x.handle.data for x in operands], [x.dtype for x in operands]
    while arrays[0].shape[axis] > 1:
        left, right = zip(*(np.split(array, 2, axis) for array in arrays), strict=True)
        result = self.combine_fn.fn(*map(self.to_tensor, map(np.array, left + right), dtypes * 2, strict=True))
        arrays = [x.handle.data for x in (result if isinstance(result, tuple) else (result,))]
    return list(map(self.to_tensor, (x if self.keep_dims else x.squeeze(axis) for x in arrays), dtypes, strict=True))


def _call_helper(self, *args, **kwargs):
    """Patch triton.language once per launch and module, instead of on every call of a helper."""
    if self.fn.__module__ not in _patched_modules:
        _patched_modules.add(self.fn.__module__)
        interpreter._patch_lang(self.fn)
    return self.rewrite()(*args, **kwargs)


def _launch(self, *args, _run=interpreter.GridExecutor.__call__, **kwargs) -> None:
    def run() -> None:
        _patched_modules.clear()
        _run(self, *host_args, **kwargs)

    with _disable_current_modes():
        host_args = [alias(x) for x in args]
        launch(run)


def _fold_constants(self, _run=ConstantFolder.run):
    """Compute the constants that Inductor folds, for which it runs CUDA operators with dispatch modes switched off."""
    with Emulation():
        return _run(self)


def _run_with_large_blocks(self, *args, _run=CachingAutotuner.run, **kwargs):
    """Use few programs, because the interpreter's time depends on their number."""
    blocks = self.configs[0].kwargs
    if "XBLOCK" in blocks and not {"RSPLIT_SIZE", "YBLOCK"} & blocks.keys():
        blocks["XBLOCK"] = 128 if "r0_" in self.size_hints else 4096
    return _run(self, *args, **kwargs)
