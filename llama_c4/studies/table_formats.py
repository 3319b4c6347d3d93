"""Render a result table as aligned text, Markdown, CSV or LaTeX."""

from __future__ import annotations

import csv
import io
import sys
from collections.abc import Callable

from llama_c4.config.formatting import align_columns, escape_control_characters
from llama_c4.studies.document import Number, Table, Text, to_markdown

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


def format_p(p: float) -> str:
    """Format a p-value for a sentence: `p = 0.0036` or `p < 0.0001`."""
    return f"p = {Number(p, 'p')}".replace("= <", "< ")


def render_table(table: Table, table_format: str) -> str:
    """Render a table as `text`, `markdown`, `csv` (without the notes) or `latex` (booktabs), with no final newline."""
    renderers: dict[str, Callable[[Table], str]] = {
        "text": _render_text,
        "markdown": lambda table: to_markdown(table).removesuffix("\n"),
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


def escape_for_spreadsheet(text: str) -> str:
    """Escape control characters, and prefix an apostrophe to text that a spreadsheet would evaluate as a formula."""
    return ("'" if text.startswith(("=", "+", "-", "@")) else "") + escape_control_characters(text)


def _render_csv(table: Table) -> str:
    def format_cell(cell: Text) -> str:
        if isinstance(cell, Number):
            return "" if cell.is_missing else str(cell.value)
        return escape_for_spreadsheet(str(cell))

    output = io.StringIO()
    csv.writer(output, lineterminator="\n").writerows(map(format_cell, row) for row in (table.header, *table.rows))
    return output.getvalue().removesuffix("\n")


def _render_latex(table: Table) -> str:
    def escape(cell: Text) -> str:
        if not isinstance(cell, Number):
            return escape_control_characters(str(cell)).translate(_LATEX_ESCAPES).replace("--", "-{}-")
        text = str(cell).replace("inf", r"\infty").replace("%", r"\%").replace(",", "{,}")
        mantissa, _, exponent = text.partition("e")
        return rf"${mantissa} \times 10^{{{int(exponent)}}}$" if exponent else text and f"${text}$"

    header, *rows = (" & ".join(map(escape, row)) + r" \\" for row in (table.header, *table.rows))
    columns = "".join("r" if is_numeric else "l" for is_numeric in table.numeric_columns)
    lines = [rf"\begin{{tabular}}{{{columns}}}", r"\toprule", header, r"\midrule", *rows, r"\bottomrule"]
    shrink_to_fit = r"\noindent\resizebox{\ifdim\width>\linewidth\linewidth\else\width\fi}{!}{%"
    tabular = "\n".join([r"% Requires \usepackage{booktabs,graphicx}", shrink_to_fit, *lines, r"\end{tabular}}"])
    return "\n\n".join([tabular, *map(escape, table.notes)])
