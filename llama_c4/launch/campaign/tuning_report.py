"""Present the results of a tuning campaign: as tables in the terminal, and as a report with figures."""

from __future__ import annotations

import os
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path

from llama_c4.config.errors import CheckpointError, TrainingError
from llama_c4.config.formatting import (
    MISSING_VALUE_TEXT,
    escape_control_characters,
    format_compact,
    format_count,
    quote_path,
)
from llama_c4.launch.campaign.paths import REPORT_FILE
from llama_c4.launch.campaign.schema import LONG_SUFFIX
from llama_c4.launch.campaign.tuning_results import ArmResult, TuningResults, read_tuning_results, write_tuning_results
from llama_c4.studies.descriptions import drop_redundant_columns, format_interval
from llama_c4.studies.document import Block, Bullets, Cell, Number, Paragraph, Section, Table
from llama_c4.studies.question import read_question
from llama_c4.studies.results.labels import parse_renames, rename_label
from llama_c4.studies.run_table import sort_by_rank
from llama_c4.studies.table_formats import print_table, render_table

Names = Mapping[str, str]
"""Arm → its label."""


def name_arms(results: TuningResults, labels: Sequence[str]) -> Names:
    """Apply the values of `--label` to the arms. Raises ConfigError."""
    renames = parse_renames(labels, results.tuning.arms)
    return {arm: rename_label(arm, renames) for arm in results.tuning.arms}


def print_tuning_summary(folder: Path, *, labels: Sequence[str] = (), table_format: str | None = None) -> TuningResults:
    """Print the results and the tuning effort or, in another format, only the results. Also store them."""
    results = read_tuning_results(folder)
    names = name_arms(results, labels)
    if table_format is not None:
        print_table(_build_results_table(results, names), table_format)
    else:
        tables = _build_tuning_table(results, names), _build_results_table(results, names)
        lines = [*_list_warnings(results), *_describe_answer(results, names)]
        print(*(render_table(table, "text") for table in tables if table.rows), sep="\n\n", end="\n\n")
        print(*map(escape_control_characters, lines), sep="\n")
    if os.access(folder, os.W_OK):  # read access is enough for a summary
        write_tuning_results(results)
    return results


def write_tuning_report(folder: Path, out: Path, *, formats: Collection[str] = (), labels: Sequence[str] = ()) -> None:
    """Write the report with its figures; see `write_campaign_report`."""
    from llama_c4.launch.campaign.tuning_charts import build_tuning_charts
    from llama_c4.studies.report.html import Opening, write_page

    results = read_tuning_results(folder)
    names, tuning = name_arms(results, labels), results.tuning
    # The curves and the table of runs show one round, because tuning runs must not be pooled with new seeds.
    rounds = [runs for name, runs in results.runs.items() if LONG_SUFFIX not in name and any(run for _, run in runs)]
    if not rounds:
        raise CheckpointError(f"{folder}: no run has started. See `llama-c4 status {quote_path(folder)}`.")
    chosen = [row.run.recipe for row in results.rows[-len(names) :] if row.run]
    runs = [run for plan, run in rounds[-1] if run and (plan.recipe in chosen or not chosen)]
    varied = [
        Section(names[name], [Bullets([*arm.notes, *arm.varied])], is_open=len(arm.varied) < 10)
        for name, arm in tuning.arms.items()
        if arm.varied or arm.notes
    ]
    scope = f"The rest of this report covers {len(runs)} runs of the latest round, in {runs[0].path.parent}."
    sections: list[Block] = [
        Section("Tuning", [_build_tuning_table(results, names)]),
        Section(f"Differences from {names[tuning.baseline]}", varied) if varied else None,
        Paragraph(scope, "muted"),
    ]
    answer: list[Block] = [Paragraph(line, "answer") for line in _describe_answer(results, names)]
    answer += [_build_results_table(results, names), Bullets(_list_warnings(results), "alert")]
    title, charts = f"Tuned comparison: {', '.join(names.values())}", build_tuning_charts(results, names)
    opening = Opening(title=title, answer=answer, charts=charts, sections=sections, is_ranked=True)
    write_page(sort_by_rank(runs), out, opening, formats=formats)
    if os.access(folder, os.W_OK):
        write_tuning_results(results)


def report_slot(folder: Path, stage: str, slot: int) -> None:
    """Write the report, as the last job. Raises TrainingError if runs are missing, so that `resume` repeats the job."""
    if not read_tuning_results(folder := Path(folder)).is_finished:
        raise TrainingError(f"some runs have not ended. Continue with `llama-c4 resume {quote_path(folder)}`.")
    write_tuning_report(folder, folder / REPORT_FILE)


