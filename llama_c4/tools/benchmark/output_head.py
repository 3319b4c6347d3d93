"""Benchmark the tied output head's cross-entropy and gradients in bfloat16 against other libraries' kernels.

Hidden states (one row per token) and weights are float32, cast to bfloat16 as in mixed-precision training. The
candidates' forward and backward passes are interleaved in one process. `error` compares the gradients on the first rows
with a float64 reference.

    pip install liger-kernel cut-cross-entropy        # missing packages are reported and skipped
    python -m llama_c4.tools.benchmark.output_head          # on a GPU
    python -m llama_c4.tools.benchmark.output_head --device cpu --rows 256 --vocabulary 1000 --rounds 2
"""

import time
from collections.abc import Callable, Mapping, Sequence
from functools import cache, partial
from statistics import median

import torch
import torch.nn.functional as F
from torch import Tensor

from llama_c4.model.compiled import compile_chunk_kernels
from llama_c4.model.ops.cross_entropy import ChunkKernels, LossImpl, count_softmax_rows, cross_entropy_sum
from llama_c4.model.ops.tiling import CHUNK_ROWS
from llama_c4.tools.profiling.cli import build_benchmark_parser, print_report
from llama_c4.tools.profiling.interleave import Result, run_interleaved_in_process

COMPARED_ROWS = CHUNK_ROWS["cuda"] + 1024
"""Rows (tokens) used for the error: one full chunk of the chunked loss, which its compiled kernel needs, plus a
remainder. The float64 logits of all rows would not fit on a GPU.
"""
HeadLoss = Callable[[Tensor, Tensor, Tensor], Tensor]
"""(Hidden states [rows, hidden], weight [vocabulary, hidden], labels [rows]) → summed cross-entropy, a scalar."""


def _our_loss(hidden: Tensor, weight: Tensor, labels: Tensor, *, impl: LossImpl) -> Tensor:
    with torch.autocast(hidden.device.type, dtype=torch.bfloat16):
        return cross_entropy_sum(hidden, weight, labels, impl=impl)


@cache
def _compile_kernels(device: str, vocabulary: int) -> ChunkKernels:
    return compile_chunk_kernels(count_softmax_rows(device, vocabulary), vocabulary)


def _our_compiled_loss(hidden: Tensor, weight: Tensor, labels: Tensor) -> Tensor:
    kernels = _compile_kernels(hidden.device.type, len(weight))
    with torch.autocast(hidden.device.type, dtype=torch.bfloat16):
        return cross_entropy_sum(hidden, weight, labels, impl="chunked", kernels=kernels)


def _build_torch_loss() -> HeadLoss:
    options = torch.nn.LinearCrossEntropyOptions()
    return lambda hidden, weight, labels: F.linear_cross_entropy(
        hidden.bfloat16(), weight.bfloat16(), labels, reduction="sum", options=options
    )


def _build_liger_loss() -> HeadLoss:
    from liger_kernel.transformers import LigerFusedLinearCrossEntropyLoss

    loss = LigerFusedLinearCrossEntropyLoss(reduction="sum")
    return lambda hidden, weight, labels: loss(weight.bfloat16(), hidden.bfloat16(), labels)


def _build_cut_cross_entropy_loss() -> HeadLoss:
    from cut_cross_entropy import linear_cross_entropy

    return lambda hidden, weight, labels: linear_cross_entropy(
        hidden.bfloat16(), weight.bfloat16(), labels, reduction="sum"
    )


CANDIDATES: Mapping[str, Callable[[], HeadLoss]] = {
    "plain": lambda: partial(_our_loss, impl="plain"),
    "plain, compiled": lambda: torch.compile(partial(_our_loss, impl="plain"), dynamic=False),
    "chunked": lambda: partial(_our_loss, impl="chunked"),
    "chunked, compiled": lambda: _our_compiled_loss,
    "torch, chunked": _build_torch_loss,
    "liger-kernel": _build_liger_loss,
    "cut-cross-entropy": _build_cut_cross_entropy_loss,
}


