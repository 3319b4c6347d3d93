"""Anybody's losses as a table: a text file with the columns recipe, seed and loss."""

from __future__ import annotations

import codecs
import csv
import math
import re
from collections.abc import Iterator, Sequence
from pathlib import Path

from llama_c4.config.errors import DataError
from llama_c4.config.wording import visible
from llama_c4.evidence.noise import pooled_deviations
from llama_c4.report.study import Draw, LossTable
from llama_c4.report.table_options import TableOptions

_DELIMITERS = "\t;,"
_MARKS = ((codecs.BOM_UTF8, "utf-8-sig"), (codecs.BOM_UTF16_LE, "utf-16"), (codecs.BOM_UTF16_BE, "utf-16"))
_EXAMPLE = "recipe,seed,loss"
_DIVERGED = {"nan", "inf", "+inf", "-inf", "infinity", "diverged"}


def read_table(path: Path, options: TableOptions | None = None, *, over: str | None = None) -> LossTable:
    """The losses of a table with a line for each run, or for each recipe with a number of `seeds`.

    Columns are separated by commas, semicolons or tabs and may stand in any order among others. A loss may have a
    decimal comma, and is `nan` where the run diverged. With `seeds` in the place of `seed`, losses are means over so
    many; `sd`, where it is there, is their standard deviation and tells the noise.

    Raises:
        DataError: It is no such table; the message names the line.
    """
    rows = _rows(path)
    number, head = next(rows, (1, []))
    places = {name.strip().lower(): place for place, name in enumerate(head)}
    options = options or TableOptions()
    settings = [*options.recipe_column, *([over] if over and over.lower() in places else [])]
    named = [("seed", options.seed_column), ("loss", options.loss_column), ("status", options.status_column)]
    for role, name in [*named, *(("recipe", name) for name in settings)]:
        if name and name.lower() not in places:
            raise DataError(f"--{role}-column {name}: {path} has no such column; expected one of {', '.join(head)}")
        if name:
            places[role] = places[name.lower()]
    is_mean = "seed" not in places and "seeds" in places
    if missing := [name for name in ("recipe", "seeds" if is_mean else "seed", "loss") if name not in places]:
        found = ", ".join(visible(name.strip()) for name in head[:8]) or "nothing"
        raise DataError(f"{path}, line {number}: no column {', '.join(missing)}; it has {found}; begin with {_EXAMPLE}")
    losses: dict[str, dict[Draw, float]] = {}
    scatter: list[tuple[float, float, int]] = []
    for number, row in rows:
        where = f"{path}, line {number}"
        if len(row) != len(head):
            way = "; numbers with a decimal comma need semicolons between the columns" if len(row) > len(head) else ""
            raise DataError(f"{where}: {len(row)} cells under {len(head)} headings{way}")
        cells = {name: row[place].strip() for name, place in places.items()}
        recipe, loss = cells["recipe"], _loss(cells["loss"], where)
        recipe = " ".join(f"{name}={cells[name.lower()]}" for name in dict.fromkeys(settings)) or recipe
        if not recipe:
            raise DataError(f"{where}: no recipe; give it a name")
        own = losses.setdefault(recipe, {})
        if is_mean:
            if own:
                raise DataError(f"{where}: recipe {recipe} has a mean already; give each line a recipe of its own")
            seeds = _count(cells["seeds"], where)
            own |= {Draw(str(seed), recipe): loss for seed in range(1, seeds + 1)}
            if cells.get("sd"):
                scatter.append((loss, _loss(cells["sd"], where), seeds))
            continue
        draw = Draw(cells["seed"])
        if not draw.seed:
            raise DataError(f"{where}: no seed; number the runs of a recipe")
        if draw in own:
            raise DataError(
                f"{where}: recipe {recipe} has seed {draw.seed} already; write all settings that differ into recipe"
            )
        own[draw] = loss
    if not losses:
        raise DataError(f"{path}: has no line behind its headings")
    return LossTable(losses, measured=path.name, noise=pooled_deviations(scatter), is_mean=is_mean)


def _rows(path: Path) -> Iterator[tuple[int, Sequence[str]]]:
    """(line, cells) of the lines that are not empty."""
    data = path.read_bytes()
    encoding = next((name for mark, name in _MARKS if data.startswith(mark)), "utf-8")
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError as error:
        raise DataError(
            f"{path}: is no text in UTF-8 or UTF-16 (byte {error.start}); save it as CSV in UTF-8"
        ) from None
    if "\0" in text:
        raise DataError(f"{path}: is no text, but has zero bytes; save it as CSV in UTF-8")
    lines = re.split("\r\n|\n|\r", text)
    head = next((line for line in lines if line.strip()), "")
    delimiter = next((mark for mark in _DELIMITERS if mark in head), ",")
    reader = csv.reader((f"{line}\n" for line in lines), delimiter=delimiter, skipinitialspace=True)
    try:
        for row in reader:
            if any(cell.strip() for cell in row):
                yield reader.line_num, row
    except csv.Error as error:
        raise DataError(f"{path}, line {reader.line_num}: {error}") from None


def _loss(text: str, where: str) -> float:
    """A number with a decimal point or comma; NaN of a run that diverged."""
    if text.lower() in _DIVERGED:
        return math.nan
    try:
        return float(text.replace(",", ".") if text.count(",") == 1 and "." not in text else text)
    except ValueError:
        said = visible(text) or "nothing"
        raise DataError(f"{where}: the loss is {said}; type a number, or nan for a run that diverged") from None


def _count(text: str, where: str) -> int:
    if not text.isdecimal() or int(text) < 1:
        raise DataError(f"{where}: seeds is {visible(text) or 'nothing'}; type how many runs the mean is of, from 1 on")
    return int(text)
