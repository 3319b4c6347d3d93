"""Loss and gradients of the tied output head in bfloat16: the forms of this project beside kernels of others.

Hidden states and weight are float32 and are rounded on the way, as in training. Forward and backward take turns in one
process, candidate after candidate. The error is that of the gradients against float64, over the first rows.

    pip install liger-kernel cut-cross-entropy        # what is missing is named and left out
    python -m llama_c4.benchmark.output_head          # on a GPU
    python -m llama_c4.benchmark.output_head --device cpu --rows 256 --vocabulary 1000 --rounds 2
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from functools import cache, partial
from statistics import median

import torch
import torch.nn.functional as F
from torch import Tensor

from llama_c4.model.accounting import CHUNK_ROWS, SOFTMAX_ROWS
from llama_c4.model.compiled import compiled_kernels
from llama_c4.model.ops.cross_entropy import LossForm, SliceKernels, cross_entropy_sum
from llama_c4.tuning.cli import parser_of, report
from llama_c4.tuning.interleave import Result, take_turns_here

COMPARED_ROWS = CHUNK_ROWS["cuda"] + 1024
"""Of which the errors are taken: a whole slice, as the compiled kernel wants it, and a rest. The float64 logits of all
would fill a GPU."""
HeadLoss = Callable[[Tensor, Tensor, Tensor], Tensor]
"""(Hidden states [rows, C], weight [V, C], labels [rows]) → summed cross-entropy, []."""


def _ours(hidden: Tensor, weight: Tensor, labels: Tensor, *, form: LossForm) -> Tensor:
    with torch.autocast(hidden.device.type, dtype=torch.bfloat16):
        return cross_entropy_sum(hidden, weight, labels, form=form)


@cache
def _kernels(device: str, vocabulary: int) -> SliceKernels:
    return compiled_kernels(SOFTMAX_ROWS[device], vocabulary)


def _ours_compiled(hidden: Tensor, weight: Tensor, labels: Tensor) -> Tensor:
    kernels = _kernels(hidden.device.type, len(weight))
    with torch.autocast(hidden.device.type, dtype=torch.bfloat16):
        return cross_entropy_sum(hidden, weight, labels, form="chunked", kernels=kernels)


def _of_torch() -> HeadLoss:
    options = torch.nn.LinearCrossEntropyOptions()  # since torch 2.13
    return lambda hidden, weight, labels: F.linear_cross_entropy(
        hidden.bfloat16(), weight.bfloat16(), labels, reduction="sum", options=options
    )


def _of_liger() -> HeadLoss:
    from liger_kernel.transformers import LigerFusedLinearCrossEntropyLoss

    loss = LigerFusedLinearCrossEntropyLoss(reduction="sum")
    return lambda hidden, weight, labels: loss(weight.bfloat16(), hidden.bfloat16(), labels)


def _of_apple() -> HeadLoss:
    from cut_cross_entropy import linear_cross_entropy

    return lambda hidden, weight, labels: linear_cross_entropy(
        hidden.bfloat16(), weight.bfloat16(), labels, reduction="sum"
    )


CANDIDATES: Mapping[str, Callable[[], HeadLoss]] = {
    "plain": lambda: partial(_ours, form="plain"),
    "plain, compiled": lambda: torch.compile(partial(_ours, form="plain"), dynamic=False),
    "chunked": lambda: partial(_ours, form="chunked"),
    "chunked, compiled": lambda: _ours_compiled,
    "torch, chunked": _of_torch,
    "liger-kernel": _of_liger,
    "cut-cross-entropy": _of_apple,
}


class Head:
    """Operands of one size, the same for all candidates."""

    def __init__(self, rows: int, *, hidden_size: int, vocabulary: int, device: torch.device) -> None:
        random = torch.Generator().manual_seed(0)
        self.hidden = torch.randn(rows, hidden_size, generator=random).to(device).requires_grad_()
        self.weight = (0.02 * torch.randn(vocabulary, hidden_size, generator=random)).to(device).requires_grad_()
        self.labels = torch.randint(vocabulary, (rows,), generator=random).to(device)

    def gradients(self, loss: HeadLoss, rows: int | None = None) -> tuple[Tensor, Tensor]:
        """Of hidden states and weight, over the first rows or all."""
        total = loss(self.hidden[:rows], self.weight, self.labels[:rows])
        of_hidden, of_weight = torch.autograd.grad(total, [self.hidden, self.weight])
        return of_hidden, of_weight

    def error(self, loss: HeadLoss) -> float:
        """Relative, |g - g'| / |g'|, the larger one of both gradients."""
        exact = self.gradients(_exact, COMPARED_ROWS)
        pairs = list(zip(self.gradients(loss, COMPARED_ROWS), exact, strict=True))
        return max(float((own - other).norm() / other.norm()) for own, other in pairs)


def _exact(hidden: Tensor, weight: Tensor, labels: Tensor) -> Tensor:
    return F.cross_entropy(hidden.double() @ weight.double().mT, labels, reduction="sum")


def measure(head: Head, *, rounds: int) -> dict[str, Result]:
    """Name → error, seconds of every round and peak memory on CUDA."""
    results: dict[str, Result] = {}
    turns: dict[str, Callable[[], float]] = {}
    for name, build in CANDIDATES.items():
        try:
            loss = build()
            results[name] = {"status": "measured", "error": head.error(loss), "peak_bytes": None}
            head.gradients(loss)  # compiles for the whole shape
        except Exception as failure:  # a missing package, or a kernel that does not know this device or shape
            reason = (str(failure).strip().splitlines() or [type(failure).__name__])[0]
            results[name] = {"status": "missing", "reason": reason}
        else:
            turns[name] = partial(_seconds, head, loss, results[name])
    for name, seconds in take_turns_here(turns, rounds=rounds, warmup=0).items():
        results[name]["seconds"] = seconds
    return results


def _seconds(head: Head, loss: HeadLoss, result: Result) -> float:
    if head.hidden.is_cuda:
        torch.cuda.reset_peak_memory_stats()
        torch.cuda.synchronize()
    start = time.perf_counter()
    head.gradients(loss)
    if head.hidden.is_cuda:
        torch.cuda.synchronize()
        result["peak_bytes"] = torch.cuda.max_memory_allocated()
    return time.perf_counter() - start


def main(words: Sequence[str] | None = None) -> None:
    """Measure and print a table and one line of JSON."""
    parser = parser_of(__doc__, rows=131_072, hidden_size=320, vocabulary=32_000, rounds=20)
    parser.add_argument("--device", default="cuda", choices=["cuda", "cpu"])
    options = parser.parse_args(words)
    if options.device == "cuda" and not torch.cuda.is_available():
        parser.exit(2, f"torch {torch.__version__} sees no CUDA device here; --device cpu takes the same path\n")
    device = torch.device(options.device)
    head = Head(options.rows, hidden_size=options.hidden_size, vocabulary=options.vocabulary, device=device)
    columns = {
        "ms": lambda row: f"{1000 * median(row['seconds']):.2f}",
        "error": lambda row: f"{row['error']:.1e}",
        "GiB": lambda row: "" if row["peak_bytes"] is None else f"{row['peak_bytes'] / 2**30:.2f}",
    }
    report("output_head", options, columns, measure(head, rounds=options.rounds))


if __name__ == "__main__":
    main()
