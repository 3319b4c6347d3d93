"""Compute the values of CUDA operators on the CPU, for the main thread and its backward passes.

Every operator on CUDA tensors runs twice. First, torch's CUDA code makes a dry run: it checks devices, dtypes and
strides, allocates the outputs with their real layout, and counts launches and synchronizations. Then the CPU kernel
computes the values, on tensors that alias the same memory. During CUDA graph capture the second step is recorded with
raw addresses, and a replay runs the record, so stale addresses and frozen scalars give wrong numbers as on a GPU.
"""

from collections.abc import Callable
from contextlib import ExitStack
from functools import cache
from typing import Any, Literal

import torch
from torch import Tensor
from torch._ops import OpOverload
from torch.utils._python_dispatch import TorchDispatchMode, _disable_current_modes

from tests.emulated_gpu.controls import get_variable, load_library
from tests.emulated_gpu.kernels import HOST_KERNELS

aten, CPU = torch.ops.aten, torch.device("cpu")
METADATA_ONLY = {
    *("empty", "empty_like", "empty_strided", "empty_permuted", "new_empty", "new_empty_strided", "set_", "resize_"),
    *("record_stream", "is_pinned", "_pin_memory", "_unsafe_view", "unsafe_split", "lift_fresh", "is_same_size"),
    *("_fused_sdp_choice", "_has_compatible_shallow_copy_type", "is_set_to", "resize_as_"),
}
READS_VALUES = {"nonzero", "masked_select", "equal", "_unique2", "unique_consecutive", "bincount", "allclose"}
"""The CUDA code of these, of solvers and of boolean indices branches on results, which a dry run does not have."""
INDEXING = (aten.index.Tensor, aten.index_put_.default, aten.index_put.default)

_captured_kernels: list[Callable[[], Any]] = []
_installation = ExitStack()


def start_computing() -> None:
    """Make CUDA operators and graph replays compute values. Does not initialize CUDA, so the process can still fork."""
    get_variable("computes_values").value = 1
    torch.backends.cudnn.enabled = False  # its stubs return arbitrary workspace sizes
    _installation.enter_context(Emulation())
    _record_graphs()


def stop_computing() -> None:
    """Only count launches, synchronizations and memory, which is fast at any model size. Values are arbitrary."""
    get_variable("computes_values").value = 0
    _installation.close()


def alias(value: Any) -> Any:
    """Convert an argument of a CUDA operator for the CPU kernel. A tensor keeps its memory, but does not own it."""
    if isinstance(value, torch.device) and value.type == "cuda":
        return CPU
    if isinstance(value, torch.Generator) and value.device.type == "cuda":
        return None
    if not isinstance(value, Tensor) or not value.is_cuda:
        return value
    source = value.untyped_storage()
    storage = torch._C._construct_storage_from_data_pointer(source.data_ptr(), CPU, source.nbytes())
    host = torch.empty(0, dtype=value.dtype, device=CPU)
    host.set_(storage, value.storage_offset(), value.shape, value.stride())
    torch._C._set_conj(host, value.is_conj())
    torch._C._set_neg(host, value.is_neg())
    return host


def launch(kernel: Callable[[], Any]) -> Any:
    """Run a kernel and return its result, or add it to the graph that is being captured."""
    return _captured_kernels.append(kernel) if torch.cuda.is_current_stream_capturing() else kernel()


def _flatten(values: Any) -> list[Any]:
    """List the arguments or results of an operator. This and `_map` are much faster than pytrees."""
    return [leaf for value in values for leaf in _flatten(value)] if isinstance(values, (list, tuple)) else [values]


def _map(function: Callable[[Any], Any], values: Any) -> Any:
    if isinstance(values, dict):
        return {name: _map(function, value) for name, value in values.items()}
    if isinstance(values, (list, tuple)):
        return tuple(_map(function, value) for value in values)
    return function(values)


