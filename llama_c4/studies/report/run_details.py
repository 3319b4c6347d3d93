"""Render the per-run parts of the report: metric cards, the run table, and each run's settings and attempts."""

from __future__ import annotations

import json
import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from llama_c4.config.conf_files import CONFIG_PATH
from llama_c4.config.dotted_keys import flatten_keys
from llama_c4.config.errors import ConfigError
from llama_c4.config.fields import leaves, to_schema_key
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
from llama_c4.storage.checkpoint.run_folder import ACCEPTED_KEY
from llama_c4.studies.published.linked_folder import is_foreign
from llama_c4.studies.report.markup import (
    EMPTY_MARKUP,
    Markup,
    element,
    escape_multiline,
    join_markup,
    render_legend_key,
    render_table,
)
from llama_c4.studies.results.labels import find_differing_keys, format_setting_value, spell_key
from llama_c4.studies.results.run_summary import CODE_SUFFIX, SOURCE_KEY, RunSummary

MAX_DETAILS, TRUNCATED_DETAILS = 50, 10
"""A report with more than `MAX_DETAILS` runs shows details only for the best `TRUNCATED_DETAILS`."""


def render_state_badge(run: RunSummary) -> Markup:
    is_bad = run.is_diverged or run.state == "failed"
    return element("span.state bad" if is_bad else "span.state", run.state)


def render_metric_cards(run: RunSummary) -> Markup:
    """Render a run's key metrics."""
    evaluation = run.evaluated or run.main_evaluation
    is_full = run.final_loss is not None or run.result.get("loss") is not None
    scope = "full validation split" if is_full else "latest validation subset"
    if run.evaluated:
        scope = f"full validation split, from `llama-c4 evaluate` after update {run.evaluated.get('update')}"
    non_embedding_parameters = run.environment.get("non_embedding_parameters")
    training_seconds, elapsed_seconds = run.seconds("training_seconds"), run.seconds("elapsed_seconds")
    items = [
        ("loss", format_loss(evaluation.get("loss")), f"nats per token, {scope}"),
        ("perplexity", format_compact(evaluation.get("perplexity")), scope),
        ("bits per byte", format_loss(evaluation.get("bits_per_byte")), scope),
        (
            "targets",
            format_compact(run.targets),
            f"of {format_compact(run.total_targets)}; {format_integer(run.update)} updates",
        ),
        (
            "parameters",
            format_compact(run.num_parameters),
            f"unique; {format_compact(non_embedding_parameters)} without the embedding",
        ),
        ("throughput", format_compact(run.throughput), "targets per second, median over windows"),
        ("peak memory", format_memory(run.peak_memory_bytes), "during training"),
        ("time", format_duration(training_seconds), f"training; {format_duration(elapsed_seconds)} in total"),
    ]
    if losses := run.worker_losses:
        loss_range = f"packed; losses from {format_loss(min(losses))} to {format_loss(max(losses))}"
        items.insert(3, ("workers", format_integer(run.settings.get("topology.num_workers")), loss_range))
    return element("dl.cards", [render_metric_card(*item) for item in items])


def render_metric_card(name: str, value: str, remark: str) -> Markup:
    return element("div", element("dt", name), element("dd", value), element("dd.muted", remark))


def find_table_keys(runs: Sequence[RunSummary]) -> list[str]:
    """List the dotted keys, except `run.*`, whose values differ between runs, with `*.name` keys first."""
    keys = find_differing_keys([_get_table_settings(run) for run in runs])
    return sorted(keys, key=lambda key: not key.endswith(".name"))


def _get_table_settings(run: RunSummary) -> dict[str, Any]:
    """Return a run's settings with its source as it was typed, which distinguishes the parents of one recipe."""
    sources = {key: run.other_settings.get(key) for key in ("training.init_from", "training.branch_from")}
    return {key: value for key, value in run.settings.items() if key != SOURCE_KEY} | sources


def render_runs_table(runs: Sequence[RunSummary], style_indices: Mapping[Path, int]) -> Markup:
    """Render one row per run, with the settings that differ and a legend key for each plotted run."""
    keys = find_table_keys(runs)
    columns = [("run", "name"), ("state", ""), ("final loss", "number"), ("subset loss", "number"), ("done", "number")]
    columns += [*((spell_key(key), "setting") for key in keys), ("targets/s", "number"), ("training", "number")]
    return render_table(columns, [_format_row(run, style_indices.get(run.path), keys) for run in runs], noun="runs")


def _format_row(run: RunSummary, style_index: int | None, keys: Sequence[str]) -> list[str]:
    legend_key, settings = "" if style_index is None else render_legend_key(style_index), _get_table_settings(run)
    if (evaluation := run.evaluated) is None:
        final_loss = format_loss(run.final_loss)
    else:
        final_loss = f"{format_loss(evaluation['loss'])} (evaluated after update {evaluation.get('update')})"
    return [
        *(join_markup(legend_key, run.name), render_state_badge(run)),
        *(final_loss, format_loss(run.subset_loss)),
        format_percent(run.targets, run.total_targets),
        *(format_setting_value(settings, key) for key in keys),
        *(format_compact(run.throughput), format_duration(run.seconds("training_seconds"))),
    ]


