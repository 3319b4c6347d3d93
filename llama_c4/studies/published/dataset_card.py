"""Write the dataset card of an exported run: a README.md, with YAML front matter, that describes the exported files."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path

import yaml

from llama_c4.config.formatting import escape_markdown
from llama_c4.storage.metrics.records import read_lines
from llama_c4.studies.table_formats import join_markdown_rows

LOSS_DESCRIPTIONS = {
    "train": "training, mean over the last logging window",
    "training_sample": "sample of the training tokens",
    "validation": "validation, subset",
    "final_validation": "validation, full split",
}
"""The `kind` of a record in metrics.jsonl → its row label in the card."""
FILE_DESCRIPTIONS = {
    "dataset": "the fixed training set: token rows (inputs `row[:T]`, targets `row[1:]`) and attention segment ends",
    "RUN/config.json": "all settings; config.yaml has the same settings, for rerunning",
    "RUN/tokenizer.json": "the tokenizer, used by `llama-c4 generate`",
    "RUN/metrics.jsonl": "training loss, learning rate, gradient norm and validation losses",
    "RUN/dynamics/scalars.jsonl": "training dynamics, one row per update; units and probe sets are in the same folder",
    "RUN/dynamics/arrays": "step t: per-tensor and per-micro-batch arrays",
    "RUN/micro_batches": "step t: loss sum and number of targets of each micro-batch, before the step",
    "RUN/gradients": "step t: gradient of the mean loss at the weights before the step, per tensor",
    "RUN/updates": "step t: weights after the step minus weights before it, per tensor",
    "RUN/token_losses": "step t: float16 [M, T] at the weights before the step; row k matches row k of `dataset/`",
    "RUN/checkpoints": "step t: weights after t steps, at which gradient t is taken; full checkpoint in resume_state/",
    "RUN/posthoc_curvature": "step t, at checkpoint t: eigenvalues and sharpness (`curvature_*.json`) and the loss "
    "along the step (`line_*.json`), each for the full model and per parameter block",
}
"""Path → description. RUN is a placeholder for the run's folder."""
ANALYSIS_DESCRIPTIONS = {
    "extremes/top_1": "largest eigenvalue of the Hessian H (bottom_1: smallest); a layer suffix means that layer only",
    "sharpness/raw": "largest eigenvalue · η / 2, with learning rate η; gradient descent is stable only below 1",
    "sharpness/relative": "largest eigenvalue of the preconditioned Hessian / the optimizer's stability threshold",
    "spectrum/trace": "sum of all eigenvalues (negative_share: fraction of negative eigenvalues)",
    "gns/b_simple": "gradient noise scale, in targets (gns/trace: trace of the per-target gradient covariance)",
    "curv/probe_grad": "g'Hg / |g|² along the gradient g",
}
"""Key in the results of a checkpoint analysis → description."""
TAGS = ["language-modeling", "training-dynamics", "llama-c4"]
ROUNDING_ERRORS = {"bfloat16": "2^-8", "float32": "2^-24"}
"""Storage dtype → largest relative rounding error of a stored value."""


@dataclass(frozen=True, kw_only=True)
class DatasetCard:
    """The description of one run in a dataset card.

    Attributes:
        title: Name of the run.
        run: The run's folder, relative to the card.
        settings: Row label → formatted value, in table order.
        stored_dtype: Storage dtype of the gradients and updates.
    """

    title: str
    run: str
    settings: Mapping[str, str]
    stored_dtype: str


def format_card_header(title: str) -> str:
    """Format the YAML front matter and the heading of a dataset card."""
    metadata = yaml.safe_dump({"pretty_name": title, "tags": TAGS, "viewer": False}, allow_unicode=True)
    return f"---\n{metadata}---\n\n# {escape_markdown(title)}\n"


def write_card(folder: Path, card: DatasetCard) -> None:
    """Write the README.md of a new dataset export, with a section for its first run."""
    parts = [
        format_card_header(card.title),
        "Training runs of llama_c4 with all their records, one section per run.\n",
        "Steps count from 0. Records have `update`, which counts from 1: update u is step u - 1.\n",
        "`sha256sum -c SHA256SUMS` verifies all files. Add your licence and the training text's licence here.\n",
        format_run_section(folder, card),
    ]
    (folder / "README.md").write_text("\n".join(parts), encoding="utf-8")


def format_run_section(folder: Path, card: DatasetCard) -> str:
    """Describe one run of the dataset export in `folder`."""
    contents = [
        (f"`{path}`", description)
        for path, description in (
            (path.replace("RUN", card.run), description) for path, description in FILE_DESCRIPTIONS.items()
        )
        if (folder / path).exists()
    ]
    last = {record["kind"]: record for record in read_lines(folder / card.run / "metrics.jsonl", [])}
    losses = [
        (description, f"{last[kind]['loss']:.4f}", str(last[kind]["update"]))
        for kind, description in LOSS_DESCRIPTIONS.items()
        if kind in last
    ]
    parts = [
        f"## `{card.run}`\n\nRun: {escape_markdown(card.title)}\n",
        _format_table(("setting", "value"), ((name, escape_markdown(value)) for name, value in card.settings.items())),
        _format_table(("loss, nats per token", "value", "after update"), losses),
        _format_table(("path", "contents"), contents),
    ]
    if (folder / card.run / "updates").exists():
        parts.append(
            "To get the weights between two checkpoints, add the intervening updates to the earlier checkpoint. "
            f"Updates are stored in {card.stored_dtype}, with a relative error of at most "
            f"{ROUNDING_ERRORS[card.stored_dtype]}.\n"
        )
    return "\n".join(parts)


def write_analyses_card(folder: Path) -> None:
    """Write README.md for the analyses of checkpoints."""
    parts = [
        "# Curvature at the checkpoints\n",
        "Each analysis of `../checkpoints/step_XXXXXX` has a JSON file with its results and settings, and an .npz file "
        "of the same name with its arrays. Losses are in nats per token. `…_error` is a sampling error, and "
        "`…_residual` bounds the distance to a true eigenvalue.\n",
        _format_table(("key", "meaning"), ((f"`{key}`", meaning) for key, meaning in ANALYSIS_DESCRIPTIONS.items())),
    ]
    (folder / "README.md").write_text("\n".join(parts), encoding="utf-8")


def _format_table(header: tuple[str, ...], rows: Iterable[tuple[str, ...]]) -> str:
    return join_markdown_rows([header, *rows], [False] * len(header)) + "\n"
