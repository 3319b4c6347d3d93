"""Chart the recorded predictions of larger models' losses."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from llama_c4.config.formatting import format_compact
from llama_c4.studies.report.plotting.chart import Chart, Series
from llama_c4.studies.report.plotting.curves import Band, Curve
from llama_c4.studies.report.plotting.palette import LineStyle, get_line_style
from llama_c4.studies.report.plotting.spec import Layer, Plot
from llama_c4.studies.scaling.prediction import Prediction, Score
from llama_c4.studies.scaling.records import describe_target
from llama_c4.studies.stats.scaling import Z_95, extrapolate_size

_CAPTION = (
    "Lines and bands: the predicted loss and its prediction interval. Pale markers: the losses that the prediction "
    "was made from. Solid markers: observed losses."
)
_PLOT = Plot("predictions", "Loss by model size", "final validation loss", _CAPTION, (), x="parameters")


def build_prediction_chart(scores: Sequence[Score]) -> Chart:
    """Chart each prediction that has an interval, from the losses that it rests on to the observed loss."""
    series, legend = [], []
    for index, score in enumerate(scores):
        prediction, style, label = score.prediction, get_line_style(index), describe_target(score.prediction)
        size, observed = np.array([prediction.parameters]), np.array([score.observed] * (score.observed is not None))
        interval = Band(size, *np.array(prediction.interval)[:, None])
        series.append(Series(label, style, Layer("", "", 8, alpha=1), Curve(size[: len(observed)], observed), interval))
        legend.append((style, label))
        if prediction.anchors and prediction.sd:
            small, large = prediction.anchors
            sizes = np.geomspace(large[0], size[0], 20)
            points = [extrapolate_size(small, large, n, prediction.seed_sd) for n in sizes]
            means, sds = np.array([(point.mean, point.sd) for point in points]).T
            # The interval includes the error of a longer budget.
            band = Band.around(Curve(sizes, means), Z_95 * (sds + prediction.sd - sds[-1]))
            line = Curve(np.append(small[0], sizes), np.append(small[1], means))
            series.append(Series(label, style, Layer("", "", width=1.8), line, band))
            series.append(Series(label, style, Layer("", "", 8, alpha=0.5), Curve(*np.array([small, large]).T)))
    predictions = [score.prediction for score in scores]
    ticks = {float(n): format_compact(n) for p in predictions for n in (p.parameters, *(n for n, _ in p.anchors))}
    return Chart(_PLOT, series, legend, "parameters", is_x_log=True, x_ticks=ticks)


def add_predictions(chart: Chart, predictions: Sequence[Prediction]) -> Chart:
    """Add predictions to a chart of loss against model size, slightly to the right of the observed losses."""
    points = [(p.parameters, p.loss, *p.interval) for p in predictions if p.loss is not None and p.interval]
    if not points:
        return chart
    sizes, losses, low, high = np.array(sorted(points)).T
    x, label = sizes * np.geomspace(1.04, 1.08, len(sizes)), "recorded prediction and its interval"
    layer, style = Layer("", "", marker_size=6, label=label), LineStyle("ink", "P", ())
    series = Series(label, style, layer, Curve(x, losses), Band(x, low, high), panel=chart.panels[0])
    ticks = {size: format_compact(size) for size in sizes} | (chart.x_ticks or {})
    return replace(chart, series=[*chart.series, series], legend=[*chart.legend, (style, label)], x_ticks=ticks)
