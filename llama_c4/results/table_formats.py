"""Render a result table as aligned text, Markdown, CSV or LaTeX."""

import csv
import io
import sys
import textwrap
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import zip_longest

from llama_c4.config.formatting import align_columns, escape_control_characters
from llama_c4.results.document import Interval, Number, Span, Table, Text, to_markdown
from llama_c4.results.latex_text import escape_latex
from llama_c4.results.table_layout import (
    Page,
    break_cell,
    choose_widths,
    count_key_columns,
    group_columns,
    measure_columns,
)

TERMINAL_COLUMNS = 110
_LATEX_WIDTH = 345
"""The text width of LaTeX's article class at 10 pt, in points. Most single-column styles are wider."""
_LATEX_LONGEST_NAME = 40
"""A label such as `intermediate_size=128` stays whole up to this many characters, which take about half the width."""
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
        cells = [break_cell(cell, width, page) for cell, width in zip(row, widths, strict=True)]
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
        page = Page(_LATEX_WIDTH, gap, partial(_estimate_points, em=em), _LATEX_LONGEST_NAME)
        find_widths = choose_widths if style else measure_columns
        if all(page.fits(find_widths(table, page)) for table in tables):
            break
    return style, page


def _render_tabular(table: Table, widths: Mapping[int, float], page: Page) -> list[str]:
    """Render some columns (→ their widths) of a table. A cell that is too wide continues in further rows."""

    def render_row(row: Sequence[Text]) -> list[str]:
        cells = [break_cell(row[column], width, page) for column, width in widths.items()]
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
