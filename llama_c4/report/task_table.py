"""Render the report section with the results of `llama-c4 evaluate --tasks`."""

from __future__ import annotations

from collections.abc import Sequence

from llama_c4.metrics.formatting import escape_control_characters
from llama_c4.report.markup import EMPTY_MARKUP, Markup, element, join_markup
from llama_c4.report.run_details import render_scrolling_table
from llama_c4.report.seed_table import MAX_ROWS
from llama_c4.results.run_summary import RunSummary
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
    styles = [".number" if is_numeric else "" for is_numeric in table.numeric_columns]

    def render_row(tag: str, cells: Sequence[Cell]) -> Markup:
        texts = (escape_control_characters(str(cell)) for cell in cells)
        return element("tr", [element(tag + style, text) for style, text in zip(styles, texts, strict=True)])

    content = render_scrolling_table(
        element("thead", render_row("th", table.header)), element("tbody", [render_row("td", row) for row in rows])
    )
    if len(rows) > MAX_ROWS:
        content = element("details", element("summary", f"All {len(rows):,} scores"), content)
    return join_markup(element("h2", "Downstream tasks"), content, element("p.muted", " ".join(table.notes)))
