"""Result tables, read back by real parsers."""

import csv
import io
import math
import random
import unicodedata

import pytest
from markdown_it import MarkdownIt

from llama_c4.results.document import Interval, Number, Table
from llama_c4.results.latex_text import escape_latex
from llama_c4.results.table_formats import format_p, print_table, render_table
from tests.results.pdflatex import compile_latex


def test_names_survive_markdown_and_csv():
    generator = random.Random(0)
    names = ["".join(generator.choices('ab1_*|`<>[]\\&,";#$~', k=8)) for _ in range(200)]
    table = Table(["recipe", "loss"], [[name, Number(1 / 3, ".2f")] for name in names])
    assert list(csv.reader(io.StringIO(render_table(table, "csv"))))[1:] == [[name, str(1 / 3)] for name in names]
    tokens = MarkdownIt().enable("table").parse(render_table(table, "markdown"))
    cells = ["".join(child.content for child in token.children) for token in tokens if token.type == "inline"]
    assert cells[2::2] == names and set(cells[3::2]) == {"0.33"}


def test_latex_escapes_text_and_sets_numbers_as_math():
    row = ["[a]_b & 5% \\", Number(-2e-5), Number(math.inf), Number(1e-9, "p"), Number(math.nan)]
    lines = render_table(Table("abcde", [row], ["95% Δ"]), "latex").splitlines()
    assert r"{[}a{]}\_b \& 5\% \textbackslash{} & $-2 \times 10^{-5}$ & $\infty$ & $<0.0001$ &  \\" in lines
    assert r"\noindent\begin{tabular}{@{}lrrrr@{}}" in lines and r"\noindent 95\% $\Delta$\par" in lines


def test_latex_splits_a_table_that_is_too_wide_instead_of_scaling_it():
    header = ["recipe", *(f"task{index}" for index in range(20))]
    latex = render_table(Table(header, [["a", *[Number(0.12345)] * 20]]), "latex")
    assert "resizebox" not in latex
    assert latex.count(r"\toprule") == latex.count("recipe") == 2
    assert latex.count("0.12345") == 20


def test_latex_breaks_a_name_at_its_hyphen_before_it_splits_and_then_repeats_both_keys():
    def render(num_columns):
        header = ["size", "arm", *"x" * num_columns]
        return render_table(Table(header, [["20M", "AdamW-baseline", *[Number(0.12345)] * num_columns]]), "latex")

    assert render(9).count(r"\toprule") == 1
    first, second = render(9).partition("\\midrule\n")[2].splitlines()[:2]
    assert [line.split(" & ")[:3] for line in (first, second)] == [["20M", "AdamW-", "$0.12345$"], ["", "baseline", ""]]
    assert render(9).count(r"\begin{tabular}") == 1
    assert render(12).count(r"\toprule") == render(12).count("20M") == render(12).count("baseline") == 2


@pytest.mark.parametrize(
    ("cell", "text"),
    [
        (Interval(-0.15, -0.003, "+.2f"), "[-0.15, -0.003]"),
        (Interval(0.00004, 0.2, ".4f"), "[0.00004, 0.2000]"),
        (Interval(1.004, 1.3, ".2f", no_effect=1.0), "[1.004, 1.30]"),
        (Interval(-0.0, -1e-16, "+.2f"), "[+0.00, +0.00]"),
        (Interval(-0.0002, math.inf, "+.1%"), "[-0.02%, +inf%]"),
        (Number(-0.003, "+.2f"), "-0.003"),
    ],
)
def test_an_estimate_is_not_rounded_to_no_effect(cell, text):
    assert str(cell) == text


def test_latex_joins_a_symbol_and_its_scripts():
    assert escape_latex("β₁₂ θδ $∞ µ² ---") == r"$\beta_{1 2}$ $\theta\delta$ \$$\infty$ $\mu^{2}$ -{}-{}-"


@pytest.mark.slow
def test_pdflatex_accepts_all_greek_letters_and_common_signs(tmp_path):
    codes = [*range(0x386, 0x3CF), *range(0x1D6FC, 0x1D715)]  # with accents, and in mathematical italics
    letters = [chr(code) for code in codes if unicodedata.category(chr(code)) in ("Lu", "Ll")]
    signs = [*"ϵϑϰϖϱϕϴϒµΩ∞±×≤≥≈≠→∇∂√†‖−·ℓ", "αο", "β₁₂", "10⁻³", "x₁²₃", "η′²", "`~^<|>\\"]
    text = escape_latex(" ".join([*letters, *signs]))
    assert text.isascii()
    compile_latex(text, tmp_path)


def test_csv_notes_go_to_stderr(capsys):
    print_table(Table("ab", [["x", Number(None)]], ["note"]), "csv")
    assert tuple(capsys.readouterr()) == ("a,b\nx,\n", "note\n")


def test_a_p_value_is_never_printed_as_zero():
    assert [format_p(p) for p in (0, 0.00361, 0.5)] == ["p < 0.0001", "p = 0.0036", "p = 0.50"]


def test_a_csv_name_is_not_a_spreadsheet_formula():
    assert render_table(Table("ab", [["=1+1", Number(-1)]]), "csv") == "a,b\n'=1+1,-1"


def test_latex_separates_groups_and_keeps_a_size_with_its_tokens():
    rows = [[size, "a", *[Number(0.12345)] * 9] for size in ("20M, 400M", "20M, 400M", "20M, 1.6B")]
    lines = render_table(Table(["size, tokens", "arm", *"x" * 9], rows, group_starts=[2]), "latex").splitlines()
    first = lines.index(r"\midrule") + 1
    starts = [line.partition(" & ")[0] for line in lines[first : first + 4]]
    assert starts == ["20M, 400M", "20M, 400M", r"\addlinespace", "20M, 1.6B"]


@pytest.mark.parametrize(("label", "is_whole"), [("intermediate_size=128", True), ("long_name_" * 9, False)])
def test_latex_breaks_only_a_label_that_would_fill_the_page(label, is_whole):
    row = [f"model=Gated {label}", *[Number(0.12345)] * 9]
    assert (escape_latex(label) in render_table(Table(["recipe", *"x" * 9], [row]), "latex")) == is_whole
