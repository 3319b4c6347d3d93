"""torch.compile for one shape; every other shape runs eagerly.

A compiled graph is good for one shape. Compiling each shortened batch as well costs tens of seconds a shape, and a
graph for many shapes is slower in the one that matters. So the full shape alone is compiled, and the number of
recompilations after warm-up is zero.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache

import torch
from torch import Tensor

from llama_c4.config.errors import ConfigError
from llama_c4.runtime.compile_cache import VARIABLE, forget_compiled, keep_compiled
from llama_c4.runtime.stop_signals import Stopped

LossFunction = Callable[[Tensor, Tensor], Tensor]

REQUIREMENTS = "gcc, the Python headers (Python.h, package python3-dev), and g++ for a CPU or Triton for a GPU"


class CompilationError(ConfigError):
    """This machine cannot compile, or the compiler was killed."""


def is_of_compiler(error: BaseException) -> bool:
    """Whether an error comes from torch.compile: told by `compile_for_shape`, or bare, out of a backward pass."""
    return isinstance(error, CompilationError | torch._dynamo.exc.TorchDynamoException)


@contextmanager
def stopped_compilers(stop_requested: Callable[[], bool]) -> Iterator[None]:
    """A signal to the whole process group, Ctrl-C on a terminal above all, ends a compiler at work as well: then it is
    the request to stop that counts.

    Args:
        stop_requested: Asked after an error of the compiler alone; where ranks agree on it, the others ask too.
    Raises:
        Stopped: Nothing was computed since the last micro-step.
    """
    try:
        yield
    except Exception as error:
        if is_of_compiler(error) and stop_requested():
            raise Stopped from error
        raise


def compile_static(function: Callable[..., Tensor], *, mode: str = "default") -> Callable[..., Tensor]:
    """Compile a function as one graph with static shapes, however many shapes this process has compiled before.

    Dynamo allows 8 graphs per code object, and all models of a sweep share their code. The limits are lifted only
    during calls of this function. `torch.compiler.reset()` would also discard the caller's compiled functions and the
    graphs that later runs can reuse.
    """
    if torch.__version__.startswith("2.10."):
        # This fusion can give wrong gradients in 2.10: https://github.com/pytorch/pytorch/issues/190796
        options = {**torch._inductor.list_mode_options(mode), "triton.mix_order_reduction": False}
        compiled = torch.compile(function, options=options, dynamic=False, fullgraph=True)
    else:
        compiled = torch.compile(function, mode=mode, dynamic=False, fullgraph=True)

    def call(*operands: Tensor) -> Tensor:
        with torch._dynamo.config.patch(recompile_limit=sys.maxsize, accumulated_recompile_limit=sys.maxsize):
            return compiled(*operands)

    return call


@cache
def can_compile(device: torch.device) -> bool:
    """Compile a small kernel to resolve `runtime.compile=auto`, and print a warning if that fails."""
    try:
        compile_static(lambda x: x + 1)(torch.zeros(8, device=device))
    except RuntimeError as error:
        forget_compiled()
        print(
            f"warning: runtime.compile=auto: using eager mode, which is slower, because torch.compile failed "
            f"({_describe_failure(error)}). It needs {REQUIREMENTS}.",
            file=sys.stderr,
        )
        return False
    return True


def compile_for_shape(
    function: Callable[..., Tensor],
    *,
    shape: tuple[int, ...],
    mode: str | None,
    otherwise: Callable[..., Tensor] | None = None,
) -> Callable[..., Tensor]:
    """Compile a function of tokens, and of what belongs to them, for one shape of tokens.

    The function is compiled, not the module it belongs to, so names in the state never gain a prefix.

    Args:
        function: (tokens [..., B, T], ...) → tensor.
        shape: The shape of tokens that gets the compiled function.
        mode: A mode of torch.compile; None compiles nothing.
        otherwise: What is taken for other shapes; the function itself, if nothing is given.
    Returns:
        A function that chooses by the shape of its tokens.
    Raises:
        CompilationError: at the first call, where this machine cannot compile.
    """
    if mode is None:
        return function
    compiled = compile_static(function, mode=mode)
    eager = otherwise or function
    full = torch.Size(shape)
    calls = 0

    def dispatch(tokens: Tensor, *others: Tensor) -> Tensor:
        nonlocal calls
        if tokens.shape != full:
            return eager(tokens, *others)
        if calls == 2:
            return compiled(tokens, *others)
        if calls == 1:  # the backward pass has worked too
            keep_compiled()
        result = _first_call(compiled, tokens, *others)
        calls += 1
        return result

    return dispatch


def _first_call(compiled: Callable[..., Tensor], *operands: Tensor) -> Tensor:
    """The call that compiles: a missing compiler is the user's to put right."""
    try:
        return compiled(*operands)
    except torch._dynamo.exc.TorchDynamoException as error:
        inner = getattr(error, "inner_exception", None)
        if isinstance(inner, torch.OutOfMemoryError):  # no fault of the compiler, which tries kernels on the device
            raise inner from None
        user_cache = forget_compiled()
        cache_hint = f" If a killed compiler left a corrupt file, remove {VARIABLE}={user_cache}" if user_cache else ""
        raise CompilationError(
            f"runtime.compile: torch.compile failed ({_describe_failure(error)}). It needs {REQUIREMENTS}. "
            f"To use eager mode, set runtime.compile=false.{cache_hint}"
        ) from error


def _describe_failure(error: BaseException) -> str:
    cause = getattr(error, "inner_exception", None) or error
    return f"{type(cause).__name__}: {str(cause).strip()}".splitlines()[0]
