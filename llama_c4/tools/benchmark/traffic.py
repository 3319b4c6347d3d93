"""Roofline estimate of one update on a GPU: memory traffic and FLOPs per kernel, and the resulting minimum time.

    python -m llama_c4.tools.benchmark.traffic model=20m runtime=gpu data=markov

The command needs a CUDA device, but the result does not depend on the device's speed, because traffic is computed from
operand sizes. Each operand counts once, with the number of elements that the kernel can access, and twice if the kernel
mutates it. No cache reuse between kernels is assumed. A kernel's minimum time is the larger of its memory time and its
matmul time, at the speed for its dtype. Other instructions are not counted, so the time is too low for kernels that are
bound by them, such as the backward passes of RoPE and SwiGLU (see docs/appendix/results.md). Kernels inside a CUDA
graph are not counted. The update includes auxiliary losses, but not callbacks.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from math import prod
from typing import Any, final
from unittest import mock

import torch
from torch import Tensor
from torch._inductor import config as inductor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves
from torch.utils.flop_counter import flop_registry

from llama_c4.config.errors import ConfigError, TrainingError, UserError
from llama_c4.config.schema import RunConfig
from llama_c4.run.compose import compose_config
from llama_c4.runtime.device_and_precision import build_runtime
from llama_c4.tools.profiling.cli import build_benchmark_parser
from llama_c4.tools.profiling.timed_run import train_briefly
from llama_c4.training_plan import Update

WARMUP_UPDATES = 2
"""Updates before the counted one, so that compilation is finished and the optimizer state exists."""
GATHER_OPS = ("aten::embedding", "aten::gather", "aten::index", "aten::index_select")
"""Operators that read only as much of their first operand as they write."""
OVERWRITE_OPS = ("aten::copy_", "aten::fill_", "aten::zero_")
"""Operators that write their first operand without reading it."""


SPEEDS = {
    "memory": (4.2, "memory bandwidth in TB/s"),
    "products": (600.0, "bfloat16 matmul TFLOP/s"),
    "attention-forward": (450.0, "bfloat16 attention forward TFLOP/s"),
    "attention-backward": (350.0, "bfloat16 attention backward TFLOP/s"),
    "float32-products": (67.0, "float32 matmul and attention TFLOP/s"),
    "float64-products": (67.0, "float64 matmul and attention TFLOP/s"),
}
"""Option → (assumed value for an H200, help text).

