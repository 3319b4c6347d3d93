"""Build few rows that together contain given combinations of levels: a greedy covering array."""

import itertools
import random
from collections import Counter

from tests.combinations.features import DEFAULT_ROW, FACTORS, Row, Trait, collect_traits, is_supported


def list_levels() -> list[Row]:
    """List each level as a partial row."""
    levels = []
    for factor in FACTORS:
        levels += [{factor: name} for name in FACTORS[factor]]
    return levels


def list_main_levels() -> list[Row]:
    """List the levels that are not variants."""
    return [level for level in list_levels() if Trait.VARIANT not in collect_traits(level)]


def list_pairs(levels: list[Row]) -> list[Row]:
    """List the pairs of levels of different factors, whether they are supported or not."""
    pairs = itertools.combinations(levels, 2)
    return [first | second for first, second in pairs if first.keys() != second.keys()]


def contains(row: Row, part: Row) -> bool:
    return part.items() <= row.items()


def count_contained(row: Row, parts: list[Row]) -> int:
    return sum(contains(row, part) for part in parts)


def list_missing(rows: list[Row], parts: list[Row]) -> list[Row]:
    """List the partial rows that none of the rows contains."""
    for row in rows:
        parts = [part for part in parts if not contains(row, part)]
    return parts


def build_rows(parts: list[Row], seed: int) -> list[Row]:
    """Build supported rows until each of the supported partial rows `parts` occurs in one."""
    rng = random.Random(seed)
    missing = [part for part in parts if is_supported(part)]
    rng.shuffle(missing)
    # The largest factors determine the number of rows, so their parts come first.
    sizes = Counter(next(iter(level)) for level in list_main_levels())
    missing.sort(key=lambda part: sum(sizes[factor] for factor in part), reverse=True)
    rows = []
    while missing:
        row = _build_row(missing, rng)
        rows.append(row)
        missing = list_missing([row], missing)
    return rows


def select_rows(rows: list[Row], parts: list[Row]) -> list[Row]:
    """Select few rows that contain as many of `parts` as all rows do."""
    unreachable = list_missing(rows, parts)
    missing = [part for part in parts if part not in unreachable]
    selected = []
    while missing:
        counts = [count_contained(row, missing) for row in rows]
        best_row = rows[counts.index(max(counts))]
        selected.append(best_row)
        missing = list_missing([best_row], missing)
    return selected


def _build_row(missing: list[Row], rng: random.Random) -> Row:
    """Merge all missing parts that fit together, draw the remaining switches, and use defaults for the rest."""
    row: Row = {}
    for part in missing:
        merged = row | part
        if contains(merged, row) and is_supported(merged):
            row = merged
    for factor, levels in FACTORS.items():
        is_cheap_switch = "on" in levels and Trait.COSTLY not in levels["on"].traits
        if is_cheap_switch and factor not in row and is_supported(row | {factor: "on"}):
            row[factor] = rng.choice(["off", "on"])
    return DEFAULT_ROW | row
