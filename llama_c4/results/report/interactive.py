"""Make a report's loss curves interactive: convert a chart to the data of report.js, which draws it with plotly.js."""

import base64
import hashlib
import math
from functools import cache
from importlib import metadata, resources
from pathlib import Path
from typing import Any

import numpy as np

from llama_c4.results.report.plotting.chart import Chart, Series, list_runs
from llama_c4.results.report.plotting.curves import Points

MIN_POINTS = 200
"""Number of points that a curve may keep, however many curves there are."""
POINTS_PER_CHART = 20_000
"""Approximate number of points that the curves of a chart share."""


@cache
def read_scripts() -> dict[str, str]:
    """Map the Content-Security-Policy hash of plotly.js and of report.js to their code. plotly is not imported."""
    library = metadata.distribution("plotly").locate_file("plotly/package_data/plotly.min.js")
    scripts = {}
    for file in (Path(str(library)), resources.files(__package__) / "report.js"):
        code = file.read_text(encoding="utf-8")
        digest = hashlib.sha256(code.encode()).digest()
        encoded_digest = base64.b64encode(digest).decode()
        scripts[f"'sha256-{encoded_digest}'"] = code
    return scripts


def chart_to_json(chart: Chart) -> dict[str, Any] | None:
    """Convert a chart of loss curves to JSON values; None for any other chart."""
    is_loss = chart.series and all(series.layer.field.endswith("loss") for series in chart.series)
    if not is_loss or chart.plot.is_response or len(chart.panels) > 1:
        return None
    max_points = max(MIN_POINTS, POINTS_PER_CHART // len(chart.series))
    values = np.concatenate([series.curve.y for series in chart.series])
    finite_values = values[np.isfinite(values)]
    low = min(finite_values, default=0.0)
    high = max(finite_values, default=0.0)

    bounds = {chart.plot.lower_bound(run) for run in list_runs(chart.series)}
    shared_bound = bounds.pop() if len(bounds) == 1 else None
    floors = []
    if shared_bound:
        height, _ = shared_bound
        if low - height <= high - low:  # the curves keep half of the axis
            floors.append(shared_bound)

    return {
        "x": {"title": chart.x_label, "log": chart.is_x_log},
        "y": {"title": chart.y_label, "log": chart.plot.log},
        "series": [_series_to_json(chart, series, max_points) for series in chart.series],
        "floors": floors,
    }


def _series_to_json(chart: Chart, series: Series, max_points: int) -> dict[str, Any]:
    style = series.style
    layer = series.layer
    curve = series.curve.mask_undrawable(log=chart.plot.log).downsample(max_points)

    band_edges = None
    if series.band:
        band = series.band.downsample(max_points)
        is_finite = np.isfinite(band.low + band.high)
        band_edges = [_to_list(edge[is_finite]) for edge in (band.x, band.low, band.high)]

    # A legend of two settings has separate entries for the colours (without a marker) and the dashes (in ink).
    legend_entries = []
    for index, (key, _) in enumerate(chart.legend):
        matches_colour = key.colour in (style.colour, "ink")
        matches_line = not key.marker or (key.marker, key.dashes) == (style.marker, style.dashes)
        if matches_colour and matches_line:
            legend_entries.append(index)

    return {
        "label": ", ".join(filter(None, (series.label, layer.marker_label))),
        "entries": legend_entries,
        "colour": style.colour,
        "dashes": style.dashes,
        "marker": style.marker,
        "size": layer.marker_size,
        "width": layer.width,
        "opacity": layer.alpha,
        "x": _to_list(curve.x, digits=12),
        "y": _to_list(curve.y),
        "band": band_edges,
        "gaps": series.curve.find_nonfinite_ranges(),
    }


def _to_list(values: Points, *, digits: int = 7) -> list[float | None]:
    """Round to significant digits. NaN and infinity, which JSON lacks, become None."""
    return [float(f"{value:.{digits}g}") if math.isfinite(value) else None for value in values.tolist()]