class Head:
    """Inputs of the output head, shared by all candidates."""

    def __init__(self, rows: int, *, hidden_size: int, vocabulary: int, device: torch.device) -> None:
        rng = torch.Generator().manual_seed(0)
        self.hidden = torch.randn(rows, hidden_size, generator=rng).to(device).requires_grad_()
        self.weight = (0.02 * torch.randn(vocabulary, hidden_size, generator=rng)).to(device).requires_grad_()
        self.labels = torch.randint(vocabulary, (rows,), generator=rng).to(device)

    def gradients(self, loss: HeadLoss, rows: int | None = None) -> tuple[Tensor, Tensor]:
        """Compute the gradients of the hidden states and the weight, on the first `rows` rows (default: all)."""
        loss_sum = loss(self.hidden[:rows], self.weight, self.labels[:rows])
        hidden_grad, weight_grad = torch.autograd.grad(loss_sum, [self.hidden, self.weight])
        return hidden_grad, weight_grad

    def error(self, loss: HeadLoss) -> float:
        """Compute the relative error |g - g'| / |g'| against float64, as the maximum over both gradients."""
        exact = self.gradients(_reference_loss, COMPARED_ROWS)
        errors = []
        for actual, expected in zip(self.gradients(loss, COMPARED_ROWS), exact, strict=True):
            errors.append(float((actual - expected).norm() / expected.norm()))
        return max(errors)


def _reference_loss(hidden: Tensor, weight: Tensor, labels: Tensor) -> Tensor:
    return F.cross_entropy(hidden.double() @ weight.double().mT, labels, reduction="sum")


def measure(head: Head, *, rounds: int) -> dict[str, Result]:
    """Measure each candidate's error, seconds per round and, on CUDA, peak memory."""
    results: dict[str, Result] = {}
    timers: dict[str, Callable[[], float]] = {}
    for name, build in CANDIDATES.items():
        try:
            loss = build()
            results[name] = {"status": "measured", "error": head.error(loss), "peak_bytes": None}
            head.gradients(loss)  # compile for the full shape
        except Exception as failure:  # a missing package, or a kernel that does not support this device or shape
            lines = str(failure).strip().splitlines()
            reason = lines[0] if lines else type(failure).__name__
            results[name] = {"status": "missing", "reason": reason}
        else:
            timers[name] = partial(_time_gradients, head, loss, results[name])

    for name, seconds in run_interleaved_in_process(timers, rounds=rounds, warmup=0).items():
        results[name]["seconds"] = seconds
    return results


def _time_gradients(head: Head, loss: HeadLoss, result: Result) -> float:
    if head.hidden.is_cuda:
        torch.cuda.reset_peak_memory_stats()
        torch.cuda.synchronize()
    start = time.perf_counter()
    head.gradients(loss)
    if head.hidden.is_cuda:
        torch.cuda.synchronize()
        result["peak_bytes"] = torch.cuda.max_memory_allocated()
    return time.perf_counter() - start


def main(args: Sequence[str] | None = None) -> None:
    """Run the benchmark, and print a table and one line of JSON."""
    parser = build_benchmark_parser(__doc__, rows=131_072, hidden_size=320, vocabulary=32_000, rounds=20)
    parser.add_argument("--device", default="cuda", choices=["cuda", "cpu"])
    options = parser.parse_args(args)
    if options.device == "cuda" and not torch.cuda.is_available():
        parser.exit(2, f"torch {torch.__version__} found no CUDA device. Use --device cpu to run on the CPU.\n")
    device = torch.device(options.device)
    head = Head(options.rows, hidden_size=options.hidden_size, vocabulary=options.vocabulary, device=device)
    columns = {
        "ms": lambda row: f"{1000 * median(row['seconds']):.2f}",
        "error": lambda row: f"{row['error']:.1e}",
        "GiB": lambda row: "" if row["peak_bytes"] is None else f"{row['peak_bytes'] / 2**30:.2f}",
    }
    print_report("output_head", options, columns, measure(head, rounds=options.rounds))


if __name__ == "__main__":
    main()
