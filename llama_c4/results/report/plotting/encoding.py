"""Find the settings that a set of runs sweeps, group the runs by them, and map them to colours, dashes and labels."""

import math
import re
from collections.abc import Hashable, Iterable, Mapping, Sequence
from itertools import chain
from pathlib import Path
from typing import Any

from llama_c4.config.fields import leaves
from llama_c4.config.formatting import MISSING_VALUE_TEXT, format_compact, format_setting
from llama_c4.config.identity import CHOICES_KEY
from llama_c4.results.curve_frame import SETTINGS_COLUMN, to_column
from llama_c4.results.report.plotting.palette import (
    DASHES,
    MARKERS,
    NUM_HUES,
    LineStyle,
    get_line_style,
    get_ordered_style,
)
from llama_c4.results.report.plotting.spec import Plot
from llama_c4.results.runs.labels import STUDY_KEYS, format_label, select_label_settings
from llama_c4.results.runs.presets import select_effective_groups
from llama_c4.results.runs.run_summary import RunSummary, defines_recipe
from llama_c4.results.runs.setting_values import Settings, determines
from llama_c4.results.scaling.observations import BUDGET_KEYS
from llama_c4.storage.study_roles import STUDY_COLUMNS

Row = Mapping[str, Any]
"""The columns of one run; see `curve_frame.describe_run`."""
Rows = Mapping[Path, Row]
"""Run folder → its columns."""
Level = tuple[Any, ...]
"""A run's values of some columns; `...` if it has no such setting."""
Legend = Sequence[tuple[LineStyle, str]]

SCALE_COLUMN = "size and budget"
SIZE_COLUMNS = ("model", "size")
_IDENTITY_COLUMNS = ("run", "path", "seed", "state", "parameters", *STUDY_COLUMNS)
_TEXT_COLUMNS = ("run", "path", "state", "role", "corpus", "line")
"""The columns whose values need no key in a legend."""


def is_number(value: object) -> bool:
    return isinstance(value, (int, float)) and not isinstance(value, bool) and math.isfinite(value)


def get_level(row: Row, keys: Iterable[str]) -> Level:
    return tuple(row.get(key, ...) for key in keys)


def list_levels(rows: Iterable[Row], keys: Sequence[str]) -> list[Level]:
    """List the distinct values of some columns in natural order, in which `50m` precedes `250m`."""

    def order(value: Any) -> tuple[bool, list[Any], str]:
        if is_number(value):
            return False, [value], repr(value)
        parts = re.split(r"(\d+)", str(value).lower())  # the digits are at the odd indices
        natural = [int(part) if index % 2 else part for index, part in enumerate(parts)]
        return True, natural, repr(value)

    levels = {get_level(row, keys) for row in rows}
    return sorted(levels, key=lambda level: [order(value) for value in level])


def order_levels(rows: Sequence[Row], keys: Sequence[str]) -> list[Level]:
    """List the distinct values of some columns. If the first names models, as in `s` and `m`, they ascend in size."""
    levels = list_levels(rows, keys)
    if not keys or keys[0] not in SIZE_COLUMNS:
        return levels
    sizes: dict[Hashable, float] = {}
    for row in rows:
        name = get_level(row, keys)[0]
        sizes[name] = min(sizes.get(name, math.inf), row["parameters"] or math.inf)
    return sorted(levels, key=lambda level: sizes[level[0]])


def group_by_level(runs: Sequence[RunSummary], rows: Rows, keys: Sequence[str]) -> list[list[RunSummary]]:
    """Group runs by some columns, in the order of their values, so that no figure depends on the runs' ranking."""
    levels = order_levels([rows[run.path] for run in runs], keys)
    groups: dict[Level, list[RunSummary]] = {level: [] for level in levels}
    for run in sorted(runs, key=lambda run: run.path):
        groups[get_level(rows[run.path], keys)].append(run)
    return list(groups.values())


def find_varying_keys(rows: Sequence[Row]) -> list[str]:
    """List the config groups and recipe settings in which runs differ. A list is represented by its elements."""
    varying = []
    for key in dict.fromkeys(chain.from_iterable(rows)):
        if key in _IDENTITY_COLUMNS or not defines_recipe(key, is_full_batch=True):
            continue
        values = {None if f"{key}.0" in row else row.get(key) for row in rows}
        if len(values) > 1:
            varying.append(key)

    # Keys with a dot are settings, and all of them count. The others are config groups.
    # A run that did not record its choices lacks most groups, which is not a difference.
    older = [row for row in rows if not row.get(CHOICES_KEY)]
    groups = []
    for key in varying:
        if "." not in key and all(key in row for row in older):
            groups.append(key)
    if groups:
        groups = select_effective_groups([row[SETTINGS_COLUMN] for row in rows], groups)
    return [key for key in varying if "." in key or key in groups]


def _select_label_columns(rows: Sequence[Row]) -> tuple[list[Settings], dict[str, str]]:
    """Return the runs' named settings, and column → key for the settings that their labels show in tables."""
    recipes = []
    for row in rows:
        stored = row[SETTINGS_COLUMN]
        recipe_keys = [key for key in stored if key.startswith("run.") or defines_recipe(key, is_full_batch=False)]
        recipes.append({key: stored[key] for key in recipe_keys})
    named, keys = select_label_settings(recipes)
    return named, {to_label_column(key): key for key in keys}


def to_label_column(key: str) -> str:
    """Map a key of a label to its column, such as `optim` for `optim.name`."""
    if key in STUDY_KEYS:
        return key.removeprefix("run.")
    if key.endswith(".name") and key.count(".") == 1:
        return key.removesuffix(".name")
    return to_column(key)