class Emulation(TorchDispatchMode):
    """The dispatch mode that computes values."""

    supports_higher_order_operators = True

    @classmethod
    def ignore_compile_internals(cls) -> bool:
        return True

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        kwargs = kwargs or {}
        is_traced = types or torch._C._get_dispatch_mode(torch._C._TorchDispatchModeKey.FAKE) is not None
        if is_traced or not isinstance(operator, OpOverload) or (kind := _classify(operator)) == "no values":
            return operator(*args, **kwargs)
        leaves = _flatten((*args, *kwargs.values()))
        devices = [x.device for x in leaves if isinstance(x, Tensor)]
        devices += [x for x in leaves if isinstance(x, torch.device)]
        gpus = [device for device in devices if device.type == "cuda"]
        if not gpus or any(device.type == "meta" for device in devices):
            return operator(*args, **kwargs)
        if any(isinstance(x, Tensor) and x.is_sparse for x in leaves):
            raise NotImplementedError(f"the emulated GPU has no sparse tensors, but {operator} got one")
        if operator in INDEXING and any(index is not None and index.dtype == torch.bool for index in args[1]):
            kind, devices = "reads values", [args[0].device, *gpus]  # indices may be on the CPU
        if kind == "kernel":
            return _run_twice(operator, args, kwargs, leaves)
        if len(set(devices)) > 1:
            raise RuntimeError(f"Expected all tensors to be on the same device, but {operator} got {set(devices)}")
        return _run_on_host(operator, args, kwargs, gpus[0])


@cache
def _classify(operator: OpOverload) -> Literal["no values", "reads values", "kernel"]:
    name = operator._schema.name.partition("::")[2]
    is_view = operator.is_view or torch.Tag.inplace_view in operator.tags
    if operator.namespace != "aten" or is_view or name in METADATA_ONLY:
        return "no values"
    is_solver = "linalg" in name and name != "linalg_vector_norm"
    return "reads values" if name in READS_VALUES or is_solver else "kernel"


def _run_twice(operator: OpOverload, args: Any, kwargs: Any, leaves: list[Any]) -> Any:
    load_library().emulated_set_dry_run(True)
    try:
        result = operator(*args, **kwargs)
    finally:
        load_library().emulated_set_dry_run(False)
    kernel = HOST_KERNELS.get(operator, operator)
    if torch.Tag.nondeterministic_seeded in operator.tags and operator not in HOST_KERNELS:
        generator = kwargs.get("generator") or torch.cuda.default_generators[torch.cuda.current_device()]
        kernel = _seed_from(generator, kernel)
    if torch.cuda.is_current_stream_capturing():
        args, kwargs = _map(_freeze, (args, kwargs))
    host_args, host_kwargs = _map(alias, (args, kwargs))
    host_kwargs.pop("pin_memory", None)
    inputs = {id(x) for x in leaves}
    outputs = [alias(x) if isinstance(x, Tensor) and id(x) not in inputs else None for x in _flatten(result)]

    def compute() -> Any:
        values = kernel(*host_args, **host_kwargs)
        for output, value in zip(outputs, _flatten(values), strict=False):
            if output is not None and value is not None:
                output.copy_(value)
        return values

    values = launch(compute)
    return values if operator is aten._local_scalar_dense.default else result


def _freeze(value: Any) -> Any:
    """Copy a CPU scalar, because a graph stores the arguments of its kernels by value."""
    return value.clone() if isinstance(value, Tensor) and value.is_cpu and not value.dim() else value


def _seed_from(generator: torch.Generator, kernel: Callable[..., Any]) -> Callable[..., Any]:
    """Make a random kernel a function of the CUDA generator's state, which the dry run or the replay has advanced."""
    position = len(_captured_kernels) if torch.cuda.is_current_stream_capturing() else -1

    def run(*args: Any, **kwargs: Any) -> Any:
        with torch.random.fork_rng(devices=[]):
            torch.default_generator.manual_seed(hash((generator.initial_seed(), generator.get_offset(), position)))
            return kernel(*args, **kwargs)

    return run


def _run_on_host(operator: OpOverload, args: Any, kwargs: Any, device: torch.device) -> Any:
    torch.cuda.current_stream().synchronize()
    host_args, host_kwargs = _map(alias, (args, kwargs))
    values = operator(*host_args, **host_kwargs)
    if operator is aten.index_put_.default:
        return args[0]

    def move(value: Any) -> Any:
        if not isinstance(value, Tensor):
            return value
        output = torch.empty_like(value, device=device)
        alias(output).copy_(value)
        return output

    return _map(move, values)


def _record_graphs() -> None:
    graph = torch.cuda.CUDAGraph
    begin, end, replay = graph.capture_begin, graph.capture_end, graph.replay

    def begin_recording(self: Any, *args: Any, **kwargs: Any) -> None:
        _captured_kernels.clear()
        begin(self, *args, **kwargs)

    def end_recording(self: Any) -> None:
        self.kernels = list(_captured_kernels)
        end(self)

    def replay_record(self: Any) -> None:
        replay(self)
        with _disable_current_modes(), torch.no_grad(), torch.autocast("cpu", enabled=False):
            for kernel in self.kernels:
                kernel()

    graph.capture_begin, graph.capture_end, graph.replay = begin_recording, end_recording, replay_record
