"""Chart the recorded predictions of larger models' losses."""

from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from llama_c4.config.formatting import format_compact
from llama_c4.results.report.plotting.chart import Chart, Series
from llama_c4.results.report.plotting.curves import Band, Curve
from llama_c4.results.report.plotting.palette import LineStyle, get_line_style
from llama_c4.results.report.plotting.spec import Layer, Plot
from llama_c4.results.scaling.prediction import Prediction, Score
from llama_c4.results.scaling.records import describe_target
from llama_c4.results.stats.scaling import Z_95, extrapolate_size

_CAPTION = (
    "Lines and bands: the predicted loss and its prediction interval. Pale markers: the losses that the prediction "
    "was made from. Solid markers: observed losses."
)
_PLOT = Plot("predictions", "Loss by model size", "final validation loss", _CAPTION, (), x="parameters")


def build_prediction_chart(scores: Sequence[Score]) -> Chart:
    """Chart each prediction that has an interval, from the losses that it rests on to the observed loss."""
    series = []
    legend = []
    ticks = {}
    for index, score in enumerate(scores):
        prediction = score.prediction
        style = get_line_style(index)
        label = describe_target(prediction)
        legend.append((style, label))
        ticks[float(prediction.parameters)] = format_compact(prediction.parameters)
        for anchor_size, _ in prediction.anchors:
            ticks[float(anchor_size)] = format_compact(anchor_size)

        size = np.array([prediction.parameters], dtype=float)
        low, high = np.array(prediction.interval)[:, None]  # [1] each
        observed = Curve(np.empty(0), np.empty(0))
        if score.observed is not None:
            observed = Curve(size, np.array([score.observed]))
        series.append(Series(label, style, Layer("", "", marker_size=8, alpha=1), observed, Band(size, low, high)))

        if prediction.anchors and prediction.sd:
            small, large = prediction.anchors  # (parameters, loss) each
            sizes = np.geomspace(large[0], size[0], 20)
            points = [extrapolate_size(small, large, n, prediction.seed_sd) for n in sizes]
            means = np.array([point.mean for point in points])
            sds = np.array([point.sd for point in points])
            # The interval includes the error of a longer budget.
            band = Band.around(Curve(sizes, means), Z_95 * (sds + prediction.sd - sds[-1]))
            line = Curve(np.append(small[0], sizes), np.append(small[1], means))
            series.append(Series(label, style, Layer("", "", width=1.8), line, band))
            anchor_sizes, anchor_losses = np.array([small, large]).T
            anchors = Curve(anchor_sizes, anchor_losses)
            series.append(Series(label, style, Layer("", "", marker_size=8, alpha=0.5), anchors))
    return Chart(_PLOT, series, legend, "parameters", is_x_log=True, x_ticks=ticks)


def add_predictions(chart: Chart, predictions: Sequence[Prediction]) -> Chart:
    """Add predictions to a chart of loss against model size, slightly to the right of the observed losses."""
    points = []
    for prediction in predictions:
        if prediction.loss is not None and prediction.interval:
            points.append((prediction.parameters, prediction.loss, *prediction.interval))
    if not points:
        return chart
    sizes, losses, low, high = np.array(sorted(points)).T
    x = sizes * np.geomspace(1.04, 1.08, len(sizes))

    label = "recorded prediction and its interval"
    layer = Layer("", "", marker_size=6, label=label)
    style = LineStyle("ink", "P", ())
    series = Series(label, style, layer, Curve(x, losses), Band(x, low, high), panel=chart.panels[0])
    ticks = {size: format_compact(size) for size in sizes} | (chart.x_ticks or {})
    return replace(chart, series=[*chart.series, series], legend=[*chart.legend, (style, label)], x_ticks=ticks)
