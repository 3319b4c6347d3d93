"""Make a report's loss curves interactive: convert a chart to the data of report.js, which draws it with plotly.js."""

from __future__ import annotations

import base64
import hashlib
import math
from functools import cache
from importlib import metadata, resources
from pathlib import Path
from typing import Any

import numpy as np

from llama_c4.studies.report.plotting.chart import Chart, Series
from llama_c4.studies.report.plotting.curves import Points

MIN_POINTS, POINTS_PER_CHART = 200, 20_000
"""Curves share about `POINTS_PER_CHART` points, but each may keep at least `MIN_POINTS`."""


@cache
def read_scripts() -> dict[str, str]:
    """Map the Content-Security-Policy hash of plotly.js and of report.js to their code. plotly is not imported."""
    library = Path(str(metadata.distribution("plotly").locate_file("plotly/package_data/plotly.min.js")))
    scripts = (file.read_text(encoding="utf-8") for file in (library, resources.files(__package__) / "report.js"))
    return {f"'sha256-{base64.b64encode(hashlib.sha256(code.encode()).digest()).decode()}'": code for code in scripts}


def chart_to_json(chart: Chart) -> dict[str, Any] | None:
    """Convert a chart of loss curves to JSON values; None for any other chart."""
    is_loss = chart.series and all(series.layer.field.endswith("loss") for series in chart.series)
    if not is_loss or chart.plot.is_response or len(chart.panels) > 1:
        return None
    max_points = max(MIN_POINTS, POINTS_PER_CHART // len(chart.series))
    values = np.concatenate([series.curve.y for series in chart.series])
    low, high = min(values[np.isfinite(values)], default=0.0), max(values[np.isfinite(values)], default=0.0)
    floors = {chart.plot.lower_bound(run) for series in chart.series for run in series.runs}
    return {
        "x": {"title": chart.x_label, "log": chart.is_x_log},
        "y": {"title": chart.y_label, "log": chart.plot.log},
        "series": [_series_to_json(chart, series, max_points) for series in chart.series],
        "floors": [floor for floor in floors if floor and len(floors) == 1 and low - floor[0] <= high - low],
    }


def _series_to_json(chart: Chart, series: Series, max_points: int) -> dict[str, Any]:
    style, layer = series.style, series.layer
    curve = series.curve.mask_undrawable(log=chart.plot.log).downsample(max_points)
    band = series.band and series.band.downsample(max_points)
    return {
        "label": ", ".join(filter(None, (series.label, layer.marker_label))),
        # A legend of two settings has separate entries for the colours (without a marker) and the dashes (in ink).
        "entries": [
            index
            for index, (key, _) in enumerate(chart.legend)
            if key.colour in (style.colour, "ink")
            and (not key.marker or (key.marker, key.dashes) == (style.marker, style.dashes))
        ],
        "colour": style.colour,
        "dashes": style.dashes,
        "marker": style.marker,
        "size": layer.marker_size,
        "width": layer.width,
        "opacity": layer.alpha,
        "x": _to_list(curve.x, digits=12),
        "y": _to_list(curve.y),
        "band": band and [_to_list(edge[np.isfinite(band.low + band.high)]) for edge in (band.x, band.low, band.high)],
        "gaps": series.curve.find_nonfinite_ranges(),
    }


def _to_list(values: Points, *, digits: int = 7) -> list[float | None]:
    return [float(f"{value:.{digits}g}") if math.isfinite(value) else None for value in values.tolist()]