The published dense peaks of an H200 SXM are 989 TFLOP/s in bfloat16, 67 in float32 without TF32, and 67 in float64 on
tensor cores (https://glennklockwood.com/garden/processors/h100). The bfloat16 values are assumed shares of that peak.
"""


@final
@dataclass(frozen=True)
class Speeds:
    """Assumed GPU speeds: memory bandwidth in bytes/s, and FLOP/s for matmuls (`products`) and attention.

    The speeds without a dtype in their names are for bfloat16.
    """

    memory: float
    products: float
    attention_forward: float
    attention_backward: float
    float32_products: float = 1e12 * SPEEDS["float32-products"][0]
    float64_products: float = 1e12 * SPEEDS["float64-products"][0]

    def seconds(self, name: str, bytes_moved: float, flops: float, dtype: torch.dtype | None = None) -> float:
        """Compute the minimum time of a kernel that multiplies in `dtype`."""
        flops_per_second = self.products
        if dtype == torch.float32:
            flops_per_second = self.float32_products
        elif dtype == torch.float64:
            flops_per_second = self.float64_products
        elif "attention" in name:
            flops_per_second = self.attention_backward if "backward" in name else self.attention_forward
        return max(bytes_moved / self.memory, flops / flops_per_second)


@final
@dataclass
class KernelStats:
    """Totals over all calls of one kernel in an update."""

    count: int = 0
    bytes_moved: float = 0
    """Bytes read and written."""
    flops: float = 0
    seconds: float = 0
    """Lower bound on the time."""

    def add(self, other: KernelStats) -> None:
        self.count += other.count
        self.bytes_moved += other.bytes_moved
        self.flops += other.flops
        self.seconds += other.seconds


@final
class Traffic(TorchDispatchMode):
    """Dispatch mode that counts the calls of ATen kernels and Inductor-generated kernels.

    Attributes:
        calls: Totals by kernel name.
    """

    def __init__(self, speeds: Speeds) -> None:
        super().__init__()
        self._speeds = speeds
        self.calls: defaultdict[str, KernelStats] = defaultdict(KernelStats)

    @classmethod
    def ignore_compile_internals(cls) -> bool:
        """Keep compiled code compiled under this mode."""
        return True

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        output = func(*args, **kwargs)
        name = func._schema.name
        bytes_moved = 0 if "empty" in name else _count_bytes_moved(func, args, kwargs, output)
        if bytes_moved:
            self.record(name, bytes_moved, _count_flops(func, args, kwargs, output), _find_matmul_dtype(args))
        return output

    def record(self, name: str, bytes_moved: float, flops: float, dtype: torch.dtype | None = None) -> None:
        """Record one kernel call."""
        seconds = self._speeds.seconds(name, bytes_moved, flops, dtype)
        self.calls[name].add(KernelStats(1, bytes_moved, flops, seconds))


def _count_bytes_moved(func: Any, args: Sequence[Any], kwargs: dict[str, Any], output: Any) -> int:
    """Count the bytes that an ATen operator reads and writes; 0 for a view operator."""
    schema = func._schema
    names = [argument.name for argument in schema.arguments]
    values_by_name = dict(zip(names, args, strict=False)) | kwargs
    bytes_read, bytes_written = 0, 0
    for argument in schema.arguments:
        tensors = _list_tensors(values_by_name.get(argument.name))
        size = sum(map(_count_bytes, tensors))
        is_mutated = argument.alias_info is not None and argument.alias_info.is_write
        is_overwritten = is_mutated and (argument.is_out or schema.name in OVERWRITE_OPS)
        if is_mutated:
            bytes_written += size
        if not is_overwritten:
            bytes_read += size

    input_storages = {tensor.untyped_storage().data_ptr() for tensor in _list_tensors((args, kwargs))}
    new_outputs = [
        tensor for tensor in _list_tensors(output) if tensor.untyped_storage().data_ptr() not in input_storages
    ]
    if not new_outputs and not bytes_written:
        return 0
    bytes_written += sum(map(_count_bytes, new_outputs))
    if schema.name in GATHER_OPS:
        bytes_read -= max(0, _count_bytes(args[0]) - bytes_written)
    return bytes_read + bytes_written


def _list_tensors(tree: Any) -> list[Tensor]:
    return [leaf for leaf in tree_leaves(tree) if isinstance(leaf, Tensor)]


def _find_matmul_dtype(operands: Sequence[Any]) -> torch.dtype | None:
    """Find the narrowest floating-point dtype among the operands: a bfloat16 matmul may add to a float32 tensor."""
    dtypes = [tensor.dtype for tensor in _list_tensors(operands) if tensor.is_floating_point()]
    return min(dtypes, key=lambda dtype: dtype.itemsize, default=None)


def _count_bytes(tensor: Tensor) -> int:
    """Count the bytes of a tensor's distinct elements. An expanded dimension counts once."""
    stored_sizes = [size for size, stride in zip(tensor.shape, tensor.stride(), strict=True) if stride != 0]
    return tensor.element_size() * prod(stored_sizes)


def _count_flops(func: Any, args: Sequence[Any], kwargs: dict[str, Any], output: Any) -> float:
    """Count the matmul FLOPs of an operator. For causal attention, only the unmasked half counts."""
    count_flops = flop_registry.get(func.overloadpacket)
    if count_flops is None:
        return 0
    names = [argument.name for argument in func._schema.arguments]
    values_by_name = dict(zip(names, args, strict=False)) | kwargs
    flops = float(count_flops(*args, **kwargs, out_val=output))
    return flops / 2 if values_by_name.get("is_causal") else flops


@contextmanager
def _record_generated_kernels(record: Callable[[str, float, float, torch.dtype | None], None]) -> Iterator[None]:
    """Record every launch of an Inductor-generated kernel, which must have been compiled with `benchmark_kernel`.

    Inductor's own estimate accounts for partial reads of an operand, but double-counts data that is read in two ways.
    We therefore cap it at the total size of the operands.
    """
    from torch._inductor.runtime.triton_heuristics import CachingAutotuner

    run = CachingAutotuner.run

    def run_and_record(self: Any, *args: Any, **options: Any) -> Any:
        operand_bytes = 0
        for name, operand in zip(self.fn.arg_names, args, strict=False):
            if isinstance(operand, Tensor):
                accesses = 2 if name.startswith("in_out") else 1
                operand_bytes += accesses * _count_bytes(operand)
        metadata = self.inductor_meta
        bytes_moved = min(operand_bytes, 1e9 * metadata["kernel_num_gb"])
        record(self.fn.__name__, bytes_moved, metadata.get("kernel_flop", 0), _find_matmul_dtype(args))
        return run(self, *args, **options)

    with mock.patch.object(CachingAutotuner, "run", run_and_record):
        yield


def count_update(config: RunConfig, speeds: Speeds) -> dict[str, KernelStats]:
    """Train until compilation is finished, then count the kernels of one more update."""
    traffic = Traffic(speeds)
    with ExitStack() as counting, inductor.patch(benchmark_kernel=True):

        def begin(update: Update) -> None:
            if update.number == WARMUP_UPDATES:
                counting.enter_context(_record_generated_kernels(traffic.record))
                counting.enter_context(traffic)

        train_briefly(config, build_runtime(config.runtime), WARMUP_UPDATES + 1, begin)
    return traffic.calls


def format_traffic_table(calls: Mapping[str, KernelStats], targets: int) -> str:
    """Format one line per kernel, by descending traffic, then the totals and the upper bound on throughput."""
    rows = sorted(calls.items(), key=lambda row: -row[1].bytes_moved)
    total = KernelStats()
    for stats in calls.values():
        total.add(stats)

    lines = [f"{'GB':>8} {'TFLOP':>7} {'ms':>7} {'calls':>6}  kernel"]
    for name, stats in [*rows, ("all", total)]:
        numbers = (
            f"{stats.bytes_moved / 1e9:8.2f} {stats.flops / 1e12:7.2f} {stats.seconds * 1e3:7.2f} {stats.count:6d}"
        )
        lines.append(f"{numbers}  {name}")
    return "\n".join([*lines, f"at most {targets / total.seconds:,.0f} tokens/s"])


def main(args: Sequence[str] | None = None) -> None:
    """Count the traffic and print the table. Exits with code 2 if there is no GPU or an override is invalid."""
    parser = build_benchmark_parser(__doc__)
    parser.add_argument("overrides", nargs="*", metavar="OVERRIDE", help="overrides, as for llama-c4 train")
    for option, (default, help_text) in SPEEDS.items():
        parser.add_argument(
            f"--{option}", type=float, default=default, metavar="N", help=f"{help_text}; default: {default}"
        )
    options = parser.parse_intermixed_args(args)

    speed_names = [option.replace("-", "_") for option in SPEEDS]
    speeds = Speeds(**{name: 1e12 * getattr(options, name) for name in speed_names})  # the options are in tera-units
    try:
        config = compose_config(options.overrides)
        if not torch.cuda.is_available():
            raise ConfigError(f"torch {torch.__version__} found no CUDA device")
        calls = count_update(config, speeds)
    except (UserError, TrainingError) as error:
        parser.exit(error.exit_code, f"{error}\n")
    print("Times count only bytes and matmul FLOPs. Kernels that are bound by other instructions take longer.")
    print(format_traffic_table(calls, config.training.batch_tokens))


if __name__ == "__main__":
    main()
