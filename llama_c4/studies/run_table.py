"""The table of runs: for people on a terminal, as tab-separated values for programs elsewhere."""

from __future__ import annotations

import math
import os
import re
import sys
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from itertools import chain
from pathlib import Path

from rich.cells import cell_len
from rich.console import Console
from rich.text import Text

from llama_c4.config.formatting import counted
from llama_c4.metrics import formatting
from llama_c4.results.corpus import by_corpus
from llama_c4.results.final_losses import recipes_of
from llama_c4.results.labels import labels, without_digits
from llama_c4.results.run_summary import DATA_SEED, SEED, RunSummary, scan

GAP = 2
"""Cells between two columns."""
STATE_STYLES = {"finished": "green", "diverged": "bold red", "failed": "bold red", "interrupted": "yellow"}


@dataclass(frozen=True)
class Column:
    """One column: its heading, how a run fills it for people and for programs, and what goes first when space is short.

    Attributes:
        shown: Text for people; None where the column is for programs alone.
        drop: Columns with larger numbers are left out first on a narrow terminal; 0 always stays.
        is_left: Whether texts are flush on the left side.
    """

    heading: str
    shown: Callable[[RunSummary], str] | None
    value: Callable[[RunSummary], object]
    drop: int = 0
    is_left: bool = False


def _setting(value: object) -> str:
    """A setting; a list with an entry for each worker by its ends, so that it takes no more than a column's width."""
    if isinstance(value, list) and len(value) > 2:
        return f"[{formatting.setting(value[0])}, …, {formatting.setting(value[-1])}]"
    return formatting.setting(value)


def _final_loss(run: RunSummary) -> str:
    """That of the end of the run, else a marked one of `llama-c4 evaluate`."""
    return formatting.loss(run.final_loss) if run.evaluated is None else f"{formatting.loss(run.evaluated['loss'])}*"


COLUMNS = (
    Column("run", lambda r: formatting.printable(r.name), lambda r: r.name, is_left=True),
    Column("state", lambda r: formatting.printable(r.state), lambda r: r.state, is_left=True),
    Column(
        "done",
        lambda r: formatting.percent(r.targets, r.total_targets),
        lambda r: share(r.targets, r.total_targets),
        drop=1,
    ),
    Column("update", lambda r: formatting.whole(r.update), lambda r: r.update, drop=5),
    Column("targets", lambda r: formatting.count(r.targets), lambda r: r.targets, drop=7),
    Column("budget", lambda r: formatting.count(r.total_targets), lambda r: r.total_targets, drop=8),
    Column("subset loss", lambda r: formatting.loss(r.subset_loss), lambda r: r.subset_loss, drop=3),
    Column("final loss", _final_loss, lambda r: r.final_loss),
    Column("lr", lambda r: _setting(r.lr), lambda r: r.lr, drop=4),
    Column("seed", lambda r: _setting(r.seed), lambda r: r.seed, drop=9),
    Column("targets/s", lambda r: formatting.count(r.rate), lambda r: r.rate, drop=6),
    Column("age", lambda r: formatting.age(time.time() - r.seen_at), lambda r: round(time.time() - r.seen_at), drop=2),
    Column("evaluated loss", None, lambda r: r.evaluated and r.evaluated["loss"]),
    Column("evaluated update", None, lambda r: r.evaluated and r.evaluated.get("update")),
)
HEADINGS = {*(column.heading for column in COLUMNS), "differs in", "recipe", "data seed", "corpus"}
"""Every heading that a listing can have; the loss table reader recognizes listings by them."""
GENERATED_SUFFIX = re.compile(r"-s(\d+(?:\.\.\d+)?(?:d\d+)?)-[0-9a-f]{8}$")
"""The seeds and identity digits that end a name from `config.identity.run_label`."""


