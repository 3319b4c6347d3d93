"""Separate the completed runs in a table of losses from summary rows, comments, and failed or unfinished runs."""

import math
import re
from collections import Counter, defaultdict
from pathlib import Path
from statistics import fmean, median

from llama_c4.config.errors import DataError
from llama_c4.config.formatting import MISSING_VALUE_TEXT, format_count
from llama_c4.results.loss_table.columns import Columns
from llama_c4.results.loss_table.names import BIAS_HEADING, SETTING_ROLES, normalize
from llama_c4.results.loss_table.parsing import Row
from llama_c4.results.stats.t_tests import infer_rounding_step

NUMBER_PATTERN = r"(?:\d+(?:\.\d*)?|\.\d+)(?:[eE][-+]?\d{1,3})?"
EMPTY_CELLS = {"", "-", "--", MISSING_VALUE_TEXT, "—", "na", "n/a", "#n/a", "<na>", "null", "none"}
_NOT_FINITE = re.compile(r"[-+]?(nan|inf|infinity)|diverged")
_STATUSES = {
    "finished": "finished|completed?|done|ok|success(ful)?|succeeded|pass(ed)?|keep|kept|discard(ed)?|true|yes",
    "diverged": "diverged",
    "failed": r"crash\w*|fail\w*|error\w*|oom|out of memory|node fail|false|no(?! status)",
    "unfinished": r"running|pending|queued|scheduled|waiting|start\w*|training|evaluating|interrupted|stopped|killed|"
    r"cancel\w*|abort\w*|preempt\w*|pruned|time(d )?out|incomplete|unfinished|in progress|not",
}
_SUMMARY_ROW_PATTERN = re.compile(
    r"(grand |sub)?totals?|sum|summary|overall|all|mean|average|avg|median|std|stdev|std dev|sd|sem|"
    r"standard deviation|variance|min|max|minimum|maximum|count"
)
_FAILED = "failed run"
_NOT_POSITIVE = "loss <= 0, treated as a failed run"
_MAX_LISTED = 10
_SUFFIXES = {"k": 1e3, "m": 1e6, "b": 1e9, "t": 1e12}


def parse_number(text: str) -> float | None:
    """Parse a number with a decimal point or comma; return None for any other text."""
    text = text.replace(",", ".")
    return float(text) if re.fullmatch(f"[-+]?{NUMBER_PATTERN}", text) else None


def parse_positive(text: str) -> float | None:
    """Parse a positive number such as `4e8` or `1.4B`; return None for any other text."""
    suffix = text[-1:].lower()
    if suffix in _SUFFIXES:
        text = text[:-1].strip()
    number = parse_number(text)
    if number is None or not 0 < number < 1e30:
        return None
    return number * _SUFFIXES.get(suffix, 1)


def select_runs(path: Path, rows: list[Row], columns: Columns) -> tuple[list[Row], list[float], list[str]]:
    """Select the rows that hold a final loss or a diverged run.

    Returns:
        The selected rows, their losses (NaN for a diverged run), and warnings that name all other rows.

    Raises:
        DataError: A row has the wrong number of cells, or its loss is not a number.
    """
    header = columns.header
    num_required_cells = max(index for index, name in enumerate(header) if name or index == columns.loss) + 1
    skipped: dict[str, list[Row]] = defaultdict(list)
    complete = []
    for row in rows:
        # A run name such as #360 in the first column is not a comment.
        may_start_with_name = len(row.cells) == len(header) and 0 in (*columns.recipe, columns.name)
        is_comment = re.match(r"#(?!\d)" if may_start_with_name else "#", row.cells[0])
        is_plain_text = len(row.cells) == 1 and num_required_cells > 1
        if is_comment or is_plain_text or row.cells == header:
            skipped["comment or repeated header"].append(row)
        elif len(row.cells) < num_required_cells or any(row.cells[len(header) :]):
            raise DataError(
                f"{path}, line {row.line}: {len(row.cells)} cells, but the header has {len(header)}. "
                "Give each row one cell per column, and quote cells that contain the delimiter, such as decimal commas."
            )
        else:
            padding = [""] * (len(header) - len(row.cells))
            complete.append(Row(row.line, row.cells + padding))

    summary_lines = _find_summary_lines(complete, columns)
    runs = []
    losses = []
    unknown_status = []
    for row in complete:
        result = "summary, not a run" if row.line in summary_lines else _read_loss_or_skip_reason(path, row, columns)
        if isinstance(result, str):
            skipped[result].append(row)
            continue
        runs.append(row)
        losses.append(result)
        if any(row.cells[index] and not _classify_status(row.cells[index]) for index in columns.status):
            unknown_status.append(row)

    warnings = [
        f"skipped {format_count(len(group), 'row')} ({reason}): {list_rows(group, columns)}"
        for reason, group in skipped.items()
    ]
    failed = len(skipped[_FAILED]) + len(skipped[_NOT_POSITIVE])
    if failed:
        warnings.append(
            f"{failed} of {failed + len(runs)} runs failed; results cover finished runs only and favor unstable "
            "recipes. Write nan as the loss of a run that diverged"
        )
    if unknown_status:
        warnings.append(f"unknown status, treated as finished: {list_rows(unknown_status, columns)}")
    return runs, losses, warnings


