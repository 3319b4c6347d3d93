"""Render a result table as aligned text, Markdown, CSV or LaTeX."""

import csv
import io
import re
import sys
import textwrap
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import zip_longest

from llama_c4.config.formatting import align_columns, escape_control_characters
from llama_c4.results.document import Interval, Number, Span, Table, Text, to_markdown
from llama_c4.results.latex_text import escape_latex

TERMINAL_COLUMNS = 110
_LATEX_WIDTH = 345
"""The text width of LaTeX's article class at 10 pt, in points. Most single-column styles are wider."""
_LATEX_STYLES = (
    ("", 10.0, 12),
    (r"\footnotesize\setlength{\tabcolsep}{4pt}", 8.5, 8),
    (r"\footnotesize\setlength{\tabcolsep}{2.5pt}", 8.5, 5),
    (r"\scriptsize\setlength{\tabcolsep}{2.5pt}", 8.0, 5),
)
"""The commands, the font's em and the gap between columns in points, in order of preference."""
_CHARACTER_EMS = (
    dict.fromkeys(" !'(),.:;[]|fijlI-", 0.33)
    | dict.fromkeys("rst_", 0.4)
    | dict.fromkeys("0123456789acegoz/*", 0.5)
    | dict.fromkeys("bdhknpquvxy", 0.56)
    | dict.fromkeys("MW", 1.03)
)
"""Approximate widths in Computer Modern. All other characters count as `_WIDE_EM`."""
_WIDE_EM = 0.8

Measure = Callable[[Text], float]
"""Returns the width of a line."""
_LONGEST_WORD = 14
"""More characters than this are broken even without punctuation."""
# No line ends within `12 min`, `> 4`, `95% CI` or `20M, 400M`.
_WORD = re.compile(r"(?:[<>] |\[?[\d.]+%? (?=[A-Za-z])|[\d.]+[kMB], (?=\d))?\S+")
# A long name may be broken after punctuation, but not within a number.
_NAME_PART = re.compile(rf".{{3,{_LONGEST_WORD - 1}}}?(?:[_=/]|[.,-](?!\d))|.{{1,{_LONGEST_WORD}}}")
_AFTER_HYPHEN = re.compile(r"(?<=\w\w-)(?=[^\W\d]\w)")


def format_p(p: float) -> str:
    """Format a p-value for a sentence: `p = 0.0036` or `p < 0.0001`."""
    return f"p = {Number(p, 'p')}".replace("= <", "< ")


def render_table(table: Table, table_format: str) -> str:
    """Render a table as `text`, `markdown`, `csv` (without the notes) or `latex` (booktabs), with no final newline."""
    renderers: dict[str, Callable[[Table], str]] = {
        "text": _render_text,
        "markdown": lambda table: to_markdown(table).removesuffix("\n"),
        "csv": _render_csv,
        "latex": render_latex,
    }
    return renderers[table_format](table)


def print_table(table: Table, table_format: str) -> None:
    """Print a table. The notes of a CSV table go to stderr, so that stdout stays machine-readable."""
    print(render_table(table, table_format))
    if table_format == "csv":
        for note in table.notes:
            print(escape_control_characters(note), file=sys.stderr)


def _format_plain(text: Text) -> str:
    if isinstance(text, tuple):
        return "".join(map(_format_plain, text))
    if isinstance(text, Span):
        content = f" [{text.text}]" if text.tag == "sup" else text.text
        return _format_plain(content)
    return escape_control_characters(str(text))


def _format_plain_notes(table: Table) -> list[str]:
    return [_format_plain(note).lstrip() for note in table.list_notes()]


def _render_text(table: Table) -> str:
    rows = [list(map(_format_plain, row)) for row in (table.header, *table.rows)]
    return "\n".join([align_columns(rows), *_format_plain_notes(table)])


def render_wrapped(table: Table) -> str:
    """Render a table as text, breaking its cells and notes so that it fits `TERMINAL_COLUMNS`."""
    page = Page(TERMINAL_COLUMNS, gap=2, measure=lambda text: len(_format_plain(text)))
    widths = choose_widths(table, page)
    lines = []
    for row in (table.header, *table.rows):
        cells = [break_cell(cell, width, page.measure) for cell, width in zip(row, widths, strict=True)]
        lines += [list(map(_format_plain, line)) for line in zip_longest(*cells, fillvalue="")]
    notes = []
    for note in _format_plain_notes(table):
        notes += textwrap.wrap(note, TERMINAL_COLUMNS, subsequent_indent="  ", break_on_hyphens=False)
    return "\n".join([align_columns(lines), *notes])


def escape_for_spreadsheet(text: str) -> str:
    """Escape control characters, and prefix an apostrophe to text that a spreadsheet would evaluate as a formula."""
    prefix = "'" if text.startswith(("=", "+", "-", "@")) else ""
    return prefix + escape_control_characters(text)


def _render_csv(table: Table) -> str:
    def format_cell(cell: Text) -> str:
        if isinstance(cell, Number):
            return "" if cell.is_missing else str(cell.value)
        return escape_for_spreadsheet(str(cell))

    output = io.StringIO()
    writer = csv.writer(output, lineterminator="\n")
    for row in (table.header, *table.rows):
        writer.writerow([format_cell(cell) for cell in row])
    return output.getvalue().removesuffix("\n")