def columns_of(runs: Sequence[RunSummary]) -> list[Column]:
    """Build the columns; the last lists the settings that distinguish runs named alike but for seed and identity."""
    groups: dict[str, list[RunSummary]] = {}
    for run in runs:
        groups.setdefault(without_digits(GENERATED_SUFFIX.sub("", run.name)), []).append(run)
    differs: dict[Path, str] = {}
    for alike in groups.values():
        in_name = (SEED, DATA_SEED) if all(GENERATED_SUFFIX.search(run.name) for run in alike) else ()
        found = labels([{key: value for key, value in run.settings.items() if key not in in_name} for run in alike])
        differs |= {run.path: label for run, label in zip(alike, found, strict=True)}
    is_needed = any(differs.values())
    shown = (lambda run: differs[run.path]) if is_needed else None
    names = _qualify_names(runs)
    name = replace(
        COLUMNS[0], shown=lambda run: formatting.printable(names[run.path]), value=lambda run: names[run.path]
    )
    return [name, *COLUMNS[1:], Column("differs in", shown, lambda run: differs[run.path], is_left=True)]


def _qualify_names(runs: Sequence[RunSummary]) -> dict[Path, str]:
    """Map each run to its name or, if several runs have that name, to its path below the runs' common parent."""
    counts = Counter(run.name for run in runs)
    root = os.path.commonpath([run.place.absolute().parent for run in runs]) if runs else ""
    return {run.path: run.name if counts[run.name] == 1 else os.path.relpath(run.place, root) for run in runs}


def print_runs(folder: Path) -> None:
    """Print the runs at or below a folder, best first: a table on a terminal, tab-separated values elsewhere."""
    is_first_use = folder == Path("outputs") and not folder.exists()
    runs = [] if is_first_use else ranked(scan(folder))
    if not sys.stdout.isatty():
        sys.stdout.write(tab_separated(runs))
        return
    console = Console()
    if runs:
        for line in table_lines(runs, width=console.width):
            console.print(line, soft_wrap=True)
    else:
        console.print(f"no runs in {folder} yet; `llama-c4 train` makes the first", markup=False, highlight=False)
    for note in notes(runs, width=console.width):
        console.print(Text(note, style="dim"))


def ranked(runs: Sequence[RunSummary]) -> list[RunSummary]:
    """Runs by their rank, equal ones by path."""
    return sorted(runs, key=lambda run: (run.rank, str(run.path)))


def table_lines(runs: Sequence[RunSummary], *, width: int) -> list[Text]:
    """The table for a terminal of a width, with the columns that fit.

    Names are copied from it, so they are never broken: where they leave no room for the columns that always stay, each
    has a line of its own above its numbers. One that is longer than the terminal is left to it.
    """
    columns, names_apart = fitting_columns(runs, width=width)
    beside = columns[1:] if names_apart else columns
    widths = [_width(column, runs) for column in beside]
    head = _row([(column, column.heading, "bold") for column in beside], widths)
    rows = [_row([(column, _shown(column, run), _style(column, run)) for column in beside], widths) for run in runs]
    if not names_apart:
        return [head, *rows]
    indent = " " * GAP
    own = [[Text(_shown(columns[0], run)), Text(indent) + row] for run, row in zip(runs, rows, strict=True)]
    return [Text(columns[0].heading, style="bold"), Text(indent) + head, *chain.from_iterable(own)]


def fitting_columns(runs: Sequence[RunSummary], *, width: int) -> tuple[list[Column], bool]:
    """The columns that a width has room for, and whether names stand on lines of their own. Empty ones go first."""
    columns = [column for column in columns_of(runs) if column.shown is not None]
    widths = {column.heading: _width(column, runs) for column in columns}
    drops = {
        column.heading: math.inf if {_shown(column, run) for run in runs} == {formatting.MISSING} else column.drop
        for column in columns
    }

    def needed(beside: Sequence[Column]) -> int:
        return sum(widths[column.heading] + GAP for column in beside) - GAP

    names_apart = needed([column for column in columns if not drops[column.heading]]) > width
    while needed(columns[1:]) + GAP > width if names_apart else needed(columns) > width:
        least = max(columns, key=lambda column: drops[column.heading])
        if not drops[least.heading]:
            break
        columns.remove(least)
    return columns, names_apart


