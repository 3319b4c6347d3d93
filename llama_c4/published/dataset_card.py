"""The card of a published run: README.md with YAML front matter, written from the files that are there."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

import yaml

from llama_c4.config.formatting import escape_markdown
from llama_c4.metrics.readers import read_lines

LOSSES = {
    "train": "training, over the last window of updates",
    "training_sample": "sample of the training tokens",
    "validation": "validation, subset",
    "final_validation": "validation, whole split",
}
"""Kind of record → row of the card."""
CONTENTS = {
    "dataset": "the fixed set: rows of tokens (inputs `row[:T]`, targets `row[1:]`), ends of attention segments",
    "RUN/config.json": "every setting; config.yaml is the same, to run it again",
    "RUN/tokenizer.json": "the tokenizer, which `llama-c4 generate` uses",
    "RUN/metrics.jsonl": "losses, learning rate and gradient norm of the updates; validation",
    "RUN/dynamics/scalars.jsonl": "statistics of the dynamics, a row an update; beside it units and probe sets",
    "RUN/dynamics/arrays": "step t: arrays, by tensor and by micro-batch",
    "RUN/micro_batches": "step t: sum of losses and number of targets of every micro-batch, before the step",
    "RUN/gradients": "step t: gradient of the mean loss at the weights before the step, by tensor",
    "RUN/updates": "step t: weights after the step less those before, by tensor",
    "RUN/token_losses": "step t: float16 [M, T] at the weights before the step; row k is row k of `dataset/`",
    "RUN/checkpoints": "step t: the weights after t steps, where gradient t is taken; the whole state in resume_state/",
    "RUN/posthoc_curvature": "step t, at checkpoint t: eigenvalues and sharpness, of the whole and by block "
    "(`curvature_*.json`); the loss along the step, likewise (`line_*.json`)",
}
"""Place → what it holds; RUN is the folder of the run."""
ANALYSES = {
    "extremes/top_1": "largest eigenvalue of the Hessian H; bottom_1: the smallest; with a layer behind it, within it",
    "sharpness/raw": "largest eigenvalue · η / 2 with the learning rate η; gradient descent settles only below 1",
    "sharpness/relative": "the largest eigenvalue of the preconditioned Hessian over the optimizer's own threshold",
    "spectrum/trace": "sum of all eigenvalues; negative_share: how many of them lie below 0",
    "gns/b_simple": "gradient noise scale in targets; gns/trace: trace of the covariance of a single target's gradient",
    "curv/probe_grad": "g'Hg / |g|² along the gradient g",
}
"""Numbers of an analysis → their meaning."""
TAGS = ["language-modeling", "training-dynamics", "llama-c4"]
ROUNDING = {"bfloat16": "2^-8", "float32": "2^-24"}
"""Largest relative error of a stored entry."""


@dataclass(frozen=True, kw_only=True)
class Card:
    """Attributes:
    title: Name of the run.
    run: Its folder beside the card.
    settings: What → value, in the order of the table.
    stored_dtype: Of gradients and updates.
    """

    title: str
    run: str
    settings: Mapping[str, str]
    stored_dtype: str


def card_header(title: str) -> str:
    """Format the YAML front matter and the heading of a dataset card."""
    metadata = yaml.safe_dump({"pretty_name": title, "tags": TAGS, "viewer": False}, allow_unicode=True)
    return f"---\n{metadata}---\n\n# {escape_markdown(title)}\n"


def write_card(folder: Path, card: Card) -> None:
    """Write README.md for a dataset export with its first run."""
    parts = [
        card_header(card.title),
        "Training runs of llama_c4 with all their records, one section per run.\n",
        "Steps count from 0. Records have `update`, which counts from 1: update u is step u - 1.\n",
        "`sha256sum -c SHA256SUMS` checks every file. No licence is stated here; add yours, and the text's.\n",
        run_section(folder, card),
    ]
    (folder / "README.md").write_text("\n".join(parts), encoding="utf-8")


def run_section(folder: Path, card: Card) -> str:
    """Describe one run of the dataset export in `folder`."""
    contents = [
        (f"`{place}`", what)
        for place, what in ((place.replace("RUN", card.run), what) for place, what in CONTENTS.items())
        if (folder / place).exists()
    ]
    parts = [
        f"## `{card.run}`\n\nRun: {escape_markdown(card.title)}\n",
        _table(("setting", "value"), ((name, escape_markdown(value)) for name, value in card.settings.items())),
        _table(("loss, nats per target", "value", "after update"), _losses(folder / card.run / "metrics.jsonl")),
        _table(("place", "holds"), contents),
    ]
    if (folder / card.run / "updates").exists():
        parts.append(
            "Weights between two checkpoints: add the updates of the steps between them to the earlier one. Entries "
            f"are stored in {card.stored_dtype}, each rounded by at most {ROUNDING[card.stored_dtype]} of itself.\n"
        )
    return "\n".join(parts)


def write_card_of_analyses(folder: Path) -> None:
    """Write README.md for the analyses of checkpoints."""
    parts = [
        "# Curvature at the checkpoints\n",
        "A JSON file for each analysis of `../checkpoints/step_XXXXXX`, with its settings; an .npz file of the same "
        "name has its arrays. Losses are in nats per target. `…_error` is a sampling error, and a true eigenvalue lies "
        "within `…_residual`.\n",
        _table(("number", "is"), ((f"`{key}`", meaning) for key, meaning in ANALYSES.items())),
    ]
    (folder / "README.md").write_text("\n".join(parts), encoding="utf-8")


def _losses(metrics: Path) -> Iterator[tuple[str, ...]]:
    """The last loss of every kind that there is."""
    last = {record["kind"]: record for record in read_lines(metrics, [])}
    for kind, what in LOSSES.items():
        if kind in last:
            yield what, f"{last[kind]['loss']:.4f}", str(last[kind]["update"])


def _table(head: tuple[str, ...], rows: Iterable[tuple[str, ...]]) -> str:
    lines = [head, ("---",) * len(head), *rows]
    return "".join(f"| {' | '.join(line)} |\n" for line in lines)