def apply_names(rows: Mapping[Path, Row]) -> dict[Path, Row]:
    """Give config groups and classes the names that they have in the runs' labels, such as `optim=Lion`."""
    named, columns = _select_label_columns(list(rows.values()))
    renamed: dict[Path, Row] = {}
    for (path, row), settings in zip(rows.items(), named, strict=True):
        names = {column: settings[key] for column, key in columns.items() if isinstance(settings.get(key), str)}
        renamed[path] = {**row, **names}
    return renamed


def find_swept_keys(recipes: Sequence[Row], given: Sequence[str] = ()) -> list[str]:
    """Find columns that, together with `given`, distinguish the recipes. Those of the recipes' labels are preferred.

    A column that follows from the earlier ones is left out, such as the tuned learning rate of each optimizer.
    """
    _, label_columns = _select_label_columns(recipes)
    candidates = list(label_columns)
    keys = list(given)
    if "parameters" in given:  # a line joins the sizes of one arm and token budget
        if "arm" in candidates and "arm" not in given:
            keys.append("arm")
        if "size" in candidates:
            candidates.remove("size")
            candidates = [*BUDGET_KEYS, *candidates]

    given_lists = set()  # such as `optim.betas` for `optim.betas.1`
    for key in given:
        list_key, _, index = key.rpartition(".")
        if index.isdecimal():
            given_lists.add(list_key)

    for key in [*candidates, *find_varying_keys(recipes)]:
        if key not in given_lists and not determines(recipes, keys, key):
            keys.append(key)
    return keys[len(given) :]


def add_implied_keys(recipes: Sequence[Row], keys: Sequence[str], shown: Sequence[str]) -> list[str]:
    """Extend a legend's columns by the parts of the recipes' labels that follow from them. This splits no line.

    Args:
        shown: The columns that the figure shows in another way.
    """
    extended = list(keys)
    _, label_columns = _select_label_columns(recipes)
    for key in label_columns:
        if key not in extended and determines(recipes, keys, key) and not determines(recipes, shown, key):
            extended.append(key)
    return extended


def format_column_value(key: str, value: Any) -> str:
    if value is None or value is ...:
        return MISSING_VALUE_TEXT
    if key == "parameters":
        return format_compact(value)
    return format_setting(value).removeprefix(f"{key}=")


def format_level(keys: Sequence[str], level: Level) -> str:
    """Format values as a table's label would, as in `adamw lr=0.004`."""
    values = {}
    for column, value in zip(keys, level, strict=True):
        key = column
        if f"run.{column}" in STUDY_KEYS:
            key = f"run.{column}"
        elif column in _TEXT_COLUMNS or f"{column}.name" in leaves():
            key = f"{column}.name"
        values[key] = format_column_value(column, value) if column == "parameters" else value

    scale = values.pop(SCALE_COLUMN, "")  # a label would shorten it
    ordered = [key for key in STUDY_KEYS if key in values]
    ordered += [key for key in values if "." not in key or key.endswith(".name")]
    ordered += [key for key in values if key not in ordered]
    label = format_label({key: value for key, value in values.items() if value is not ...}, ordered)
    return f"{scale} {label}".strip()


def choose_hue_and_style(plot: Plot, recipes: Sequence[Row], swept: list[str]) -> tuple[list[str], list[str]]:
    """Choose the columns that colours and dashes follow. Of two swept settings, that with more values gets colours."""
    if plot.hue or plot.style:
        hue_keys = [plot.hue] if plot.hue else []
        style_keys = [plot.style] if plot.style else []
        return hue_keys, style_keys
    if len(swept) == 2 and plot.x != "parameters":
        style, hue = sorted(swept, key=lambda key: len(list_levels(recipes, [key])))
        if len(list_levels(recipes, [style])) <= len(DASHES):
            return [hue], [style]
    is_crowded = plot.is_response and plot.x != "parameters" and len(list_levels(recipes, swept)) > NUM_HUES
    if is_crowded:
        return swept[:1], []
    return swept, []


def assign_styles(rows: Sequence[Row], hue: Sequence[str], style: Sequence[str]) -> tuple[list[LineStyle], Legend]:
    """Return each row's style, and the legend. Three or more values of a numeric `hue` get ordered colours."""
    hues = list_levels(rows, hue)
    styles = list_levels(rows, style)
    numbers = {level[0] for level in hues if level and is_number(level[0])}
    is_ordered = len(hues) > 2 and len(numbers) == len(hues)
    by_hue = {}
    for index, level in enumerate(hues):
        by_hue[level] = get_ordered_style(index, len(hues)) if is_ordered else get_line_style(index)
    if len(styles) < 2:
        legend = [(by_hue[level], format_level(hue, level)) for level in hues if hue]
        return [by_hue[get_level(row, hue)] for row in rows], legend

    # The legend has one entry per colour, and then one per marker and dash pattern.
    legend = []
    if hue:
        for level in hues:
            legend.append((LineStyle(by_hue[level].colour, "", ()), format_level(hue, level)))
    key_colour = "ink" if hue else "s0"
    by_style = {}
    for index, level in enumerate(styles):
        by_style[level] = LineStyle(key_colour, MARKERS[index % len(MARKERS)], DASHES[index % len(DASHES)])
        legend.append((by_style[level], format_level(style, level)))

    row_styles = []
    for row in rows:
        colour = by_hue[get_level(row, hue)].colour
        pattern = by_style[get_level(row, style)]
        row_styles.append(LineStyle(colour, pattern.marker, pattern.dashes))
    return row_styles, legend