def render_run_details(runs: Sequence[RunSummary]) -> Markup:
    """Render the details section: expanded for one run, collapsed for several, and truncated for many."""
    detailed_runs = runs if len(runs) <= MAX_DETAILS else runs[:TRUNCATED_DETAILS]
    selection_note = (
        f"Showing the best {len(detailed_runs)} of {len(runs):,} runs. For another: llama-c4 report RUN --out FILE.html"
    )
    note = element("p.muted", selection_note) if len(detailed_runs) < len(runs) else EMPTY_MARKUP
    return join_markup(element("h2", "Details"), note, [_render_details(run, len(runs) == 1) for run in detailed_runs])


def _render_details(run: RunSummary, is_only_run: bool) -> Markup:
    title = "Settings, environment, lineage" if is_only_run else run.name
    message = run.status.get("message")
    return element(
        "details",
        element("summary", title),
        element(
            "p",
            "Status: ",
            render_state_badge(run),
            f" {message}" if message else "",
        ),
        element("p.muted", str(run.display_path)),
        _render_origin(run),
        EMPTY_MARKUP if is_only_run else render_metric_cards(run),
        element("h3", "How to reproduce"),
        _render_reproduction(run),
        element("h3", f"Attempts: {sum(ACCEPTED_KEY not in line for line in run.lineage)}"),
        _render_lineage(run),
        _render_collapsed("Settings", _render_settings(run)),
        _render_collapsed("Environment", _render_key_values(flatten_keys(run.environment))),
        attributes={"open": ""} if is_only_run else {},
    )


def _render_origin(run: RunSummary) -> Markup:
    if (origin := run.origin) is None:
        return EMPTY_MARKUP
    if origin.kind == "init":
        return element("p", f"Initialized from the weights of {origin.source}.")
    return element("p", f"Branched from {origin.source} after update {origin.update:,} ({origin.targets:,} targets).")


def _render_collapsed(title: str, content: Markup) -> Markup:
    return element("details", element("summary", title), content)


def _render_reproduction(run: RunSummary) -> Markup:
    """Render the commands that prepare the data and repeat the run under a new name."""
    if run.published is not None and is_foreign(run.published):  # trained by another program
        return element("p.muted", "Use the program that trained this run.")
    try:
        overrides = to_overrides(load_config(run.path))
    except ConfigError as error:
        return element("p.muted", "This version cannot run these settings: ", str(error))
    args, saved = shlex.join(overrides), shlex.quote(f"{CONFIG_PATH}={run.display_path}")
    name = shlex.quote(format_override("run.name", f"{run.display_path.name}-again"))
    commands = f"llama-c4 prepare {args}\nllama-c4 train {args} {name}"
    if (git := run.environment.get("git") or {}).get("commit"):
        changed = ", with uncommitted changes" if git.get("dirty") else ""
        commands = f"# at commit {escape_control_characters(str(git['commit']))}{changed}\n{commands}"
    short = escape_multiline(f"llama-c4 prepare {saved}\nllama-c4 train {saved} {name}")
    return element(
        "div",
        element("pre", short),
        _render_collapsed("Without the run folder", element("pre", escape_multiline(commands))),
    )


def _render_lineage(run: RunSummary) -> Markup:
    if not run.lineage:
        return element("p.muted", "No lineage.jsonl.")
    keys = list(dict.fromkeys(key for line in run.lineage for key in line))
    rows = [[_format_value(line.get(key)) for key in keys] for line in run.lineage]
    return render_table([(key, "") for key in keys], rows)


def _render_settings(run: RunSummary) -> Markup:
    settings = {**run.settings, **run.other_settings}
    rows = [(spell_key(key), format_setting(x), *_describe_setting(key)) for key, x in settings.items()]
    return render_table([("setting", "setting"), ("value", "setting"), ("kind", ""), ("meaning", "muted")], rows)


def _describe_setting(key: str) -> tuple[str, str]:
    """Return a setting's kind (such as whether it affects the results) and docstring from the current schema."""
    if key.endswith(CODE_SUFFIX):
        return "recipe", "Hash of the code, which differs between these runs."
    if key == SOURCE_KEY:
        return "recipe", "The source and, for a branch, its update."
    leaf = leaves().get(to_schema_key(key))
    return (leaf[0].kind, escape_multiline(leaf[0].doc)) if leaf else ("unknown to this version", "")


def _render_key_values(values: Mapping[str, Any]) -> Markup:
    rows = [(key, _format_value(value)) for key, value in values.items()]
    return render_table([("", "setting"), ("", "")], rows) if rows else element("p.muted", "Not recorded.")


def _format_value(value: Any) -> str:
    if isinstance(value, (dict, list)):
        return json.dumps(value, ensure_ascii=False)
    return MISSING_VALUE_TEXT if value is None else format_setting(value)
