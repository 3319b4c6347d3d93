"""Declarative figure specifications: plots, their layers and layouts. `catalog.py` defines the actual figures."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from llama_c4.studies.report.plotting.curves import (
    Band,
    Curve,
    Line,
    average_curves,
    compute_ci_bands,
    extract_communication_curve,
    extract_curve,
    trim_start,
)
from llama_c4.studies.results.final_losses import group_by_corpus
from llama_c4.studies.results.run_summary import RunSummary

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


TARGETS_AXIS_LABEL = "prediction targets consumed"
BYTES_AXIS_LABEL = "bytes sent per worker"
"""The x label that plots a figure's layers against communication."""

WIDE_LAYOUT = Layout("wide", 600, 350, 13)
NARROW_LAYOUT = Layout("narrow", 350, 270, 12)
LAYOUTS = (WIDE_LAYOUT, NARROW_LAYOUT)
"""The layouts of the HTML report, for wide and narrow screens."""
PAPER_LAYOUT = Layout("paper", 252, 158, 8, 0.6)
"""One paper column: 3.5 inches wide."""


@dataclass(frozen=True)
class Layer:
    """One logged metric, drawn as a line or as markers.

    Attributes:
        kind: The kind of metrics record, such as `train` or `validation`.
        field: The record field on the y axis.
        marker_size: Marker size in points; 0 draws a line.
        label: Legend label, if the figure shows several quantities. In a single-run report, each labelled layer gets a
            different colour.
        marker_label: Legend label of markers that share the style of their run's line.
    """

    kind: str
    field: str
    marker_size: float = 0.0
    width: float = 1.2
    alpha: float = 0.85
    label: str = ""
    marker_label: str = ""


@dataclass(frozen=True, eq=False)
class Series:
    """A curve and its style.

    Attributes:
        style_index: Index of the colour, marker and dashes.
        curve: The values of one run, or the mean across seeds.
        band: The mean's 95% confidence interval or, if that is unknown, the range across seeds; None for a single run.
    """

    style_index: int
    layer: Layer
    curve: Curve
    band: Band | None = None


