"""The matrix of ways to compute one run: what is compared with what, and how far they may be apart.

Every way is a configuration of its own and differs from the one that it is held against in the setting that its row
names. docs/numerics.md has the reasons of the bounds.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

Differences = tuple[float, float, float, float]
"""Relative errors of losses, first gradient, its worst tensor and weight change; see `Trace.differences`."""

ALLOWED: dict[str, Differences] = {
    "float64": (1e-13, 1e-13, 1e-12, 1e-11),
    "float32": (1e-5, 1e-5, 1e-4, 1e-3),
    "bfloat16": (1e-3, 3e-2, 0.1, 0.3),
}
PLAIN = (
    "runtime.attention=reference",
    "runtime.loss=plain",
    "runtime.optimizer_kernel=plain",
    "runtime.compile=false",
)
"""One operation after another, as the formulas have them."""
USUAL = ("runtime.attention=auto", "runtime.loss=auto", "runtime.optimizer_kernel=auto")
BFLOAT16 = ("runtime.precision=bfloat16",)
SEQUENCES, UPDATES, WORKERS = 3, 2, 2
"""Sequences of an update, updates, and packed workers."""
LONGER = ("training.total_updates=6", "training.epoch_updates=6")
"""A graph is recorded behind the update whose gradient is read and three more; two are replayed then."""
SLICES = (
    "model.num_layers=1",
    "model.vocab_size=512",
    "model.context_length=64",
    "training.batch_tokens=16896",
    "training.micro_batch_size=264",
)
"""Two slices of the chunked loss of a GPU, and a rest: its compiled kernel, which trains there, takes whole ones."""
DOCUMENTS = ("model.document_end=2", "model.vocab_size=256", "model.window_blocks=[1,2]")
"""Some in each sequence, and layers that see less: what the kernel of flex is there for."""
GRAPH = ("runtime.cuda_graph=true",)
AVERAGING = ("topology=packed4_awc", f"topology.num_workers={SEQUENCES}", "training.micro_batch_size=1")
CHUNKED = ("runtime.loss=chunked", "runtime.compile=true")


@dataclass(frozen=True)
class Row:
    """A way to compute, and the one that it is held against.

    Attributes:
        group: By which it can be left out.
        changed: Overrides of the way alone.
        base: Overrides of both.
        kind: `workers` holds packed workers against runs of one after another, `transformers` their model against ours.
            `full_size` uses the width, micro-batch and precision of real training: Inductor fuses differently there.
        is_bounded: Else it is told for information.
    """

    what: str
    against: str
    group: str
    changed: tuple[str, ...] = ()
    base: tuple[str, ...] = ()
    kind: Literal["settings", "workers", "transformers", "full_size"] = "settings"
    is_bounded: bool = True


def _attention(name: str, *base: str) -> Row:
    return Row(f"attention={name}", "reference", "attention", (f"runtime.attention={name}",), base)


ROWS = (
    _attention("auto"),
    _attention("math"),
    _attention("efficient"),
    _attention("flash", *BFLOAT16),  # these two have no other kernels
    _attention("cudnn", *BFLOAT16),
    Row("attention=flex", "reference", "attention", ("runtime.attention=flex", "runtime.compile=true"), DOCUMENTS),
    Row("loss=chunked", "plain", "loss", ("runtime.loss=chunked",)),
    Row("optimizer_kernel=fused", "plain", "optimizer", ("runtime.optimizer_kernel=fused",)),
    Row("optimizer_kernel=foreach", "plain", "optimizer", ("runtime.optimizer_kernel=foreach",)),
    Row(f"{SEQUENCES} micro-steps", "one", "accumulation", ("training.micro_batch_size=1",)),
    Row(f"{WORKERS} packed workers", "one by one", "packed", ("runtime.batch_workers=true",), kind="workers"),
    Row("transformers' model", "ours", "transformers", kind="transformers"),
    Row("compiled", "eager", "compiled", ("runtime.compile=true",), USUAL),
    Row("compiled, full size", "eager", "compiled", ("runtime.compile=true",), USUAL, kind="full_size"),
    Row("loss=chunked, compiled", "plain", "compiled", CHUNKED, SLICES),
    Row("loss=chunked, compiled", "plain", "compiled", CHUNKED, (*SLICES, *BFLOAT16)),
    Row("cuda_graph", "launched", "cuda_graph", GRAPH, (*USUAL, *LONGER)),
    Row("cuda_graph, averaging", "launched", "cuda_graph", GRAPH, (*USUAL, *LONGER, *AVERAGING)),
    Row("precision=bfloat16", "as asked", "bfloat16", BFLOAT16, is_bounded=False),
)
GROUPS = tuple(dict.fromkeys(row.group for row in ROWS))
