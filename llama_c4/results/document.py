"""The document model of reports and dataset cards, with its two renderers, `to_html` and `to_markdown`.

Blocks hold unescaped text, and only this module escapes it, so a run's name cannot become markup in either format.
"""

import html
import json
import math
import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import groupby
from typing import Any
from urllib.parse import quote

from llama_c4.config.formatting import escape_control_characters

MAX_ROWS = 50
_FIXED_SPEC = re.compile(r"(\+?)\.(\d)([f%])")
_NEGATIVE_EXPONENT = re.compile(r"(\d[\d.]*e-\d+)")
_MAX_DECIMALS = 9
"""A difference that needs more decimals is a rounding error."""


class Markup(str):
    """Safe HTML, such as a drawing. It is inserted without escaping, and Markdown omits it."""

    __slots__ = ()


def format_estimate(value: float, spec: str, *, no_effect: float = 0.0) -> str:
    """Format a difference or an interval's end, with more decimals than `spec` if it would round to `no_effect`.

    With `+.2f`, -0.003 gives `-0.003` instead of `-0.00`, so a significant interval never appears to contain zero.
    """
    match = _FIXED_SPEC.fullmatch(spec)
    if match is None:
        return format(value, spec)
    sign, decimals, kind = match.groups()
    for num_decimals in range(int(decimals), _MAX_DECIMALS + 1):
        extended_spec = f"{sign}z.{num_decimals}{kind}"
        if format(value, extended_spec) != format(no_effect, extended_spec):
            return format(value, extended_spec)
    return format(no_effect, spec)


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
        if self.spec.startswith("+") or self.value < 0:
            return format_estimate(self.value, self.spec)
        return format(self.value, self.spec)


@dataclass(frozen=True)
class Interval:
    """A confidence interval within a cell. `spec` formats both ends; see `format_estimate`."""

    low: float
    high: float
    spec: str
    no_effect: float = 0.0

    def __str__(self) -> str:
        low, high = (format_estimate(end, self.spec, no_effect=self.no_effect) for end in (self.low, self.high))
        return f"[{low}, {high}]"


@dataclass(frozen=True)
class Span:
    """Text within a line. `tag` is `code`, `strong`, `sup` for a footnote's mark, or `span.CLASS` for HTML only."""

    text: str
    tag: str = "code"


Cell = str | Number
Text = Cell | Interval | Span | tuple["Text", ...]


def mark_code(text: str) -> Text:
    """Turn the parts between backticks into code. Users' text must be inserted with `quote_code`."""
    return tuple(Span(part) if index % 2 else part for index, part in enumerate(text.split("`")))


def quote_code(text: str) -> str:
    """Put text between backticks, for `mark_code`."""
    return "`" + escape_control_characters(text).replace("`", "'") + "`"


@dataclass(frozen=True)
class Paragraph:
    """A paragraph. `style` is a CSS class, such as `muted`."""

    text: Text
    style: str = ""


@dataclass(frozen=True)
class Bullets:
    """A bulleted list. `style` is a CSS class, such as `alert`."""

    items: Sequence[Text]
    style: str = ""


@dataclass(frozen=True)
class Facts:
    """Key figures as (name, value, remark): tiles in HTML, and a list in Markdown."""

    items: Sequence[tuple[str, str, str]]


@dataclass(frozen=True)
class Code:
    """Lines to copy, such as commands."""

    text: str
    language: str = ""


@dataclass(frozen=True)
class Table:
    """A table, with notes such as warnings and a description of the statistical methods.

    Attributes:
        styles: Heading → CSS class of the column's cells. `number` aligns formatted numbers to the right.
        noun: What the rows are, in the plural. If given, HTML collapses a table with more than `MAX_ROWS` rows.
        footnotes: The mark that cells refer to with a `sup` span → its text.
        group_starts: The indices of the rows that LaTeX sets apart from the row above.
        num_keys: How many leading columns a wide LaTeX table repeats where it continues; 0 infers it.
    """

    header: Sequence[str]
    rows: Sequence[Sequence[Text]]
    notes: Sequence[str] = ()
    styles: Mapping[str, str] = field(default_factory=dict)
    noun: str = ""
    footnotes: Mapping[str, str] = field(default_factory=dict)
    group_starts: Sequence[int] = ()
    num_keys: int = 0

    @classmethod
    def from_columns(
        cls, columns: Sequence[tuple[str, str]], rows: Iterable[Sequence[Text]], *notes: str, noun: str = ""
    ) -> Table:
        """Build a table from each column's (heading, style)."""
        return cls([heading for heading, _ in columns], list(rows), notes, dict(columns), noun)

    def drop_columns(self, names: Collection[str]) -> Table:
        """Return the table without these columns."""
        kept = [column for column, name in enumerate(self.header) if name not in names]
        header = [self.header[column] for column in kept]
        rows = []
        for row in self.rows:
            rows.append([row[column] for column in kept])
        return replace(self, header=header, rows=rows)

    def list_notes(self) -> list[Text]:
        """List the lines below the table: the footnotes with their marks, and then the notes."""
        footnotes = [(Span(mark, "sup"), " ", text) for mark, text in self.footnotes.items()]
        return [*footnotes, *self.notes]

    @property
    def numeric_columns(self) -> list[bool]:
        return [
            self.styles.get(name) == "number" or any(isinstance(row[column], Number) for row in self.rows)
            for column, name in enumerate(self.header)
        ]


