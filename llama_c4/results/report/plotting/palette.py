"""Colours, dashes and markers of the runs in a figure, for light and dark pages.

The colours are colour-blind safe. Since no palette works for every reader and printer, runs also differ in their
markers, and in their dashes once the colours repeat.
"""

from dataclasses import dataclass
from typing import Any

# Colour name → value, for light and dark pages. The series colours s0 to s5 are the Okabe-Ito palette, minimally
# adjusted so that each has at least 3:1 contrast with the page and any two are at least 25 apart in CIELAB, for normal
# vision and for simulated protanopia, deuteranopia and tritanopia.
LIGHT_COLORS = {
    "page": "#ffffff",
    "ink": "#1b1f24",
    "muted": "#57606a",
    "grid": "#d9dee3",
    "alarm": "#b3261e",
    "s0": "#1b51d3",
    "s1": "#e66b0a",
    "s2": "#00a578",
    "s3": "#8768a6",
    "s4": "#7f4c21",
    "s5": "#2e3934",
}
DARK_COLORS = {
    "page": "#14181d",
    "ink": "#e8eaed",
    "muted": "#9aa4af",
    "grid": "#333b44",
    "alarm": "#ff8a80",
    "s0": "#5693ff",
    "s1": "#ee6b21",
    "s2": "#27e87b",
    "s3": "#c67bb3",
    "s4": "#fee30c",
    "s5": "#beedd8",
}
# The ordered colours o0 to o11, for the values of a numeric setting, are steps of viridis that are visible on the page.
_ORDERED = {
    "light": "440154 481a6c 472f7d 414487 39568c 31688e 2a788e 23888e 1f988b 22a884 42be71 86d549",
    "dark": "414487 39568c 31688e 2a788e 23888e 1f988b 22a884 35b779 54c568 7ad151 b5de2b fde725",
}
NUM_ORDERED = len(_ORDERED["light"].split())
LIGHT_COLORS |= {f"o{index}": f"#{value}" for index, value in enumerate(_ORDERED["light"].split())}
DARK_COLORS |= {f"o{index}": f"#{value}" for index, value in enumerate(_ORDERED["dark"].split())}
MARKERS = ("o", "s", "^", "D", "v", "P")
DASHES: tuple[tuple[float, ...], ...] = ((), (5, 2), (1.5, 1.5), (7, 2, 1.5, 2))
REFERENCE_DASHES = (4, 3)
NUM_HUES = len(MARKERS)
NUM_STYLES = NUM_HUES * len(DASHES)


@dataclass(frozen=True)
class LineStyle:
    """The style of a line: colour name, marker, and dash pattern in units of the line width."""

    colour: str
    marker: str
    dashes: tuple[float, ...]

    @property
    def linestyle(self) -> Any:
        """The dash pattern as matplotlib takes it."""
        return (0, self.dashes) if self.dashes else "-"


def get_line_style(index: int) -> LineStyle:
    """Return the style of the line at an index. Styles repeat after `NUM_STYLES` lines."""
    cycle, hue = divmod(index % NUM_STYLES, NUM_HUES)
    marker = MARKERS[(hue + cycle) % NUM_HUES]  # a single point has no dashes to distinguish it
    return LineStyle(f"s{hue}", marker, DASHES[cycle])


def get_ordered_style(index: int, count: int) -> LineStyle:
    """Return the style of one of `count` ascending values, from dark to light."""
    shade = round(index * (NUM_ORDERED - 1) / (count - 1))
    return LineStyle(f"o{shade}", MARKERS[index % NUM_HUES], ())
