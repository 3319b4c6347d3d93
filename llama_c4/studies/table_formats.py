"""Render a result table as aligned text, Markdown, CSV or LaTeX."""

from __future__ import annotations

import csv
import io
import math
import sys
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass

from llama_c4.config.formatting import align_columns, escape_control_characters, escape_markdown

_LATEX_ESCAPES = str.maketrans(
    {character: f"\\{character}" for character in "&%$#_{}"}
    | {"\\": r"\textbackslash{}", "~": r"\textasciitilde{}", "^": r"\textasciicircum{}"}
    | {"<": r"\textless{}", ">": r"\textgreater{}", "|": r"\textbar{}", "`": r"\textasciigrave{}"}
    # At the start of a row, [ and * would be read as arguments of the preceding \\.
    | {"[": "{[}", "]": "{]}", "*": "{*}"}
    # pdfLaTeX has no text-mode definitions for most of these.
    | {"±": r"$\pm$", "×": r"$\times$", "≤": r"$\leq$", "≥": r"$\geq$", "−": "$-$", "√": r"$\surd$", "Δ": r"$\Delta$"}
    | {"α": r"$\alpha$", "β": r"$\beta$", "γ": r"$\gamma$", "ε": r"$\epsilon$", "η": r"$\eta$", "λ": r"$\lambda$"}
    | {"μ": r"$\mu$", "ρ": r"$\rho$", "σ": r"$\sigma$", "τ": r"$\tau$", "χ": r"$\chi$"}
)


@dataclass(frozen=True)
class Number:
    """A numeric cell. CSV gets the full precision; the other formats apply `spec`.

    Attributes:
        value: None or NaN leaves the cell empty.
        spec: A format specification such as `+.4f`, or `p` for a p-value.
    """

    value: float | None
    spec: str = "g"

    @property
    def is_missing(self) -> bool:
        return self.value is None or math.isnan(self.value)

    def __str__(self) -> str:
        if self.value is None or self.is_missing:
            return ""
        if self.spec == "p":
            return "<0.0001" if self.value < 1e-4 else f"{self.value:#.2g}"
        return format(self.value, self.spec)


Cell = str | Number


@dataclass(frozen=True)
class Table:
    """A table of unescaped cells, with notes such as warnings and a description of the statistical methods."""

    header: Sequence[str]
    rows: Sequence[Sequence[Cell]]
    notes: Sequence[str] = ()

    def drop_columns(self, names: Collection[str]) -> Table:
        """Return the table without these columns."""
        kept = [column for column, name in enumerate(self.header) if name not in names]
        return Table([self.header[i] for i in kept], [[row[i] for i in kept] for row in self.rows], self.notes)

    @property
    def numeric_columns(self) -> list[bool]:
        return [any(isinstance(row[column], Number) for row in self.rows) for column in range(len(self.header))]


def format_p(p: float) -> str:
    """Format a p-value for a sentence: `p = 0.0036` or `p < 0.0001`."""
    return f"p = {Number(p, 'p')}".replace("= <", "< ")


def render_table(table: Table, table_format: str) -> str:
    """Render a table as `text`, `markdown`, `csv` (without the notes) or `latex` (booktabs), with no final newline."""
    renderers: dict[str, Callable[[Table], str]] = {
        "text": _render_text,
        "markdown": _render_markdown,
        "csv": _render_csv,
        "latex": _render_latex,
    }
    return renderers[table_format](table)


def print_table(table: Table, table_format: str) -> None:
    """Print a table. The notes of a CSV table go to stderr, so that stdout stays machine-readable."""
    print(render_table(table, table_format))
    if table_format == "csv":
        for note in table.notes:
            print(escape_control_characters(note), file=sys.stderr)


def _render_text(table: Table) -> str:
    rows = [[escape_control_characters(str(cell)) for cell in row] for row in (table.header, *table.rows)]
    return "\n".join([align_columns(rows), *map(escape_control_characters, table.notes)])


def _render_markdown(table: Table) -> str:
    def escape(cell: Cell) -> str:
        return str(cell) if isinstance(cell, Number) else escape_markdown(escape_control_characters(cell))

    rows = [[escape(cell) for cell in row] for row in (table.header, *table.rows)]
    return "\n\n".join([join_markdown_rows(rows, table.numeric_columns), *map(escape, table.notes)])


def join_markdown_rows(rows: Sequence[Sequence[str]], numeric_columns: Sequence[bool]) -> str:
    """Join a header and rows of escaped cells to a Markdown table."""
    rule = ["---:" if is_numeric else "---" for is_numeric in numeric_columns]
    return "\n".join(f"| {' | '.join(row)} |" for row in (rows[0], rule, *rows[1:]))


def escape_for_spreadsheet(text: str) -> str:
    """Escape control characters, and prefix an apostrophe to text that a spreadsheet would evaluate as a formula."""
    return ("'" if text.startswith(("=", "+", "-", "@")) else "") + escape_control_characters(text)


def _render_csv(table: Table) -> str:
    def format_cell(cell: Cell) -> str:
        if isinstance(cell, Number):
            return "" if cell.is_missing else str(cell.value)
        return escape_for_spreadsheet(cell)

    output = io.StringIO()
    csv.writer(output, lineterminator="\n").writerows(map(format_cell, row) for row in (table.header, *table.rows))
    return output.getvalue().removesuffix("\n")


def _render_latex(table: Table) -> str:
    def escape(cell: Cell) -> str:
        if not isinstance(cell, Number):
            return escape_control_characters(cell).translate(_LATEX_ESCAPES).replace("--", "-{}-")
        text = str(cell).replace("inf", r"\infty").replace("%", r"\%").replace(",", "{,}")
        mantissa, _, exponent = text.partition("e")
        return rf"${mantissa} \times 10^{{{int(exponent)}}}$" if exponent else text and f"${text}$"

    header, *rows = (" & ".join(map(escape, row)) + r" \\" for row in (table.header, *table.rows))
    columns = "".join("r" if is_numeric else "l" for is_numeric in table.numeric_columns)
    lines = [rf"\begin{{tabular}}{{{columns}}}", r"\toprule", header, r"\midrule", *rows, r"\bottomrule"]
    shrink_to_fit = r"\noindent\resizebox{\ifdim\width>\linewidth\linewidth\else\width\fi}{!}{%"
    tabular = "\n".join([r"% Requires \usepackage{booktabs,graphicx}", shrink_to_fit, *lines, r"\end{tabular}}"])
    return "\n\n".join([tabular, *map(escape, table.notes)])