def render_latex(*tables: Table) -> str:
    """Render tables one below the other in the same font, followed by their notes.

    They are fitted to the page: in a smaller font, with line breaks in their cells and, if need be, in several parts.
    """
    style, page = _choose_latex_style(tables)
    lines = [r"% Requires \usepackage{booktabs}", r"\begingroup"]
    if style:
        lines.append(style)
    for table in tables:
        widths = choose_widths(table, page)
        for columns in group_columns(widths, page, count_key_columns(table)):
            lines += _render_tabular(table, {column: widths[column] for column in columns}, page)
    lines.append(r"\footnotesize\raggedright")
    for table in tables:
        lines += [rf"\noindent {_format_latex(note)}\par" for note in table.list_notes()]
    return "\n".join([*lines, r"\endgroup"])


def _choose_latex_style(tables: Sequence[Table]) -> tuple[str, Page]:
    """Choose the first style in which all tables fit, or else the last. Only smaller fonts break the cells."""
    for style, em, gap in _LATEX_STYLES:
        page = Page(_LATEX_WIDTH, gap, partial(_estimate_points, em=em))
        find_widths = choose_widths if style else measure_columns
        if all(page.fits(find_widths(table, page)) for table in tables):
            break
    return style, page


def _render_tabular(table: Table, widths: Mapping[int, float], page: Page) -> list[str]:
    """Render some columns (→ their widths) of a table. A cell that is too wide continues in further rows."""

    def render_row(row: Sequence[Text]) -> list[str]:
        cells = [break_cell(row[column], width, page.measure) for column, width in widths.items()]
        return [" & ".join(map(_format_latex, line)) + r" \\" for line in zip_longest(*cells, fillvalue="")]

    body = []
    for index, row in enumerate(table.rows):
        if index in table.group_starts:
            body.append(r"\addlinespace")
        body += render_row(row)

    numeric_columns = table.numeric_columns
    specification = "".join("r" if numeric_columns[column] else "l" for column in widths)
    begin = rf"\noindent\begin{{tabular}}{{@{{}}{specification}@{{}}}}"
    header = render_row(table.header)
    return [begin, r"\toprule", *header, r"\midrule", *body, r"\bottomrule", r"\end{tabular}\par\smallskip"]


def _format_latex(text: Text) -> str:
    if isinstance(text, tuple):
        return "".join(map(_format_latex, text))
    if isinstance(text, Span):
        content = _format_latex(text.text)
        return rf"\textsuperscript{{{content}}}" if text.tag == "sup" else content
    if isinstance(text, Interval):
        return f"${text}$"
    if isinstance(text, str):
        return escape_latex(text)

    number = str(text).replace("inf", r"\infty").replace("%", r"\%").replace(",", "{,}")
    mantissa, _, exponent = number.partition("e")
    if exponent:
        return rf"${mantissa} \times 10^{{{int(exponent)}}}$"
    return f"${number}$" if number else ""


def _estimate_points(text: Text, *, em: float) -> float:
    return em * _estimate_ems(text)


def _estimate_ems(text: Text) -> float:
    """Estimate the width of a line in LaTeX."""
    if isinstance(text, tuple):
        return sum(map(_estimate_ems, text))
    if isinstance(text, Span) and text.tag == "sup":
        return 0.85 * _estimate_ems(text.text)
    characters = _format_plain(text)
    if isinstance(text, (Number, Interval)):
        characters = characters.replace("-", "−").replace("e", " × 10")
    return sum(_CHARACTER_EMS.get(character, _WIDE_EM) for character in characters)


@dataclass(frozen=True)
class Page:
    """The space for a table. `width` and `gap`, the space between two columns, are in the unit of `measure`."""

    width: float
    gap: float
    measure: Measure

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
        lines = [line for cell in column for line in break_cell(cell, 0, page.measure)]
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


def break_cell(cell: Text, width: float, measure: Measure) -> list[Text]:
    """Break a cell into lines at its spaces, and within long words that exceed the width."""
    if measure(cell) <= width:
        return [cell]
    if isinstance(cell, tuple) and isinstance(cell[-1], Span):  # a footnote's mark stays with the last word
        *first_lines, last_line = break_cell(cell[:-1], width - measure(cell[-1]), measure)
        return [*first_lines, (last_line, cell[-1])]
    lines: list[Text] = []
    for word in _split_words(cell):
        if lines and measure((lines[-1], " ", word)) <= width:
            lines[-1] = (lines[-1], " ", word)
        elif isinstance(word, str) and measure(word) > width:
            lines += _break_word(word, width, measure)
        else:
            lines.append(word)
    return lines or [""]


def _split_words(cell: Text) -> list[Text]:
    if isinstance(cell, str):
        return _WORD.findall(escape_control_characters(cell))
    if isinstance(cell, tuple):
        return [word for part in cell for word in _split_words(part)]
    return [cell]


def _break_word(word: str, width: float, measure: Measure) -> list[str]:
    """Break a name such as `model.qk_norm=true`, if it is long. A short name breaks only at a hyphen."""
    parts = _NAME_PART.findall(word) if len(word) > _LONGEST_WORD else _AFTER_HYPHEN.split(word)
    lines: list[str] = []
    for part in parts:
        if lines and measure(lines[-1] + part) <= width:
            lines[-1] += part
        else:
            lines.append(part)
    return lines


def _has_interval(cell: Text) -> bool:
    return isinstance(cell, tuple) and any(isinstance(part, Interval) for part in cell)
