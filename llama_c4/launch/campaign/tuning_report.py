"""Present the results of a tuning campaign: as tables in the terminal, and as a report with figures."""

from __future__ import annotations

import os
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path

from llama_c4.config.errors import CheckpointError, TrainingError
from llama_c4.config.formatting import escape_control_characters, format_compact, format_count, quote_path
from llama_c4.launch.campaign.arms import LONG_KEY
from llama_c4.launch.campaign.paths import REPORT_FILE
from llama_c4.launch.campaign.tuning_results import ArmResult, TuningResults, read_tuning_results, write_tuning_results
from llama_c4.studies.descriptions import describe_methods, drop_redundant_columns, format_interval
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


def print_tuning_summary(folder: Path, *, labels: Sequence[str] = (), table_format: str | None = None) -> None:
    """Print the results and the tuning effort or, in another format, only the results. Also store them."""
    results = read_tuning_results(folder)
    names = name_arms(results, labels)
    if table_format is not None:
        print_table(_build_results_table(results, names), table_format)
    else:
        tables = _build_tuning_table(results, names), _build_results_table(results, names)
        lines = [*_list_warnings(results), *_describe_answer(results, names)]
        print(*(render_table(table, "text") for table in tables), sep="\n\n", end="\n\n")
        print(*map(escape_control_characters, lines), sep="\n")
    if os.access(folder, os.W_OK):  # read access is enough for a summary
        write_tuning_results(results)


def write_tuning_report(folder: Path, out: Path, *, formats: Collection[str] = (), labels: Sequence[str] = ()) -> None:
    """Write the report with its figures; see `write_campaign_report`."""
    from llama_c4.launch.campaign.tuning_charts import build_tuning_charts
    from llama_c4.studies.report.html import Opening, write_page

    results = read_tuning_results(folder)
    names, tuning = name_arms(results, labels), results.tuning
    # The curves and the table of runs show one round, because tuning runs must not be pooled with new seeds.
    started = [[run for plan, run in runs if run and LONG_KEY not in plan.recipe] for runs in results.runs.values()]
    if (runs := next(filter(None, reversed(started)), None)) is None:
        raise CheckpointError(f"{folder}: no run has started. See `llama-c4 status {quote_path(folder)}`.")
    varied = [
        Section(names[name], [Bullets([*arm.notes, *arm.varied])], is_open=len(arm.varied) < 10)
        for name, arm in tuning.arms.items()
        if arm.varied or arm.notes
    ]
    scope = f"The rest of this report covers the {len(runs)} runs of the latest round, in {runs[0].path.parent}."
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
        start = f"At {format_compact(tuning.parameters[row.stage])} parameters, {names[row.arm]}"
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
        lines.append("An optimum at this size is not bracketed, so better settings may exist.")
    return lines


def _format_settings(row: ArmResult) -> str:
    return " ".join(f"{key}={value:g}" for key, value in row.settings.items())


def _list_warnings(results: TuningResults) -> list[str]:
    return [f"Warning, {stage}: {warning}" for stage, study in results.studies.items() for warning in study.warnings]


def _build_results_table(results: TuningResults, names: Names) -> Table:
    tuning, rows = results.tuning, []
    for row in results.rows:
        contrast, speedup = row.contrast, row.speedup
        cells: list[Cell] = [format_compact(tuning.parameters[row.stage]), format_compact(tuning.tokens[row.stage])]
        cells += [names[row.arm], *(Number(row.settings.get(key)) for key in tuning.search.keys)]
        cells += [Number(row.loss, ".4f"), Number(contrast.difference.mean if contrast else None, "+.4f")]
        cells.append(format_interval(contrast.interval if contrast else None))
        if speedup and speedup.ratio:
            interval = (speedup.low, speedup.high) if speedup.low and speedup.high else None
            cells += [Number(speedup.ratio, ".2f"), format_interval(interval, ".2f")]
        else:
            low, high = (speedup.low, speedup.high) if speedup else (None, None)
            cells += [f"> {low:.2f}" if low else f"< {high:.2f}" if high else "", ""]
        rows.append([*cells, "; ".join(row.remarks)])
    header = ["parameters", "tokens", "arm", *tuning.search.keys, "loss", "difference", "95% CI", "speedup"]
    contrasts = [row.contrast for row in results.rows[-len(names) :] if row.contrast]
    notes = [
        f"Final validation loss in nats per token: the mean of {len(tuning.search.seeds)} seeds not used for tuning."
    ]
    notes += [describe_methods(contrasts)] if contrasts else []
    if any(row.speedup for row in results.rows):
        notes.append(
            f"Speedup: how many times more tokens {names[tuning.baseline]} needs for the same loss, from its runs with "
            "twice the tokens, which were not tuned again. Its interval is approximate."
        )
    styles = dict.fromkeys(("parameters", "tokens", "95% CI", "speedup", "speedup CI"), "number")
    return drop_redundant_columns(Table([*header, "speedup CI", "remarks"], rows, notes, styles))


def _build_tuning_table(results: TuningResults, names: Names) -> Table:
    tuning, rows = results.tuning, []
    for row in results.rows:
        if (search := row.search) is None:
            continue
        num_diverged = sum(loss == float("inf") for loss in search.losses.values())
        cells: list[Cell] = [format_compact(search.parameters), names[row.arm], Number(len(search.losses))]
        cells.append(Number(num_diverged or None))
        for key in tuning.search.keys:
            tested = [run.settings[key] for run in search.losses if key in run.settings]
            cells += [f"{min(tested):g} to {max(tested):g}" if tested else "", Number(search.optimum.get(key), ".3g")]
        rows.append(cells)
    columns = (f"{what} {key}" for key in tuning.search.keys for what in ("tested", "estimated best"))
    efforts = (
        f"{names[arm]} {search.cost:.1f} ({format_count(sum(len(size.losses) for size in search.sizes), 'run')})"
        for arm, search in results.searches.items()
    )
    note = f"Tuning cost, in runs of the largest size: {', '.join(efforts)}."
    return drop_redundant_columns(Table(["parameters", "arm", "tuning runs", "diverged", *columns], rows, [note]))
