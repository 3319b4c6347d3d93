"""Render the report section with the results of `llama-c4 evaluate --tasks`."""

from __future__ import annotations

from collections.abc import Sequence

from llama_c4.storage.metrics.formatting import escape_control_characters
from llama_c4.studies.report.markup import EMPTY_MARKUP, Markup, element, join_markup, render_table
from llama_c4.studies.results.run_summary import RunSummary
from llama_c4.studies.table_formats import Cell, Number, Table
from llama_c4.studies.task_tables import HEADER, build_score_rows, list_notes, read_run_results


def render_task_table(runs: Sequence[RunSummary]) -> Markup:
    """Render one row per metric and evaluated checkpoint, with the runs of each metric together; empty if none."""
    results = [(run, result) for run in runs for result in read_run_results(run.path)]
    if not results:
        return EMPTY_MARKUP
    rows: list[list[Cell]] = []
    for run, result in results:
        name = run.name if result.worker is None else f"{run.name}, worker {result.worker}"
        rows += [[*row[:2], name, Number(result.update, ","), *row[2:]] for row in build_score_rows(result)]
    rows.sort(key=lambda row: (row[0], row[1]))
    table = Table((*HEADER[:2], "run", "update", *HEADER[2:]), rows, list_notes(result for _, result in results))
    columns = [
        (name, "number" * is_number) for name, is_number in zip(table.header, table.numeric_columns, strict=True)
    ]
    content = render_table(columns, ([escape_control_characters(str(x)) for x in row] for row in rows), noun="scores")
    return join_markup(element("h2", "Downstream tasks"), content, element("p.muted", " ".join(table.notes)))
