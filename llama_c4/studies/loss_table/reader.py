"""Read final losses from a table written by W&B, pandas, a spreadsheet or llama-c4. See docs/loss_tables.md."""

from __future__ import annotations

from functools import partial
from pathlib import Path

from llama_c4.config.errors import DataError
from llama_c4.results.corpus import is_corpus_key
from llama_c4.stats.seed_variance import pool_reported_sds
from llama_c4.studies.loss_table.columns import Columns, find_columns, is_known_column
from llama_c4.studies.loss_table.options import TableOptions
from llama_c4.studies.loss_table.parsing import Row, build_size_error, read_rows
from llama_c4.studies.loss_table.recipes import identify_runs, normalize_number, read_column
from llama_c4.studies.loss_table.rows import EMPTY_CELLS, list_rows, parse_number, select_runs
from llama_c4.studies.study import LossTable, PairingKey


def read_table(path: Path, options: TableOptions | None = None, *, over: str | None = None) -> LossTable:
    """Read a table with one row per run, or one mean per recipe with its number of `seeds` and optional `sd`.

    A recipe is a configuration apart from its seeds. Every non-empty row is either used or listed in the result's
    warnings.

    Args:
        path: The table file.
        options: Column names and the size limit.
        over: Key of the swept hyperparameter. If the table has such a column, recipe names include it as `KEY=VALUE`.

    Raises:
        DataError: The table is malformed, ambiguous or too large, or has no completed run.
    """
    options = options or TableOptions()
    max_runs = options.max_table_runs
    rows_above_header, header, rows = read_rows(
        path, is_column=partial(is_known_column, options=options), max_rows=max_runs
    )
    columns, warnings = find_columns(header.cells, options, over, f"{path}, line {header.line}")
    if rows_above_header:
        warnings.append(f"skipped above the header: {list_rows(rows_above_header, columns)}")
    rows, row_losses, skipped = select_runs(path, rows, columns)
    if not rows:
        raise DataError(
            f"{path}: no completed run has a value in column {header.cells[columns.loss]!r}"
            f"{''.join(f'; {reason}' for reason in skipped)}. Add runs, or choose another column with --loss-column."
        )
    if columns.is_native:  # written by `llama-c4 runs` or `llama-c4 export`
        _check_one_corpus(path, rows, columns)
    recipes, seeds, grouping_warnings = identify_runs(
        path, rows, columns, over=over, is_explicit=bool(options.recipe_column)
    )

    losses: dict[str, dict[PairingKey, float]] = {}
    summaries: dict[str, tuple[float, float, int]] = {}
    first_lines: dict[tuple[str, str], int] = {}
    num_runs = 0
    for row, recipe, seed, loss in zip(rows, recipes, seeds, row_losses, strict=True):
        location = f"{path}, line {row.line}"
        if (first_line := first_lines.setdefault((recipe, seed), row.line)) != row.line:
            repeated = f"recipe {recipe!r}{f' with seed {seed!r}' if seed else ''} repeats line {first_line}"
            if not columns.is_native or options.recipe_column or "recipe" not in header.cells:
                fix = "Remove one row" if seed or columns.count is not None else "Add a column `seed`"
                raise DataError(
                    f"{location}: {repeated}. {fix}, or name the columns that distinguish them with "
                    "--recipe-column and --seed-column."
                )
            skipped.append(f"skipped line {row.line}: {repeated}")  # e.g. a rerun with another thread count
            continue
        if seed and columns.count is None:
            losses.setdefault(recipe, {})[PairingKey(seed)] = loss
            continue
        count, sd = read_count_and_sd(row, columns, location)
        num_runs += count
        if num_runs > max_runs:
            raise build_size_error(f"{location}: seeds={count:g}", max_runs)
        # Unknown seeds get recipe-specific keys, so that they are never paired across recipes.
        losses.setdefault(recipe, {}).update({PairingKey(str(number), recipe): loss for number in range(1, count + 1)})
        if sd is not None:
            summaries[recipe] = (loss, sd, count)
    return LossTable(
        losses,
        source=path.name,
        noise=pool_reported_sds(summaries.values()),
        reported_sds={recipe: sd for recipe, (_, sd, _) in summaries.items()},
        is_mean=columns.count is not None,
        warnings=[*warnings, *skipped, *grouping_warnings],
    )


def read_count_and_sd(row: Row, columns: Columns, location: str) -> tuple[int, float | None]:
    """Read the number of seeds that a row averages, and their standard deviation if given."""
    text = "1" if columns.count is None else row.cells[columns.count]
    count = parse_number(normalize_number(text, has_decimal_comma="," in row.cells[columns.loss]))
    if count is None or count < 1 or not count.is_integer():
        raise DataError(f"{location}: seeds={text[:100]!r}: expected the number of averaged runs, an integer >= 1.")
    text = "" if columns.sd is None else row.cells[columns.sd]
    if text.lower() in (*EMPTY_CELLS, "nan", "#div/0!"):  # what pandas and spreadsheets give for a single run
        return int(count), None
    if (sd := parse_number(text)) is None or sd < 0:
        raise DataError(f"{location}: sd={text[:100]!r}: expected a standard deviation >= 0, or an empty cell.")
    return int(count), sd


def _check_one_corpus(path: Path, rows: list[Row], columns: Columns) -> None:
    for index, name in enumerate(columns.header):
        if name == "corpus" or is_corpus_key(name):
            first, *others = dict.fromkeys(read_column(rows, index, name, has_decimal_comma=False))
            if others:
                raise DataError(
                    f"{path}: runs differ in {name} ({first!r}, {others[0]!r}), so their validation losses are not "
                    "comparable. Keep the rows of one corpus."
                )
