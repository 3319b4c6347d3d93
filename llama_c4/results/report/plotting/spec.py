"""Declarative figure specifications. `catalog.py` defines the figures, and `chart_builder.py` turns them into data."""

from collections.abc import Callable
from dataclasses import dataclass

from llama_c4.results.report.plotting.curves import Curve, extract_communication_curve, extract_curve
from llama_c4.results.runs.run_summary import RunSummary

POINTS_PER_INCH = 72
"""Sizes are in points, which equal SVG units and, in an unscaled SVG, CSS pixels."""


@dataclass(frozen=True)
class Layout:
    """Figure size and font size in points, and a scale factor for line widths and markers."""

    name: str
    width: float
    height: float
    font: float
    scale: float = 1.0


WIDE_LAYOUT = Layout("wide", 600, 350, 13)
NARROW_LAYOUT = Layout("narrow", 350, 270, 12)
LAYOUTS = (WIDE_LAYOUT, NARROW_LAYOUT)
"""The layouts of the HTML report, for wide and narrow screens."""
PAPER_LAYOUT = Layout("paper", 252, 172, 8, 0.6)
"""One paper column: 3.5 inches wide."""

PROGRESS_LABELS = {
    "tokens": "tokens",
    "step": "steps",
    "time": "training time (s)",
    "flops": "training FLOPs",
    "bytes": "bytes sent per worker",
}
"""The x axes along which a run is a curve, and their labels."""


@dataclass(frozen=True)
class Layer:
    """One logged metric, drawn as a line or as markers.

    Attributes:
        kind: The kind of metrics record, such as `train` or `validation`.
        field: The record field on the y axis.
        marker_size: Marker size in points; 0 draws a line.
        is_joined: Whether a line joins the markers.
        label: Legend label, if the figure shows several quantities. In a single-run report, each labelled layer gets a
            different colour.
        marker_label: Legend label of a layer that has the colour of its run, and differs only in its line or markers.
    """

    kind: str
    field: str
    marker_size: float = 0.0
    width: float = 1.2
    alpha: float = 0.85
    label: str = ""
    marker_label: str = ""
    is_joined: bool = False


@dataclass(frozen=True)
class Plot:
    """The specification of a figure. `x`, `hue`, `style` and `column` name columns of `llama_c4.curves`.

    Attributes:
        y_label: Quantity and unit.
        caption: Explanation of the measurement.
        layers: The metrics on the y axis.
        x: A key of `PROGRESS_LABELS`, or a setting against which the final value of the first layer is drawn.
        hue: The column that the colours follow. If neither it nor `style` is set, they follow the swept settings.
            Otherwise only the best of the recipes with the same `x`, `hue`, `style` and `column` is drawn.
        style: The column that the dashes follow.
        column: The column that gives one panel per value.
        is_heat_map: Whether the values of `hue` are the rows of a heat map.
        searched: The columns of a search, each of which is the x axis of a scatter panel.
        baseline: The `RunSummary.recipe` of an ablation's baseline, with which a forest plot compares the others.
        log: Whether the y axis is logarithmic.
        y_limits: The ends of the y axis; None fits an end to the data.
        start_fraction: Initial fraction of the training budget to omit.
        reference_line: Returns the height and label of a run's horizontal reference line, or None.
        lower_bound: Returns the height and label of the lowest achievable loss on the run's corpus, or None. The line
            is drawn only if all runs use the same corpus and the bound is close to the curves.
        build_layers: Returns additional layers that depend on the run.
        is_required: Whether a report has the figure even if no run has data for it.
        build_curves: Returns curves with their own x axis, which `x` then labels, oldest first. A figure of several
            runs shows only the latest curve of each run.
    """

    name: str
    title: str
    y_label: str
    caption: str
    layers: tuple[Layer, ...]
    x: str = "tokens"
    hue: str = ""
    style: str = ""
    column: str = ""
    is_heat_map: bool = False
    searched: tuple[str, ...] = ()
    baseline: str = ""
    log: bool = False
    y_limits: tuple[float | None, float | None] = (None, None)
    start_fraction: float = 0.0
    reference_line: Callable[[RunSummary], tuple[float, str] | None] = lambda run: None
    lower_bound: Callable[[RunSummary], tuple[float, str] | None] = lambda run: None
    build_layers: Callable[[RunSummary], tuple[Layer, ...]] = lambda run: ()
    is_required: bool = False
    build_curves: Callable[[RunSummary], list[tuple[Layer, Curve]]] | None = None

    @property
    def is_response(self) -> bool:
        """Whether the figure shows final values against a setting, rather than curves."""
        return self.x not in PROGRESS_LABELS and self.build_curves is None

    @property
    def selects_best(self) -> bool:
        """Whether recipes that the figure does not distinguish compete, so that only the best is drawn."""
        return self.is_response or bool(self.hue or self.style)

    def extract_curves(self, run: RunSummary) -> list[tuple[Layer, Curve]]:
        """Extract a run's curves, omitting empty layers. Except for steps, x is in tokens, which seeds share."""
        if self.build_curves is not None:
            return self.build_curves(run)
        curves = []
        for layer in (*self.layers, *self.build_layers(run)):
            curve = self._extract_curve(run, layer)
            if len(curve.x):
                curves.append((layer, curve))
        return curves

    def _extract_curve(self, run: RunSummary, layer: Layer) -> Curve:
        if self.x == "bytes":
            return extract_communication_curve(run, layer.kind, layer.field)
        x = "update" if self.x == "step" else "targets"
        curve = extract_curve(run, layer.kind, layer.field, x=x, from_parent=not layer.marker_size)
        is_shown = curve.x >= self.start_fraction * (run.total_targets or 0)
        return Curve(curve.x[is_shown], curve.y[is_shown])