@dataclass(frozen=True)
class Plot:
    """The specification of a figure.

    Attributes:
        y_label: Quantity and unit.
        caption: Explanation of the markers and the measurement.
        log: Whether the y axis is logarithmic.
        from_zero: Whether the y axis starts at 0.
        start_fraction: Initial fraction of the training budget to omit.
        reference_line: Returns the height and label of a run's horizontal reference line, or None.
        lower_bound: Returns the height and label of the lowest achievable loss on the run's corpus, or None. The line
            is drawn only if all runs use the same corpus and the bound is close to the curves.
        build_layers: Returns additional layers that depend on the run.
        is_optional: Whether to omit the figure if no run has data for it.
        build_curves: Returns curves whose x axis is not the token count, oldest first. A figure of several runs shows
            only the latest curve of each run.
    """

    name: str
    title: str
    y_label: str
    caption: str
    layers: tuple[Layer, ...]
    log: bool = False
    from_zero: bool = False
    start_fraction: float = 0.0
    reference_line: Callable[[RunSummary], tuple[float, str] | None] = lambda run: None
    lower_bound: Callable[[RunSummary], tuple[float, str] | None] = lambda run: None
    build_layers: Callable[[RunSummary], tuple[Layer, ...]] = lambda run: ()
    is_optional: bool = False
    x_label: str = TARGETS_AXIS_LABEL
    build_curves: Callable[[RunSummary], list[tuple[Layer, Curve]]] | None = None

    def extract_curves(self, run: RunSummary) -> list[tuple[Layer, Curve]]:
        """Extract a run's curves, omitting empty layers."""
        if self.build_curves is not None:
            return self.build_curves(run)
        curves = ((layer, self._extract_curve(run, layer)) for layer in (*self.layers, *self.build_layers(run)))
        return [(layer, curve) for layer, curve in curves if len(curve.x)]

    def _extract_curve(self, run: RunSummary, layer: Layer) -> Curve:
        if self.x_label == BYTES_AXIS_LABEL:
            return extract_communication_curve(run, layer.kind, layer.field)
        curve = extract_curve(run, layer.kind, layer.field, from_parent=not layer.marker_size)
        return trim_start(curve, self.start_fraction * (run.total_targets or 0))

    def build_series(self, lines: Sequence[Line]) -> list[Series]:
        """Build the figure's series, with one style per line or, for a single run, per quantity."""
        if len(lines) == 1 and len(lines[0].runs) == 1:
            run_curves = self.extract_curves(lines[0].runs[0])
            return [
                Series(index if layer.label else 0, layer, curve) for index, (layer, curve) in enumerate(run_curves)
            ]
        if self.build_curves is not None:
            runs = [(index, run) for index, line in enumerate(lines) for run in line.runs]
            return [Series(index, *item) for index, run in runs for item in self.extract_curves(run)[-1:]]
        layer_groups = [
            (index, *layer_curves)
            for index, line in enumerate(lines)
            for layer_curves in self._group_curves_by_layer(line)
        ]
        series = [Series(index, layer, *average_curves(curves)) for index, layer, curves in layer_groups]
        if any(layer.field != "loss" for _, layer, _ in layer_groups):
            return series
        bands: dict[int, Band | None] = {}
        for kind in {layer.kind for _, layer, _ in layer_groups}:
            positions = [position for position, (_, layer, _) in enumerate(layer_groups) if layer.kind == kind]
            bands |= zip(
                positions, compute_ci_bands([layer_groups[position][2] for position in positions]), strict=True
            )
        return (
            [replace(item, band=bands[position]) for position, item in enumerate(series)]
            if any(bands.values())
            else series
        )

    def _group_curves_by_layer(self, line: Line) -> list[tuple[Layer, list[Curve]]]:
        """Collect each layer's curves, one per independent seed. The branches of one parent are averaged."""
        by_layer: dict[tuple[str, str], tuple[Layer, dict[object, list[Curve]]]] = {}
        for run in line.runs:
            for layer, curve in self.extract_curves(run):
                by_layer.setdefault((layer.kind, layer.field), (layer, {}))[1].setdefault(run.pairing_seed, []).append(
                    curve
                )
        return [
            (layer, [average_curves(curves)[0] for curves in by_seed.values()]) for layer, by_seed in by_layer.values()
        ]

    def list_legend_entries(self, lines: Sequence[Line]) -> list[tuple[int, str]]:
        """List (style index, label) for the lines, or for the quantities of a single run; may be empty."""
        if len(lines) == 1:
            quantities = self.build_series(lines) if len(lines[0].runs) == 1 else []
            return [(series.style_index, series.layer.label) for series in quantities if series.layer.label]
        return [
            (index, line.label)
            for index, line in enumerate(lines)
            if any(self.extract_curves(run) for run in line.runs)
        ]

    def find_lower_bounds(self, lines: Sequence[Line]) -> set[tuple[float, str]]:
        """Return the runs' lower bounds, or none if the runs use different corpora."""
        runs = [run for line in lines for run in line.runs]
        return set(filter(None, map(self.lower_bound, runs))) if len(group_by_corpus(runs)) == 1 else set()

    def list_marker_layers(self, lines: Sequence[Line]) -> list[Layer]:
        """List the layers that the legend distinguishes by marker size."""
        layers = {series.layer.marker_label: series.layer for series in self.build_series(lines)}
        return [layer for name, layer in layers.items() if name]

    def list_undrawable_marks(self, lines: Sequence[Line]) -> list[tuple[str, str]]:
        """List (matplotlib marker, meaning) for each kind of value that occurs but that the y axis cannot show."""
        curves = [series.curve for series in self.build_series(lines)]
        marks = [("x", "NaN or infinite")] if any(curve.find_nonfinite_ranges() for curve in curves) else []
        has_nonpositive = self.log and any(curve.find_nonpositive_ranges() for curve in curves)
        return marks + ([("v", "zero or negative")] if has_nonpositive else [])

    def describe_bands(self, lines: Sequence[Line]) -> str:
        """Describe the bands and error bars around the means across seeds; empty if there are none."""
        is_interval = [series.band.is_interval for series in self.build_series(lines) if series.band is not None]
        return ("95% CI, assuming similar sds" if any(is_interval) else "range across seeds") if is_interval else ""
