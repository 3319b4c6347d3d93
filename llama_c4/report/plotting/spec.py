"""What a figure is: layers of curves, over targets or something else. What there is to draw stands in plots.py."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from llama_c4.report.plotting.curves import Curve, Spread, curve, intervals, mean_of, since
from llama_c4.report.plotting.grouping import Line
from llama_c4.results.corpus import by_corpus
from llama_c4.results.run_summary import RunSummary

POINTS_PER_INCH = 72
"""Sizes are in points, which are the units of an SVG and, on a page that shows it unscaled, CSS pixels."""


@dataclass(frozen=True)
class Layout:
    """Size of a figure and of its letters, in points; scale is that of lines and markers."""

    name: str
    width: float
    height: float
    font: float
    scale: float = 1.0


TARGETS = "prediction targets consumed"

WIDE = Layout("wide", 600, 350, 13)
NARROW = Layout("narrow", 350, 270, 12)
LAYOUTS = (WIDE, NARROW)
"""Those of a page."""
PAPER = Layout("paper", 252, 158, 8, 0.6)
"""3.5 inches, the width of a column."""


@dataclass(frozen=True)
class Layer:
    """One field of one kind of record, as a line or as the run's markers.

    Attributes:
        field: Their field on the y axis.
        label: What it is, where a figure shows several quantities; in a report about one run it has a colour of its
            own then.
        marker_size: Size of the markers in points; 0 draws a line.
        marked: What the markers are, where they share the look of a line.
    """

    kind: str
    field: str
    marker_size: float = 0.0
    width: float = 1.2
    alpha: float = 0.85
    label: str = ""
    marked: str = ""


@dataclass(frozen=True, eq=False)
class Drawn:
    """A curve of a figure.

    Attributes:
        look: Index of its colour, marker and dashes.
        layer: How it is drawn.
        curve: Its points; of several seeds their mean.
        spread: How sure the mean is or, where that is not known, the range of the seeds; None where there is one.
    """

    look: int
    layer: Layer
    curve: Curve
    spread: Spread | None = None


def _no_layers(run: RunSummary) -> tuple[Layer, ...]:
    return ()


@dataclass(frozen=True)
class Plot:
    """What a figure shows.

    Attributes:
        title: What it is, for a heading.
        y_label: Quantity and unit.
        caption: What the marks mean and how the numbers were taken.
        log: Whether the y axis is logarithmic.
        from_zero: Whether the y axis starts at 0.
        from_share: Part of a run's budget that is left out at the beginning.
        level: Height and name of a horizontal line that belongs to a run; None where it has none.
        floor: The same for what no run on its corpus can go below. It is drawn where all runs share it and it is near.
        layers_of: More layers, which depend on the run.
        is_optional: Whether there is no figure where no run has anything to draw.
        x_label: What the x axis shows.
        curves_of: Curves over something else than targets, the latest last; of several runs each has its latest alone.
    """

    name: str
    title: str
    y_label: str
    caption: str
    layers: tuple[Layer, ...]
    log: bool = False
    from_zero: bool = False
    from_share: float = 0.0
    level: Callable[[RunSummary], tuple[float, str] | None] = lambda run: None
    floor: Callable[[RunSummary], tuple[float, str] | None] = lambda run: None
    layers_of: Callable[[RunSummary], tuple[Layer, ...]] = _no_layers
    is_optional: bool = False
    x_label: str = TARGETS
    curves_of: Callable[[RunSummary], list[tuple[Layer, Curve]]] | None = None

    def curves(self, run: RunSummary) -> list[tuple[Layer, Curve]]:
        """What there is to draw of a run; layers without a point are left out."""
        if self.curves_of is not None:
            return self.curves_of(run)
        start = self.from_share * (run.total_targets or 0)
        layers = (*self.layers, *self.layers_of(run))
        measured = ((layer, since(curve(run, layer.kind, layer.field), start)) for layer in layers)
        return [(layer, points) for layer, points in measured if len(points.x)]

    def drawn(self, lines: Sequence[Line]) -> list[Drawn]:
        """The curves of a figure with these lines: a look for each, or for each quantity of a single run."""
        if len(lines) == 1 and len(lines[0].runs) == 1:
            found = self.curves(lines[0].runs[0])
            return [Drawn(at if layer.label else 0, layer, points) for at, (layer, points) in enumerate(found)]
        if self.curves_of is not None:
            runs = [(at, run) for at, line in enumerate(lines) for run in line.runs]
            return [Drawn(at, *one) for at, run in runs for one in self.curves(run)[-1:]]
        measured = [(at, *same) for at, line in enumerate(lines) for same in self._of_line(line)]
        drawn = [Drawn(at, layer, *mean_of(curves)) for at, layer, curves in measured]
        if any(layer.field != "loss" for _, layer, _ in measured):
            return drawn
        known: dict[int, Spread | None] = {}
        for kind in {layer.kind for _, layer, _ in measured}:
            places = [place for place, (_, layer, _) in enumerate(measured) if layer.kind == kind]
            known |= zip(places, intervals([measured[place][2] for place in places]), strict=True)
        return [replace(one, spread=known[place]) for place, one in enumerate(drawn)] if any(known.values()) else drawn

    def _of_line(self, line: Line) -> list[tuple[Layer, list[Curve]]]:
        """The curves of each layer, one a run."""
        found: dict[tuple[str, str], tuple[Layer, list[Curve]]] = {}
        for run in line.runs:
            for layer, points in self.curves(run):
                found.setdefault((layer.kind, layer.field), (layer, []))[1].append(points)
        return list(found.values())

    def keys(self, lines: Sequence[Line]) -> list[tuple[int, str]]:
        """Look and name of what a legend tells apart: quantities of one run, or lines; none where there is one."""
        if len(lines) == 1:
            quantities = self.drawn(lines) if len(lines[0].runs) == 1 else []
            return [(one.look, one.layer.label) for one in quantities if one.layer.label]
        return [(at, line.label) for at, line in enumerate(lines) if any(self.curves(run) for run in line.runs)]

    def floors(self, lines: Sequence[Line]) -> set[tuple[float, str]]:
        """The floor, where all these runs are on the corpus that has it."""
        runs = [run for line in lines for run in line.runs]
        return set(filter(None, map(self.floor, runs))) if len(by_corpus(runs)) == 1 else set()

    def markers(self, lines: Sequence[Line]) -> list[Layer]:
        """Layers that a legend tells apart by the size of their markers."""
        layers = {one.layer.marked: one.layer for one in self.drawn(lines)}
        return [layer for name, layer in layers.items() if name]

    def marks(self, lines: Sequence[Line]) -> list[tuple[str, str]]:
        """Marks for values that the axis cannot show, if these runs have any: matplotlib's marker and its meaning."""
        measured = [one.curve for one in self.drawn(lines)]
        marks = [("x", "not a finite number")] if any(points.gaps() for points in measured) else []
        has_zero = self.log and any(points.below_log_axis() for points in measured)
        return marks + ([("v", "not above zero")] if has_zero else [])

    def spread(self, lines: Sequence[Line]) -> str:
        """What bands and bars around the mean of several seeds are; empty where there are none."""
        found = [one.spread.is_interval for one in self.drawn(lines) if one.spread is not None]
        return ("95% CI, assuming similar sds" if any(found) else "range over the seeds") if found else ""
