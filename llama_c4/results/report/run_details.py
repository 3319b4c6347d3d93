"""Build the per-run parts of the report: key metrics, the run table, and each run's settings and attempts."""

import html
import json
import re
import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from llama_c4.config.conf_files import CONFIG_PATH
from llama_c4.config.dotted_keys import flatten_keys
from llama_c4.config.errors import ConfigError
from llama_c4.config.fields import get_nullable_sections, leaves, to_schema_key
from llama_c4.config.formatting import (
    MISSING_VALUE_TEXT,
    escape_control_characters,
    format_compact,
    format_duration,
    format_integer,
    format_loss,
    format_memory,
    format_percent,
    format_setting,
)
from llama_c4.config.overrides.from_config import format_override, to_overrides
from llama_c4.config.stored import load_config
from llama_c4.results.published.linked_folder import is_foreign
from llama_c4.results.runs.labels import spell_key
from llama_c4.results.runs.run_summary import CODE_SUFFIX, LAYOUT_KEY, NO_CHECKPOINT, SOURCE_KEY, RunSummary
from llama_c4.runtime.file_lookup import read_bytes
from llama_c4.storage.checkpoint.run_folder import ACCEPTED_KEY
lazy from llama_c4.results.document import Block, Code, Facts, Markup, Paragraph, Section, Span, Table, Text
lazy from llama_c4.results.report.sections import build_setting_columns

MAX_DETAILS = 50
"""A report with at most this many runs shows the details of all."""
TRUNCATED_DETAILS = 10
"""A larger report shows the details of only this many runs, the best."""


def build_state_badge(run: RunSummary) -> Span:
    is_bad = run.is_diverged or run.state == "failed"
    return Span(run.state, "span.state bad" if is_bad else "span.state")


def build_key_metrics(run: RunSummary) -> Facts:
    evaluation = run.evaluated or run.main_evaluation
    is_full = run.final_loss is not None or run.result.get("loss") is not None
    scope = "full validation split" if is_full else "latest validation subset"
    if run.evaluated:
        scope = f"full validation split, from `llama-c4 evaluate` after update {run.evaluated.get('update')}"
    non_embedding_parameters = run.environment.get("non_embedding_parameters")
    training_seconds = run.seconds("training_seconds")
    elapsed_seconds = run.seconds("elapsed_seconds")

    items = [
        ("loss", format_loss(evaluation.get("loss")), f"nats per token, {scope}"),
        ("perplexity", format_compact(evaluation.get("perplexity")), scope),
        ("bits per byte", format_loss(evaluation.get("bits_per_byte")), scope),
        (
            "tokens",
            format_compact(run.targets),
            f"of {format_compact(run.total_targets)}; {format_integer(run.update)} updates",
        ),
        (
            "parameters",
            format_compact(run.num_parameters),
            f"unique; {format_compact(non_embedding_parameters)} without the embedding",
        ),
        ("throughput", format_compact(run.throughput), "tokens per second, median over windows"),
        ("peak memory", format_memory(run.peak_memory_bytes), "during training"),
        ("time", format_duration(training_seconds), f"training; {format_duration(elapsed_seconds)} in total"),
    ]
    if run.optimizer_state_bytes is not None:
        items.insert(-1, ("optimizer state", format_memory(run.optimizer_state_bytes), "at the end of the run"))
    if losses := run.worker_losses:
        loss_range = f"packed; losses from {format_loss(min(losses))} to {format_loss(max(losses))}"
        items.insert(3, ("workers", format_integer(run.settings.get("topology.num_workers")), loss_range))
    return Facts(items)


def _get_table_settings(run: RunSummary) -> dict[str, Any]:
    """Return a run's settings with its source as it was typed, which distinguishes the parents of one recipe."""
    sources = {key: run.other_settings.get(key) for key in ("training.init_from", "training.branch_from")}
    return {key: value for key, value in run.settings.items() if key != SOURCE_KEY} | sources


def build_runs_table(runs: Sequence[RunSummary], keys: Mapping[Path, Markup]) -> Table:
    """Build one row per run, with the settings that differ. `keys` has the legend key of each plotted run."""
    setting_columns, settings = build_setting_columns([_get_table_settings(run) for run in runs], runs[0].renames)
    columns = [("run", "name"), ("state", ""), ("final loss", "number"), ("subset loss", "number"), ("done", "number")]
    columns += [*setting_columns, ("tokens/s", "number"), ("training", "number")]
    rows = [_build_row(run, keys.get(run.path, ""), cells) for run, cells in zip(runs, settings, strict=True)]
    return Table.from_columns(columns, rows, noun="runs")


def _build_row(run: RunSummary, legend_key: str, settings: Sequence[str]) -> list[Text]:
    if (evaluation := run.evaluated) is None:
        final_loss = format_loss(run.final_loss)
    else:
        final_loss = f"{format_loss(evaluation['loss'])} (evaluated after update {evaluation.get('update')})"
    return [
        (legend_key, run.name),
        build_state_badge(run),
        final_loss,
        format_loss(run.subset_loss),
        format_percent(run.targets, run.total_targets),
        *settings,
        format_compact(run.throughput),
        format_duration(run.seconds("training_seconds")),
    ]