def _describe_answer(results: TuningResults, names: Names) -> list[str]:
    """State the result of each arm at the largest size that is confirmed."""
    tuning, question = results.tuning, read_question(results.folder)
    lines = [f"Preregistered on {question['time'][:10]}: {question['question']}"] if question else []
    lines += [] if results.is_finished else ["The campaign is unfinished."]
    stage, baseline = next(reversed(list(results.studies)), None), names[tuning.baseline]
    rows = [row for row in results.rows if row.stage == stage]
    for row in rows[1:] or rows:
        size = format_compact(tuning.parameters[row.stage])
        own = (
            ""
            if format_compact(row.parameters) in (size, MISSING_VALUE_TEXT)
            else f" (which has {format_compact(row.parameters)})"
        )
        start = f"At {size} parameters, {names[row.arm]}{own}"
        if row.contrast is not None:
            (low, high), mean = row.contrast.interval, row.contrast.difference.mean
            verdict = "significantly better than" if high < 0 else "significantly worse than"
            verdict = "not significantly different from" if low <= 0 <= high else verdict
            speedup = f" Speedup in tokens: {row.speedup}." if row.speedup else ""
            difference = f"{mean:+.4f} nats, 95% CI {format_interval((low, high))}"
            lines.append(f"{start} is {verdict} {baseline}: {difference}.{speedup}")
        elif row.loss is not None and row is rows[0]:
            lines.append(f"{start} has a loss of {row.loss:.4f} with {_format_settings(row)}.")
        else:
            lines.append(f"{start} has no confirmed result; see the remarks.")
    if any(row.search and row.search.unbracketed for row in rows):
        lines.append("An optimum at this size is not bracketed. To search further, start from it in a new --folder.")
    if rows and tuning.search.predict and tuning.definition.next_stage(rows[0].stage) is None:
        lines.append("The settings at this size are predicted, and not confirmed to be the best.")
    return lines


def _format_settings(row: ArmResult) -> str:
    return " ".join(f"{key}={value}" for key, value in row.settings.items())


def _list_warnings(results: TuningResults) -> list[str]:
    return [f"Warning, {stage}: {warning}" for stage, study in results.studies.items() for warning in study.warnings]


def _build_results_table(results: TuningResults, names: Names) -> Table:
    tuning, rows = results.tuning, []
    for row in results.rows:
        contrast, speedup = row.contrast, row.speedup
        cells: list[Cell] = [row.stage, names[row.arm]]
        cells += [format_compact(row.parameters), format_compact(tuning.tokens[row.stage])]
        cells += [Number(row.settings.get(key), ".10g") for key in tuning.search.keys]
        cells += [Number(row.loss, ".4f"), Number(contrast.difference.mean if contrast else None, "+.4f")]
        cells += [Number(end, "+.4f") for end in (contrast.interval if contrast else (None, None))]
        if speedup and speedup.ratio:
            cells += [Number(value, ".2f") for value in (speedup.ratio, speedup.low, speedup.high)]
        else:
            low, high = (speedup.low, speedup.high) if speedup else (None, None)
            cells += [f"> {low:.2f}" if low else f"< {high:.2f}" if high else "", "", ""]
        rows.append([*cells, "; ".join(row.remarks)])
    header = ["size", "arm", "parameters", "tokens", *tuning.search.keys, "loss", "difference", "CI low", "CI high"]
    header += ["speedup", "speedup low", "speedup high", "remarks"]
    notes = [
        f"Final validation loss in nats per token: the mean of {len(tuning.search.seeds)} seeds not used for tuning."
    ]
    if tests := sorted({row.contrast.difference.test for row in results.rows if row.contrast}):
        notes.append(
            f"Difference from {names[tuning.baseline]} with its 95% CI ({' or '.join(tests)}), Tukey-adjusted for the "
            "arms and the baseline's near-ties at that size."
        )
    if any(row.speedup for row in results.rows):
        notes.append(
            f"Speedup: how many times more tokens {names[tuning.baseline]} needs for the same loss, from its runs with "
            "twice the tokens, which were not tuned again. Its 95% CI is approximate."
        )
    return drop_redundant_columns(
        Table(header, rows, notes, dict.fromkeys(("parameters", "tokens", "speedup"), "number"))
    )


def _build_tuning_table(results: TuningResults, names: Names) -> Table:
    tuning, rows = results.tuning, []
    for row in results.rows:
        if (search := row.search) is None:
            continue
        num_diverged = sum(loss == float("inf") for loss in search.losses.values())
        cells: list[Cell] = [row.stage, names[row.arm], Number(len(search.losses))]
        cells.append(Number(num_diverged or None))
        for key in tuning.search.keys:
            tested = [run.settings[key] for run in search.losses if key in run.settings]
            cells += [
                f"{min(tested):.10g} to {max(tested):.10g}" if tested else "",
                Number(search.optimum.get(key), ".3g"),
            ]
        rows.append(cells)
    columns = (f"{what} {key}" for key in tuning.search.keys for what in ("tested", "estimated best"))
    efforts = (
        f"{names[arm]} {results.compute_tuning_cost(arm):.1f} "
        f"({format_count(sum(len(size.losses) for size in search.sizes), 'run')})"
        for arm, search in results.searches.items()
    )
    note = f"Tuning cost, in runs of the largest size: {', '.join(efforts)}."
    return drop_redundant_columns(Table(["size", "arm", "tuning runs", "diverged", *columns], rows, [note]))
