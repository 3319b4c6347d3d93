"""Tabulate task results for the console, the report and W&B."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from pathlib import Path

from llama_c4.log import get_logger
from llama_c4.storage.metrics.formatting import escape_control_characters
from llama_c4.studies.method_descriptions import format_interval
from llama_c4.studies.results.task_results import TASKS_FOLDER, TaskResult, read_results, select_largest
from llama_c4.studies.table_formats import Cell, Number, Table

logger = get_logger(__name__)

HEADER = ("task", "metric", "value", "95% CI", "chance", "items", "ties", "truncated")
INTERVAL_NOTE = "Confidence intervals (CI) cover the sampling of items, not seed variance."


def build_score_rows(result: TaskResult, *, subtasks: bool = False) -> list[list[Cell]]:
    """Build one row of `HEADER` per metric. A group's tasks are omitted unless `subtasks` is set."""
    return [
        [
            *(
                result.format_task(score),
                score.metric,
                Number(score.value, spec),
                format_interval(score.interval, spec),
            ),
            *(Number(score.chance, ".4f"), *(Number(n, ",") for n in (score.items, score.ties, score.truncated))),
        ]
        for score in result.scores
        if subtasks or not score.is_subtask
        for spec in ["#.5g" if score.kind == "exp" else ".4f"]
    ]


def build_score_table(results: Sequence[TaskResult], *, subtasks: bool = False) -> Table:
    """Tabulate the results of one model."""
    rows = [row for result in results for row in build_score_rows(result, subtasks=subtasks)]
    return Table(HEADER, rows, list_notes(results))


def list_notes(results: Iterable[TaskResult]) -> list[str]:
    """Explain the intervals, and any ties or truncated items."""
    scores = [score for result in results for score in result.scores]
    notes = [INTERVAL_NOTE]
    if any(score.ties for score in scores):
        notes.append("If k choices tie for the best score, each counts 1/k.")
    if any(score.truncated for score in scores):
        notes.append("Truncated items exceed the context length, so the model saw only their end.")
    return notes


def read_run_results(run_dir: Path) -> list[TaskResult]:
    """Read the largest result per checkpoint and task of a run, by update. Corrupt files are skipped with a warning."""
    errors: list[str] = []
    results = select_largest(read_results(run_dir / TASKS_FOLDER, errors).values())
    for error in errors:
        logger.warning(escape_control_characters(f"{error}; skipped"))
    return results


def build_wandb_summary(run_dir: Path) -> dict[str, float | None]:
    """Flatten each task's result at its latest evaluated checkpoint to keys such as `tasks/arc_easy/acc`."""
    summary: dict[str, float | None] = {}
    for result in read_run_results(run_dir):
        worker = "" if result.worker is None else f"worker_{result.worker}/"
        shots = f"_{result.num_fewshot}shot" if result.num_fewshot else ""
        for score in (score for score in result.scores if not score.is_subtask):
            low, high = score.interval or (None, None)
            values = {score.metric: score.value, f"{score.metric}_low": low, f"{score.metric}_high": high}
            values |= {"items": score.items, "ties": score.ties, "truncated": score.truncated, "update": result.update}
            values |= {} if score.chance is None else {"chance": score.chance}
            summary |= {f"tasks/{worker}{score.task}{shots}/{key}": value for key, value in values.items()}
    return summary