def list_rows(rows: list[Row], columns: Columns) -> str:
    """Format rows for a warning: by line number, with the recipe, seed and status of the first few."""
    if columns.recipe:
        names = columns.recipe
    elif columns.name is not None:
        names = [columns.name]
    else:
        names = [index for index, role in enumerate(columns.roles) if role in SETTING_ROLES][:3]
    label_columns = [index for index in (*names, columns.seed, *columns.status) if index is not None]

    parts = []
    for line, cells in rows[:_MAX_LISTED]:
        label = ""
        if len(cells) >= len(columns.header):
            label = " ".join(cells[index] for index in label_columns if cells[index])
        label = label or cells[0]
        parts.append(f"line {line} {label[:100]!r}")

    # List the other rows as ranges of lines, such as `lines 12-15, 18`.
    if rest := rows[_MAX_LISTED:]:
        lines = {row.line for row in rest}
        starts = sorted(line for line in lines if line - 1 not in lines)
        ends = sorted(line for line in lines if line + 1 not in lines)
        ranges = [f"{start}-{end}" if start < end else str(start) for start, end in zip(starts, ends, strict=True)]
        parts.append("lines " + ", ".join(ranges))
    return ", ".join(parts)


def _classify_status(text: str) -> str | None:
    """Classify a status by its first words: `Timed out after 2h` is `unfinished`. None if it is unknown."""
    words = normalize(text)
    for kind, pattern in _STATUSES.items():
        if re.match(rf"({pattern})\b", words):
            return kind
    return None


def _read_loss_or_skip_reason(path: Path, row: Row, columns: Columns) -> float | str:
    """Return the loss of a run, NaN if it diverged, or the reason to skip it."""
    text = row.cells[columns.loss].lower()
    status_cells = [row.cells[index] for index in columns.status]
    statuses = {_classify_status(cell) for cell in (text, *status_cells)}
    if "unfinished" in statuses:
        return "unfinished run"
    if BIAS_HEADING in columns.header and row.cells[columns.header.index(BIAS_HEADING)].lower() == "true":
        return "tuning run of a recipe that has new seeds"
    # Checked before failure: dropping a run that crashed on a NaN would make an unstable recipe look good.
    if "diverged" in statuses or _NOT_FINITE.fullmatch(text):
        return math.nan
    if "failed" in statuses:
        return _FAILED

    # In the output of `llama-c4 runs`, an evaluation of the last update replaces a missing final loss.
    if not text and columns.header[columns.loss] == "final loss":
        cells = dict(zip(columns.header, row.cells, strict=True))
        if cells.get("evaluated update") == cells.get("update"):
            text = cells.get("evaluated loss", "")
    if text in EMPTY_CELLS:
        return "no loss; write nan if the run diverged"

    loss = parse_number(text)
    if loss is None:
        raise DataError(
            f"{path}, line {row.line}: {columns.header[columns.loss]}={row.cells[columns.loss][:100]!r}: "
            "expected a number, nan for a diverged run, or an empty cell."
        )
    if math.isinf(loss):
        return math.nan
    return loss if loss > 0 else _NOT_POSITIVE


def _find_summary_lines(rows: list[Row], columns: Columns) -> set[int]:
    """Find the line numbers of summary rows, such as totals and means.

    A label such as `mean` that occurs with several seeds is taken to be a recipe's name, not a summary.
    """
    if columns.is_native:  # tables written by llama-c4 have no summary rows
        return set()

    # By label: a keyword such as `mean` that occurs once in the first column, or in a column of recipes or names.
    label_columns = {0, *columns.recipe, columns.name or 0} - {columns.loss, columns.seed}
    lines = set()
    for index in label_columns:
        counts = Counter(row.cells[index] for row in rows)
        keywords = {label for label in counts if _SUMMARY_ROW_PATTERN.fullmatch(normalize(label))}
        num_other_rows = sum(count for label, count in counts.items() if label not in keywords)
        if num_other_rows > 1:
            unique_keywords = {label for label in keywords if counts[label] == 1}
            lines |= {line for line, cells in rows if cells[index] in unique_keywords}

    seed_column = columns.count if columns.seed is None else columns.seed
    if seed_column is None:
        return lines
    # If all rows have the same seed, a row is a summary only if its loss matches a statistic of the other losses.
    if len({row.cells[seed_column] for row in rows}) == 1:
        numbers = [parse_number(cells[columns.loss]) for line, cells in rows if line not in lines]
        losses = [number for number in numbers if number]
        lines = {line for line, cells in rows if line in lines and _is_aggregate(cells[columns.loss], losses)}

    # By seed: a summary has an empty cell or text where a run has its seed.
    has_numeric_seeds = any(parse_number(row.cells[seed_column]) is not None for row in rows)
    for line, cells in rows:
        seed = cells[seed_column]
        if seed.lower() in EMPTY_CELLS:
            label = " ".join(cell for index, cell in enumerate(cells) if index in label_columns)
            is_summary = not label.strip() or _has_summary_keyword(label)
        else:  # if the seeds are numbers, any text in the seed column marks a summary, whatever its language
            is_text_among_numbers = has_numeric_seeds and not re.search(r"\d", seed)
            is_quantile = seed.endswith("%")  # from pandas' describe()
            is_summary = _has_summary_keyword(seed) or is_text_among_numbers or is_quantile
        if is_summary:
            lines.add(line)
    return lines


def _is_aggregate(text: str, losses: list[float]) -> bool:
    """Check whether a cell may be a summary statistic of the losses, rounded to its own precision."""
    value = parse_number(text)
    if value is None or len(losses) < 2:
        return True
    tolerance = max(0.51 * infer_rounding_step([value]), 1e-6)
    statistics = (fmean(losses), median(losses), min(losses), max(losses), sum(losses), len(losses))
    may_be_sd = value <= max(losses) - min(losses)
    return may_be_sd or any(abs(value - statistic) <= tolerance for statistic in statistics)


def _has_summary_keyword(text: str) -> bool:
    return any(map(_SUMMARY_ROW_PATTERN.fullmatch, normalize(text).split()))
