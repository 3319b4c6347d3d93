"""The parts of the page that are about runs: cards of numbers, the table of runs, and what each run was."""

from __future__ import annotations

import json
import shlex
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from llama_c4.config.compose import load_config
from llama_c4.config.dotted_keys import flat
from llama_c4.config.errors import ConfigError
from llama_c4.config.fields import leaves, setting_of
from llama_c4.config.formatting import duration
from llama_c4.config.overrides.from_config import override, overrides_of
from llama_c4.metrics import formatting
from llama_c4.published.linked_folder import is_foreign
from llama_c4.report.markup import NOTHING, Markup, element, together
from llama_c4.report.plotting.palette import stroke
from llama_c4.results.labels import differing, said
from llama_c4.results.run_summary import RunSummary

# Outlines of matplotlib's markers in a box of 30 x 12 around (15, 6).
MARKER_PATHS = {
    "o": "M11 6a4 4 0 1 0 8 0a4 4 0 1 0-8 0z",
    "s": "M11.5 2.5h7v7h-7z",
    "^": "M15 1.5l4.5 8.5h-9z",
    "D": "M15 1l5 5l-5 5l-5-5z",
    "v": "M15 10.5l4.5-8.5h-9z",
    "P": "M13.5 1.5h3v3h3v3h-3v3h-3v-3h-3v-3h3z",
}


MAX_DETAILS, FEW_DETAILS = 50, 10
"""Runs whose details a page has at most, and how many where there are more."""


def state_badge(run: RunSummary) -> Markup:
    is_bad = run.is_diverged or run.state == "failed"
    return element("span.state bad" if is_bad else "span.state", formatting.printable(run.state))


def look_key(index: int) -> Markup:
    """The look of the curve at an index, for a legend."""
    look = stroke(index)
    dashes = {"stroke-dasharray": " ".join(f"{2 * dash:g}" for dash in look.dashes)} if look.dashes else {}
    colour = f"var(--{look.colour})"
    line = element("path", attributes={"d": "M0 6h30", "stroke": colour, "stroke-width": "2", **dashes})
    marker = element("path", attributes={"d": MARKER_PATHS[look.marker], "fill": colour})
    return element("svg.key", line, marker, attributes={"viewBox": "0 0 30 12", "aria-hidden": "true"})


def cards(run: RunSummary) -> Markup:
    """The numbers one looks for first."""
    measured = run.evaluated or run.headline
    scope = "whole validation split" if run.final_loss is not None else "subset, latest"
    if run.evaluated:
        scope = f"whole validation split, by `llama-c4 evaluate` after update {run.evaluated.get('update')}"
    non_embedding = run.environment.get("non_embedding_parameters")
    training, elapsed = run.seconds("training_seconds"), run.seconds("elapsed_seconds")
    shown = [
        ("loss", formatting.loss(measured.get("loss")), f"nats per target, {scope}"),
        ("perplexity", formatting.count(measured.get("perplexity")), scope),
        ("bits per byte", formatting.loss(measured.get("bits_per_byte")), scope),
        (
            "targets",
            formatting.count(run.targets),
            f"of {formatting.count(run.total_targets)}; {formatting.whole(run.update)} updates",
        ),
        (
            "parameters",
            formatting.count(run.num_parameters),
            f"unique; {formatting.count(non_embedding)} without the embedding",
        ),
        ("rate", formatting.count(run.rate), "targets per second, median window"),
        ("peak memory", formatting.memory(run.peak_memory_bytes), "of training"),
        ("time", duration(training), f"of training; {duration(elapsed)} in all"),
    ]
    if losses := run.worker_losses:
        spread = f"of packed workers, losses {formatting.loss(min(losses))} to {formatting.loss(max(losses))}"
        shown.insert(3, ("workers", formatting.whole(run.settings.get("topology.num_workers")), spread))
    return element("dl.cards", [card(*one) for one in shown])


def card(name: str, value: str, remark: str) -> Markup:
    return element("div", element("dt", name), element("dd", value), element("dd.muted", remark))


def differing_settings(runs: Sequence[RunSummary]) -> list[str]:
    """Dotted keys that are not the same in all runs, but for `run.*`; the names of variants come first."""
    return sorted(differing([run.settings for run in runs]), key=lambda key: not key.endswith(".name"))


def runs_table(runs: Sequence[RunSummary], looks: Mapping[Path, int]) -> Markup:
    """One row a run, best first, with the settings in which the runs differ, and the look of those that are drawn."""
    keys = differing_settings(runs)
    headings = [element("th", "run"), element("th", "state")]
    headings += [element("th.number", word) for word in ("final loss", "subset loss", "done")]
    headings += [element("th", key) for key in keys]
    headings += [element("th.number", word) for word in ("targets/s", "training")]
    rows = [_row(run, looks.get(run.path), keys) for run in runs]
    return scrolling(element("thead", element("tr", headings)), element("tbody", rows))