def lacks_results(report_file: Path, runs: Sequence[RunSummary]) -> bool:
    """Check whether the run table of an HTML report lacks the result of a run that has ended.

    File times cannot show this: copying a folder changes them, and a run may end while the figures are drawn.
    """
    ended_runs = [run for run in runs if run.result or run.is_diverged]
    if not ended_runs:
        return False
    try:
        page = read_bytes(report_file).decode(errors="replace")
    except PermissionError:  # another user's private report must not block `status` or `cancel`
        return False
    table_markup = "".join(re.findall("<tr>.*?</tr>", page))
    table_text = html.unescape(re.sub("<[^>]*>", "", table_markup)).replace(NO_CHECKPOINT, "")
    for run in ended_runs:
        loss = "" if run.final_loss is None else format_loss(run.final_loss)
        first_cells = escape_control_characters(f"{run.name}{run.state}{loss}")  # as in `_build_row`
        if first_cells.replace(NO_CHECKPOINT, "") not in table_text:
            return True
    return False


def build_run_details(runs: Sequence[RunSummary]) -> Section:
    """Build the details section: expanded for one run, collapsed for several, and truncated for many."""
    detailed_runs = runs if len(runs) <= MAX_DETAILS else runs[:TRUNCATED_DETAILS]
    selection_note = (
        f"Showing the best {len(detailed_runs)} of {len(runs):,} runs. For another: llama-c4 report RUN --out FILE.html"
    )
    note = Paragraph(selection_note, "muted") if len(detailed_runs) < len(runs) else None
    details = [_build_details(run, is_only_run=len(runs) == 1) for run in detailed_runs]
    return Section("Details", [note, *details])


def _build_details(run: RunSummary, is_only_run: bool) -> Section:
    message = run.public_message
    settings = [
        (spell_key(key), format_setting(value), *_describe_setting(key))
        for key, value in {**run.settings, **run.other_settings}.items()
    ]
    setting_columns = [("setting", "setting"), ("value", "setting"), ("kind", ""), ("meaning", "muted")]
    environment = _list_public_values(flatten_keys(run.environment))
    num_attempts = sum(ACCEPTED_KEY not in line for line in run.lineage)  # the other lines record accepted edits
    blocks = [
        Paragraph(("Status: ", build_state_badge(run), f" {message}" if message else "")),
        Paragraph(str(run.display_path), "muted"),
        _describe_origin(run),
        None if is_only_run else build_key_metrics(run),
        Section("How to reproduce", _build_reproduction(run)),
        Section(f"Attempts: {num_attempts}", [_build_lineage(run)]),
        Section("Settings", [Table.from_columns(setting_columns, settings)], is_open=False),
        Section("Environment", [Table.from_columns([("key", "setting"), ("value", "")], environment)], is_open=False),
    ]
    return Section("Settings, environment, lineage" if is_only_run else run.name, blocks, is_open=is_only_run)


def _describe_origin(run: RunSummary) -> Block:
    origin = run.origin
    if origin is None:
        return None
    if origin.kind == "init":
        return Paragraph(f"Initialized from the weights of {origin.source}.")
    return Paragraph(f"Branched from {origin.source} after update {origin.update:,} ({origin.targets:,} tokens).")


def _build_reproduction(run: RunSummary) -> list[Block]:
    """Build the commands that prepare the data and repeat the run under a new name."""
    if run.published is not None and is_foreign(run.published):  # trained by another program
        return [Paragraph("Use the program that trained this run.", "muted")]
    try:
        overrides = to_overrides(load_config(run.path))
    except ConfigError as error:
        return [Paragraph(f"This version cannot run these settings: {error}", "muted")]

    args = shlex.join(overrides)
    name = shlex.quote(format_override("run.name", f"{run.display_path.name}-again"))
    commands = f"llama-c4 prepare {args}\nllama-c4 train {args} {name}"
    git = run.environment.get("git") or {}
    if git.get("commit"):
        commit = escape_control_characters(str(git["commit"]))
        changed = ", with uncommitted changes" if git.get("dirty") else ""
        commands = f"# at commit {commit}{changed}\n{commands}"

    saved = shlex.quote(f"{CONFIG_PATH}={run.display_path}")
    short = Code(f"llama-c4 prepare {saved}\nllama-c4 train {saved} {name}", "bash")
    return [short, Section("Without the run folder", [Code(commands, "bash")], is_open=False)]


def _build_lineage(run: RunSummary) -> Block:
    if not run.lineage:
        return Paragraph("No lineage.jsonl.", "muted")
    rows = []
    for line in run.lineage:
        record = "; ".join(f"{key}: {value}" for key, value in _list_public_values(line) if key != "time")
        rows.append((_format_value(line.get("time")), record))
    return Table.from_columns([("time", "setting"), ("record", "")], rows)


def _list_public_values(record: Mapping[str, Any]) -> list[tuple[str, str]]:
    """Format a record's values, except for the names of the host and the cluster, which can identify the author."""
    return [(key, _format_value(value)) for key, value in record.items() if key.split(".")[0] not in ("host", "slurm")]


def _describe_setting(key: str) -> tuple[str, str]:
    """Return a setting's kind (such as whether it affects the results) and docstring from the current schema."""
    if key.endswith(CODE_SUFFIX):
        return "recipe", "Hash of the code, which differs between these runs."
    if key == LAYOUT_KEY:
        return "recipe", "The order of the token cache: 1 follows the corpus, and 2 mixes it."
    if key == SOURCE_KEY:
        return "recipe", "The source and, for a branch, its update."
    if key in get_nullable_sections():
        return "recipe", "An optional section."
    leaf = leaves().get(to_schema_key(key))
    if not leaf:
        return "unknown to this version", ""
    return leaf[0].kind, leaf[0].doc.replace("\n", " ")


def _format_value(value: Any) -> str:
    if isinstance(value, (dict, list)):
        return json.dumps(value, ensure_ascii=False)
    return MISSING_VALUE_TEXT if value is None else format_setting(value)
