"""What one update of a run moves through the memory of a GPU, kernel by kernel, and the time that this takes at least.

    python -m llama_c4.benchmark.traffic model=20m runtime=gpu data=markov

Read off the operands, so it needs a CUDA device, but not its speed: an operand counts once, with as many numbers as the
kernel can touch, and twice where the kernel changes it. A cache is taken to keep nothing from one kernel to the next.
The bound lets each kernel wait for its bytes or for its arithmetic, whichever takes longer. What runs inside of a CUDA
graph is not seen.
"""

from __future__ import annotations

import argparse
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, fields
from math import prod
from typing import Any, final
from unittest import mock

import torch
from torch import Tensor
from torch._inductor import config as inductor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves
from torch.utils.flop_counter import flop_registry

from llama_c4.config.compose import compose_config
from llama_c4.config.errors import ConfigError, TrainingError, UserError
from llama_c4.config.schema import RunConfig
from llama_c4.runtime.device_and_precision import build_runtime
from llama_c4.training_plan import Update
from llama_c4.tuning.timed_run import train_briefly

WARMUP_UPDATES = 2
"""Before the update that counts: all is compiled then, and moments exist."""
GATHERS = ("aten::embedding", "aten::gather", "aten::index", "aten::index_select")
"""They read as much of their first operand as they write."""
OVERWRITES = ("aten::copy_", "aten::fill_", "aten::zero_")
"""They change their first operand without reading it."""


SPEEDS = {
    "memory": (4.2, "TB/s"),
    "products": (600.0, "TFLOP/s in matrix products"),
    "attention-forward": (450.0, "TFLOP/s there"),
    "attention-backward": (350.0, "TFLOP/s there"),
}
"""Option → what an H200 is taken to do, and its unit."""


@final
@dataclass(frozen=True)
class Speeds:
    """What a GPU is taken to do: bytes, and floating-point operations of three kinds, in a second."""

    memory: float
    products: float
    attention_forward: float
    attention_backward: float

    def seconds(self, name: str, moved: float, operations: float) -> float:
        """The least time of a kernel."""
        rate = self.products
        if "attention" in name:
            rate = self.attention_backward if "backward" in name else self.attention_forward
        return max(moved / self.memory, operations / rate)


@final
@dataclass
class Calls:
    """Of one kernel in an update."""

    count: int = 0
    moved: float = 0
    """Bytes."""
    operations: float = 0
    seconds: float = 0
    """At least."""

    def add(self, moved: float, operations: float, seconds: float) -> None:
        self.count += 1
        self.moved += moved
        self.operations += operations
        self.seconds += seconds


@final
class Traffic(TorchDispatchMode):
    """Counts the calls of torch's own kernels and of the generated ones while it is active.

    Attributes:
        calls: Name of the kernel → its calls.
    """

    def __init__(self, speeds: Speeds) -> None:
        super().__init__()
        self._speeds = speeds
        self.calls: defaultdict[str, Calls] = defaultdict(Calls)

    @classmethod
    def ignore_compile_internals(cls) -> bool:
        """Whether compiled code stays compiled here."""
        return True

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        found = func(*args, **kwargs)
        name = func._schema.name
        moved = 0 if "empty" in name else _moved(func, args, kwargs, found)
        if moved:
            self.note(name, moved, _operations(func, args, kwargs, found))
        return found

    def note(self, name: str, moved: float, operations: float) -> None:
        """One call."""
        self.calls[name].add(moved, operations, self._speeds.seconds(name, moved, operations))


def _moved(func: Any, args: Sequence[Any], kwargs: dict[str, Any], found: Any) -> int:
    """Bytes that an operator of torch reads and writes; 0 for one that only looks at its operand in another way."""
    schema = func._schema
    named = dict(zip((a.name for a in schema.arguments), args, strict=False)) | kwargs
    read, written = 0, 0
    for argument in schema.arguments:
        tensors = _tensors(named.get(argument.name))
        size = sum(map(_bytes, tensors))
        is_changed = argument.alias_info is not None and argument.alias_info.is_write
        written += is_changed * size
        read += 0 if is_changed and (argument.is_out or schema.name in OVERWRITES) else size
    places = {tensor.untyped_storage().data_ptr() for tensor in _tensors((args, kwargs))}
    new = [tensor for tensor in _tensors(found) if tensor.untyped_storage().data_ptr() not in places]
    if not new and not written:
        return 0
    written += sum(map(_bytes, new))
    if schema.name in GATHERS:
        read -= max(0, _bytes(args[0]) - written)
    return read + written