def _row(run: RunSummary, look: int | None, keys: Sequence[str]) -> Markup:
    progress = formatting.percent(run.targets, run.total_targets)
    losses = (final_loss(run), formatting.loss(run.subset_loss), progress)
    speed = (formatting.count(run.rate), duration(run.seconds("training_seconds")))
    return element(
        "tr",
        element("td.name", NOTHING if look is None else look_key(look), formatting.printable(run.name)),
        element("td", state_badge(run)),
        [element("td.number", text) for text in losses],
        [element("td.setting", said(run.settings, key)) for key in keys],
        [element("td.number", text) for text in speed],
    )


def final_loss(run: RunSummary) -> str:
    """That of the end of the run, else one of `llama-c4 evaluate` with its update."""
    if run.evaluated is None:
        return formatting.loss(run.final_loss)
    return f"{formatting.loss(run.evaluated['loss'])} (evaluated after update {run.evaluated.get('update')})"


def scrolling(*parts: str | Iterable[str]) -> Markup:
    """A table that scrolls by itself where it is wider than the page."""
    return element("div.scroll", element("table", *parts), attributes={"tabindex": "0"})


def run_details(runs: Sequence[RunSummary]) -> Markup:
    """What each run was: open when there is one, folded when there are several, of many the best."""
    shown = runs if len(runs) <= MAX_DETAILS else runs[:FEW_DETAILS]
    left_out = (
        f"Of the best {len(shown)} of {len(runs):,} runs. Those of any other: llama-c4 report RUN --out FILE.html"
    )
    note = element("p.muted", left_out) if len(shown) < len(runs) else NOTHING
    return together(element("h2", "Details"), note, [_details(run, len(runs) == 1) for run in shown])


def _details(run: RunSummary, alone: bool) -> Markup:
    title = "Settings, environment, lineage" if alone else formatting.printable(run.name)
    message = run.status.get("message")
    return element(
        "details",
        element("summary", title),
        element("p", "Status: ", state_badge(run), f" {formatting.printable(str(message))}" if message else ""),
        element("p.muted", formatting.printable(str(run.place))),
        NOTHING if alone else cards(run),
        element("h3", "How to reproduce"),
        _reproduce(run),
        element("h3", f"Starts of this run: {len(run.lineage)}"),
        _lineage(run),
        _folded("Settings", _settings(run)),
        _folded("Environment", _pairs(flat(run.environment))),
        attributes={"open": ""} if alone else {},
    )


def _folded(title: str, content: Markup) -> Markup:
    return element("details", element("summary", title), content)


def _reproduce(run: RunSummary) -> Markup:
    """The commands that prepare the data and train the same again, in a folder of its own."""
    if run.published is not None and is_foreign(run.published):
        return element("p.muted", "By the program that trained it.")
    try:
        overrides = overrides_of(load_config(run.path))
    except ConfigError as error:
        return element("p.muted", "This version cannot run these settings: ", formatting.printable(str(error)))
    words = shlex.join(overrides)
    name = shlex.quote(override("run.name", f"{run.place.name}-again"))
    return element("pre", f"{_code(run)}llama-c4 prepare {words}\nllama-c4 train {words} {name}")


def _code(run: RunSummary) -> str:
    git = run.environment.get("git") or {}
    if not git.get("commit"):
        return ""
    changed = ", which had changes that were not committed" if git.get("dirty") else ""
    return f"# at commit {formatting.printable(str(git['commit']))}{changed}\n"


def _lineage(run: RunSummary) -> Markup:
    if not run.lineage:
        return element("p.muted", "No lineage.jsonl.")
    keys = list(dict.fromkeys(key for line in run.lineage for key in line))
    rows = [element("tr", [element("td", _plain(line.get(key))) for key in keys]) for line in run.lineage]
    return scrolling(element("thead", element("tr", [element("th", key) for key in keys])), element("tbody", rows))


def _settings(run: RunSummary) -> Markup:
    rows = [
        element("tr", element("td.setting", key), element("td.setting", formatting.setting(value)), *_meaning(key))
        for key, value in run.settings.items()
    ]
    headings = [element("th", word) for word in ("setting", "value", "kind", "meaning")]
    return scrolling(element("thead", element("tr", headings)), element("tbody", rows))


def _meaning(key: str) -> tuple[Markup, Markup]:
    """Kind and docstring of a setting, where the schema of today has it."""
    known = leaves().get(setting_of(key))
    kind, doc = (known[0].kind, known[0].doc) if known else ("not known to this version", "")
    return element("td", kind), element("td.muted", doc)


def _pairs(values: Mapping[str, Any]) -> Markup:
    rows = [element("tr", element("td.setting", key), element("td", _plain(value))) for key, value in values.items()]
    return scrolling(element("tbody", rows)) if rows else element("p.muted", "Nothing is recorded.")


def _plain(value: Any) -> str:
    if isinstance(value, (dict, list)):
        return formatting.printable(json.dumps(value, ensure_ascii=False))
    return formatting.MISSING if value is None else formatting.setting(value)