def _shown(column: Column, run: RunSummary) -> str:
    return column.shown(run) if column.shown else ""


def _width(column: Column, runs: Sequence[RunSummary]) -> int:
    return max(cell_len(text) for text in (column.heading, *(_shown(column, run) for run in runs)))


def _row(cells: Sequence[tuple[Column, str, str]], widths: Sequence[int]) -> Text:
    line = Text()
    for (column, text, style), width in zip(cells, widths, strict=True):
        room = " " * (width - cell_len(text))
        line.append("" if column.is_left else room).append(text, style=style).append(room if column.is_left else "")
        line.append(" " * GAP)
    line.rstrip()
    return line


def _style(column: Column, run: RunSummary) -> str:
    return STATE_STYLES.get(run.state.split()[0], "cyan") if column.heading == "state" else ""


def notes(runs: Sequence[RunSummary], *, width: int) -> list[str]:
    """What the table cannot say: columns left out, states that are guesses, damaged files."""
    fitting = [column.heading for column in fitting_columns(runs, width=width)[0]] if runs else []
    left_out = [c.heading for c in COLUMNS if runs and c.shown and c.heading not in fitting]
    said = [f"left out at this width: {', '.join(left_out)}"] if left_out else []
    if any(run.state.endswith("?") for run in runs):
        said.append("?: started on another machine; whether it lives cannot be seen from here")
    if any(run.evaluated for run in runs):
        said.append("*: not from the end of the run, but by `llama-c4 evaluate` of its furthest state")
    if rivals := _rivals(runs):
        said.append(f"order: {counted(rivals, 'other recipe')} may be as good as the best; llama-c4 card says more")
    return said + [f"damaged: {formatting.printable(fault)}" for run in runs for fault in run.faults]


def _rivals(runs: Sequence[RunSummary]) -> int:
    """How many recipes cannot be told from the best one; 0 where no seeds say how far luck reaches."""
    corpora = list(by_corpus(runs).values())
    recipes = recipes_of(corpora[0]) if len(corpora) == 1 else []
    if len(recipes) < 2 or all(len(recipe.losses) < 2 for recipe in recipes):
        return 0
    from llama_c4.studies.ranking import ranking_of  # numpy takes a while, which a plain list should not pay

    return len(ranking_of({recipe.label: recipe.losses for recipe in recipes}).rivals)


def tab_separated(runs: Sequence[RunSummary]) -> str:
    """One line a run and one for the headings; numbers in full, nan and inf by these words, an empty cell for none."""
    recipes = {run.path: recipe.label or recipe.runs[0].name for recipe in recipes_of(runs) for run in recipe.runs}
    corpora = {run.path: name for name, group in by_corpus(runs).items() for run in group}
    columns = [
        *columns_of(runs),
        Column("recipe", None, lambda run: recipes[run.path]),
        Column("data seed", None, lambda run: run.settings.get(DATA_SEED)),
        Column("corpus", None, lambda run: corpora[run.path]),
    ]
    rows = [[column.heading for column in columns], *([_cell(column.value(run)) for column in columns] for run in runs)]
    return "".join("\t".join(row) + "\n" for row in rows)


def _cell(value: object) -> str:
    """A value; text that a spreadsheet would take for a formula has an apostrophe before it, which makes it text."""
    text = "" if value is None else formatting.printable(str(value))
    return f"'{text}" if isinstance(value, str) and text.startswith(("=", "+", "-", "@")) else text


def share(part: float | None, total: float | None) -> float | None:
    """Part of a total, from 0 to 1."""
    return None if part is None or not total else part / total