def _tensors(tree: Any) -> list[Tensor]:
    return [leaf for leaf in tree_leaves(tree) if isinstance(leaf, Tensor)]


def _bytes(tensor: Tensor) -> int:
    """Of its distinct numbers: an expanded dimension has one."""
    return tensor.element_size() * prod(n for n, step in zip(tensor.shape, tensor.stride(), strict=True) if step)


def _operations(func: Any, args: Sequence[Any], kwargs: dict[str, Any], found: Any) -> float:
    """Floating-point operations in products; of causal attention the half that is not masked."""
    count = flop_registry.get(func.overloadpacket)
    if count is None:
        return 0
    names = [argument.name for argument in func._schema.arguments]
    is_causal = (dict(zip(names, args, strict=False)) | kwargs).get("is_causal", False)
    return count(*args, **kwargs, out_val=found) / (2 if is_causal else 1)


@contextmanager
def _generated_kernels(note: Callable[[str, float, float], None]) -> Iterator[None]:
    """Tell of every run of a kernel that torch.compile has made; it must have been compiled with `benchmark_kernel`.

    The compiler's own estimate knows which part of an operand a kernel reads, but counts a part twice that is read in
    two ways. So what the operands hold is a limit.
    """
    from torch._inductor.runtime.triton_heuristics import CachingAutotuner

    run = CachingAutotuner.run

    def noted(self: Any, *args: Any, **options: Any) -> Any:
        sizes = [
            _bytes(operand) * (2 if name.startswith("in_out") else 1)
            for name, operand in zip(self.fn.arg_names, args, strict=False)
            if isinstance(operand, Tensor)
        ]
        facts = self.inductor_meta
        note(self.fn.__name__, min(sum(sizes), 1e9 * facts["kernel_num_gb"]), facts.get("kernel_flop", 0))
        return run(self, *args, **options)

    with mock.patch.object(CachingAutotuner, "run", noted):
        yield


def count_update(config: RunConfig, speeds: Speeds) -> dict[str, Calls]:
    """Train until all is compiled, and count one update more."""
    traffic = Traffic(speeds)
    with ExitStack() as counting, inductor.patch(benchmark_kernel=True):

        def begin(update: Update) -> None:
            if update.number == WARMUP_UPDATES:
                counting.enter_context(_generated_kernels(traffic.note))
                counting.enter_context(traffic)

        train_briefly(config, build_runtime(config.runtime), WARMUP_UPDATES + 1, begin)
    return traffic.calls


def table(calls: Mapping[str, Calls], targets: int) -> str:
    """A line for each kernel, the one that moves most first, and what an update of so many targets comes to."""
    rows = sorted(calls.items(), key=lambda row: -row[1].moved)
    total = Calls(*(sum(getattr(own, field.name) for own in calls.values()) for field in fields(Calls)))
    lines = [f"{'GB':>8} {'TFLOP':>7} {'ms':>7} {'calls':>6}  kernel"]
    for name, own in [*rows, ("all", total)]:
        numbers = f"{own.moved / 1e9:8.2f} {own.operations / 1e12:7.2f} {own.seconds * 1e3:7.2f} {own.count:6d}"
        lines.append(f"{numbers}  {name}")
    return "\n".join([*lines, f"at most {targets / total.seconds:,.0f} targets/s"])


def main(words: Sequence[str] | None = None) -> None:
    """Count, and print the table; exit code 2 where there is no GPU, or the words are faulty."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("overrides", nargs="*", metavar="WORD", help="settings of the run, as for llama-c4 train")
    for option, (default, unit) in SPEEDS.items():
        parser.add_argument(f"--{option}", type=float, default=default, metavar="N", help=f"{unit}; default: {default}")
    options = parser.parse_intermixed_args(words)
    speeds = Speeds(*(1e12 * getattr(options, option.replace("-", "_")) for option in SPEEDS))
    try:
        config = compose_config(options.overrides)
        if not torch.cuda.is_available():
            raise ConfigError(f"torch {torch.__version__} sees no CUDA device here")
        calls = count_update(config, speeds)
    except (UserError, TrainingError) as error:
        parser.exit(error.exit_code, f"{error}\n")
    print(table(calls, config.training.batch_tokens))


if __name__ == "__main__":
    main()
