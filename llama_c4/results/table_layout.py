"""Break the cells of a table into lines, so that it fits a terminal or a page."""

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from llama_c4.config.formatting import escape_control_characters
from llama_c4.results.document import Interval, Span, Table, Text

Measure = Callable[[Text], float]
"""Returns the width of a line."""
_LONGEST_WORD = 14
"""More characters than this are broken even without punctuation."""
# No line ends within `12 min`, `> 4`, `95% CI` or `20M, 400M`.
_WORD = re.compile(r"(?:[<>] |\[?[\d.]+%? (?=[A-Za-z])|[\d.]+[kMB], (?=\d))?\S+")
# A long name may be broken after punctuation, but not within a number.
_NAME_PART = re.compile(rf".{{3,{_LONGEST_WORD - 1}}}?(?:[_=/]|[.,-](?!\d))|.{{1,{_LONGEST_WORD}}}")
_AFTER_HYPHEN = re.compile(r"(?<=\w\w-)(?=[^\W\d]\w)")


@dataclass(frozen=True)
class Page:
    """The space for a table. `width` and `gap`, the space between two columns, are in the unit of `measure`.

    Attributes:
        longest_name: A word of up to this many characters breaks only at a hyphen.
    """

    width: float
    gap: float
    measure: Measure
    longest_name: int = _LONGEST_WORD

    def fits(self, widths: Sequence[float]) -> bool:
        return sum(widths) + self.gap * (len(widths) - 1) <= self.width


def measure_columns(table: Table, page: Page) -> list[float]:
    """Measure the columns without any line break."""
    return [max(map(page.measure, column)) for column in zip(table.header, *table.rows, strict=True)]


def choose_widths(table: Table, page: Page) -> list[float]:
    """Narrow the columns until they fit, if possible: break headings, then all intervals, then the widest text."""
    columns = list(zip(table.header, *table.rows, strict=True))
    widths = measure_columns(table, page)
    narrowest = []
    for column in columns:
        lines = [line for cell in column for line in break_cell(cell, 0, page)]
        narrowest.append(max(map(page.measure, lines)))

    # Headings: shrink a column to its widest cell.
    for index, (_, *cells) in enumerate(columns):
        if not page.fits(widths):
            widths[index] = max([narrowest[index], *map(page.measure, cells)])

    # Intervals: break all of them or none.
    if not page.fits(widths):
        for index, column in enumerate(columns):
            if any(map(_has_interval, column)):
                widths[index] = narrowest[index]

    # Text: repeatedly shrink the column that has the most room to spare.
    while not page.fits(widths) and widths != narrowest:
        index = max(range(len(widths)), key=lambda column: widths[column] - narrowest[column])
        widths[index] = max(narrowest[index], widths[index] - page.gap / 2)
    return widths


def count_key_columns(table: Table) -> int:
    """Count the leading columns that name a row: the first, and the second if it is text, such as a study's arm."""
    if table.num_keys:
        return table.num_keys
    has_second_key = len(table.header) > 2 and not any(table.numeric_columns[:2])
    return 2 if has_second_key else 1


def group_columns(widths: Sequence[float], page: Page, num_keys: int) -> list[list[int]]:
    """Distribute the columns over as many tables as the page needs. Each repeats the first `num_keys` columns."""
    groups = [list(range(num_keys))]
    for index in range(num_keys, len(widths)):
        group_widths = [widths[column] for column in (*groups[-1], index)]
        if len(groups[-1]) > num_keys and not page.fits(group_widths):
            groups.append(list(range(num_keys)))
        groups[-1].append(index)
    return groups


def break_cell(cell: Text, width: float, page: Page) -> list[Text]:
    """Break a cell into lines at its spaces, and within long words that exceed the width."""
    measure = page.measure
    if measure(cell) <= width:
        return [cell]
    if isinstance(cell, tuple) and isinstance(cell[-1], Span):  # a footnote's mark stays with the last word
        *first_lines, last_line = break_cell(cell[:-1], width - measure(cell[-1]), page)
        return [*first_lines, (last_line, cell[-1])]
    lines: list[Text] = []
    for word in _split_words(cell):
        if lines and measure((lines[-1], " ", word)) <= width:
            lines[-1] = (lines[-1], " ", word)
        elif isinstance(word, str) and measure(word) > width:
            lines += _break_word(word, width, page)
        else:
            lines.append(word)
    return lines or [""]


def _split_words(cell: Text) -> list[Text]:
    if isinstance(cell, str):
        return _WORD.findall(escape_control_characters(cell))
    if isinstance(cell, tuple):
        return [word for part in cell for word in _split_words(part)]
    return [cell]


def _break_word(word: str, width: float, page: Page) -> list[str]:
    """Break a name such as `model.qk_norm=true`, if it is long. A short name breaks only at a hyphen."""
    parts = _NAME_PART.findall(word) if len(word) > page.longest_name else _AFTER_HYPHEN.split(word)
    lines: list[str] = []
    for part in parts:
        if lines and page.measure(lines[-1] + part) <= width:
            lines[-1] += part
        else:
            lines.append(part)
    return lines


def _has_interval(cell: Text) -> bool:
    return isinstance(cell, tuple) and any(isinstance(part, Interval) for part in cell)