@dataclass(frozen=True)
class Figure:
    """A figure.

    Attributes:
        drawings: CSS class (`wide`, `narrow` or `any`: the screens that show it) → inline SVG.
        legend: Each entry's key, an inline SVG, and its label.
        name: The figure's HTML id.
        file: Relative URL of an image file, which Markdown shows. Without it, Markdown omits the figure.
        chart: JSON data from which report.js draws an interactive chart in place of the drawings.
    """

    title: str
    drawings: Mapping[str, Markup]
    caption: str = ""
    legend: Sequence[tuple[Markup, str]] = ()
    name: str = ""
    file: str = ""
    chart: Mapping[str, Any] | None = None


@dataclass(frozen=True)
class Section:
    """Blocks under a heading, whose level follows from the nesting. Without a title, it only groups its blocks.

    Attributes:
        is_open: Whether a section that readers can collapse starts expanded; None for an ordinary section.
    """

    title: Text
    blocks: Sequence[Block]
    is_open: bool | None = None


Block = Paragraph | Bullets | Facts | Code | Table | Figure | Section | None
"""None is skipped, so that an optional block needs no branch."""


# --- HTML -------------------------------------------------------------------------------------------------------------


def element(tag: str, *children: Text | list[Any], attributes: Mapping[str, str] | None = None) -> Markup:
    """Build an HTML element, escaping attribute values and all children that are not `Markup`.

    Args:
        tag: Name of the element, optionally with a class: `td.number`.
    """
    name, _, css_class = tag.partition(".")
    all_attributes = {"class": css_class, **(attributes or {})}
    attribute_text = ""
    for key, value in all_attributes.items():
        if value:
            escaped = html.escape(escape_control_characters(value))
            attribute_text += f' {key}="{escaped}"'
    return Markup(f"<{name}{attribute_text}>{_escape_html(children)}</{name}>")


def _escape_html(text: Text | Sequence[Any]) -> str:
    if isinstance(text, Markup):
        return text
    if isinstance(text, Span):
        return element(text.tag, text.text)
    if isinstance(text, (str, Number, Interval)):
        return html.escape(escape_control_characters(str(text)), quote=False)
    return "".join(map(_escape_html, text))


def to_html(*blocks: Block, level: int = 1) -> Markup:
    """Render blocks as an HTML fragment for report.css. The outermost sections get headings of this level."""
    parts: list[str] = []
    present = [block for block in blocks if block]
    for is_figure, group in groupby(present, key=lambda block: isinstance(block, Figure)):
        rendered = [_render_html(block, level) for block in group]
        if is_figure:
            parts.append(element("div.plots", rendered))  # adjacent figures share rows
        else:
            parts += rendered
    return Markup("".join(parts))


def _render_html(block: Block, level: int) -> Markup:
    match block:
        case Paragraph(text, style):
            return element(f"p.{style}", text)
        case Bullets(items, style) if items:
            return element(f"ul.{style}", [element("li", item) for item in items])
        case Facts(facts):
            tiles = []
            for name, value, remark in facts:
                tiles.append(element("div", element("dt", name), element("dd", value), element("dd.muted", remark)))
            return element("dl.cards", tiles)
        case Code(code):
            return element("pre", Markup(html.escape(code, quote=False)))  # keeps line breaks and tabs
        case Table():
            notes = [Paragraph(note, "muted") for note in block.list_notes()]
            return Markup(_render_html_table(block) + to_html(*notes))
        case Figure(title, drawings, caption, legend, name, _, chart):
            children = []
            if title:
                children.append(element("h3", title))
            children += [element(f"div.{screen}", svg) for screen, svg in drawings.items()]
            if legend:
                entries = [element("li", key, element("span", label)) for key, label in legend]
                children.append(element("ul.legend", entries))
            children.append(element("figcaption", caption))
            chart_json = json.dumps(chart, separators=(",", ":")) if chart else ""
            return element("figure", children, attributes={"id": name, "data-chart": chart_json})
        case Section(title, blocks, None):
            if not title:
                return to_html(*blocks, level=level)
            heading = element(f"h{level}", title)
            return Markup(heading + to_html(*blocks, level=level + 1))
        case Section(title, blocks, is_open):
            content = element("summary", title), to_html(*blocks, level=level)
            return element("details", content, attributes={"open": "open" if is_open else ""})
    return Markup()


def _keep_numbers_whole(text: Text) -> Text:
    """Mark numbers such as 1e-05, which a browser would otherwise wrap after the minus sign."""
    if isinstance(text, Markup):
        return text
    if isinstance(text, Span):
        return element(text.tag, _keep_numbers_whole(text.text))
    if isinstance(text, tuple):
        return tuple(map(_keep_numbers_whole, text))
    parts = _NEGATIVE_EXPONENT.split(str(text))
    return tuple(Span(part, "span.number") if index % 2 else part for index, part in enumerate(parts))


def _render_html_table(table: Table) -> Markup:
    styles = []
    head = []
    for name, is_numeric in zip(table.header, table.numeric_columns, strict=True):
        styles.append("number" if is_numeric else table.styles.get(name, ""))
        head.append(element("th.number" if is_numeric else "th", name))

    body = []
    for row in table.rows:
        cells = [element(f"td.{style}", _keep_numbers_whole(cell)) for style, cell in zip(styles, row, strict=True)]
        body.append(element("tr", cells))

    content = element("table", element("thead", element("tr", head)), element("tbody", body))
    content = element("div.scroll", content, attributes={"tabindex": "0"})  # scrolls sideways on a narrow screen
    if table.noun and len(body) > MAX_ROWS:
        summary = element("summary", f"All {len(body):,} {table.noun}")
        return element("details", summary, content)
    return content


# --- Markdown ---------------------------------------------------------------------------------------------------------

# Markdown is also read in a terminal, so what cannot be syntax stays unescaped: an interval such as [-0.1, +0.2], the
# < in `p < 0.01`, and an underscore between two letters or digits.
_MARKDOWN_SYNTAX = re.compile(
    r"(?P<plain>\[[-+.\d]+, [-+.\d]+](?![(:])|< )|[\\`*\[\]<>|~&$#]|(?<![^\W_])_|_(?![^\W_])|^[-+=](?![\w.])"
)
_LIST_NUMBER = re.compile(r"^(\d+)([.)])(?= |$)")


def to_markdown(*blocks: Block, level: int = 1) -> str:
    """Render blocks as GitHub-flavored Markdown. The outermost sections get headings of this level."""
    parts: list[str] = []
    for block in blocks:
        parts += _render_markdown(block, level)
    return "\n".join(f"{part}\n" for part in parts if part)


def _render_markdown(block: Block, level: int) -> Iterator[str]:
    match block:
        case Paragraph(text):
            yield _format_line(text)
        case Bullets(items):
            yield "\n".join(f"* {_format_line(item)}" for item in items)
        case Facts(facts):
            items = [(Span(name, "strong"), f": {value} ({remark})") for name, value, remark in facts]
            yield from _render_markdown(Bullets(items), level)
        case Code(code, language):
            fence = _choose_fence(code, "```")
            yield f"{fence}{language}\n{code.rstrip()}\n{fence}"
        case Table(header, rows):
            rule = ["---:" if is_numeric else "---" for is_numeric in block.numeric_columns]
            table_rows = []
            for row in (header, *rows):
                table_rows.append([_format_line(cell, is_cell=True) for cell in row])
            table_rows.insert(1, rule)
            yield "\n".join("| " + " | ".join(cells) + " |" for cells in table_rows)
            yield from map(_format_line, block.list_notes())
        case Figure() if block.file:
            yield f"![{_format_line(block.title)}]({quote(block.file)})"
            yield _format_line(block.caption)
        case Section(title, blocks):
            if title:
                yield "#" * level + " " + _format_line(title)
                level += 1
            for child in blocks:
                yield from _render_markdown(child, level)


def _format_line(text: Text, *, is_cell: bool = False) -> str:
    """Format text as one line of Markdown that renders literally."""

    def escape(part: Text) -> str:
        if isinstance(part, tuple):
            return "".join(map(escape, part))
        if isinstance(part, Markup):
            return ""
        if isinstance(part, (Number, Interval)):
            return str(part)
        if isinstance(part, str):
            return _MARKDOWN_SYNTAX.sub(lambda match: match["plain"] or f"\\{match[0]}", _to_one_line(part))
        if part.tag == "sup":
            return f"<sup>{escape(part.text)}</sup>"
        if part.tag == "strong":
            return f"**{escape(part.text)}**"
        if part.tag != "code":
            return escape(part.text)

        code = part.text.replace("|", r"\|") if is_cell else part.text
        code = _to_one_line(code)
        if not code:
            return ""
        fence = _choose_fence(code, "`")
        padding = " " if "`" in code else ""  # keeps a backtick at either end apart from the fence
        return f"{fence}{padding}{code}{padding}{fence}"

    line = escape(text).strip()
    return _LIST_NUMBER.sub(r"\1\\\2", line)  # a leading `1.` would start a numbered list


def _to_one_line(text: str) -> str:
    return re.sub(" +", " ", escape_control_characters(text))


def _choose_fence(code: str, shortest: str) -> str:
    """Choose a run of backticks that is longer than any in the code."""
    longer_runs = [run + "`" for run in re.findall("`+", code)]
    return max([shortest, *longer_runs], key=len)
