"""The figures of a tuning campaign: the gain against model size, and how each searched setting was tuned."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

import numpy as np

from llama_c4.config.formatting import format_compact
from llama_c4.launch.campaign.tuning_results import ArmResult, TuningResults
from llama_c4.studies.report.plotting.chart import OTHER_STYLE, Chart, Series, name_setting
from llama_c4.studies.report.plotting.curves import Band, Curve
from llama_c4.studies.report.plotting.palette import get_line_style, get_ordered_style
from llama_c4.studies.report.plotting.spec import Layer, Plot

_POINTS = Layer("", "", marker_size=8, width=1.8, alpha=1.0, is_joined=True)
_ARM_OFFSET = 1.025
"""The factor between the x positions of two arms, so that their intervals do not hide each other."""

Point = tuple[float, float, float]
"""A value, and the ends of its interval; NaN if it has none."""


def build_tuning_charts(results: TuningResults, names: Mapping[str, str]) -> list[Chart]:
    """Build the figures that have data, the most important first. `names` maps the arms to their labels."""
    rows, baseline = results.rows, names[results.tuning.baseline]
    gains = [(r, (-c.difference.mean, -c.interval[1], -c.interval[0])) for r in rows if (c := r.contrast)]
    speedups = [(r, (s.ratio, s.low or math.nan, s.high or math.nan)) for r in rows if (s := r.speedup) and s.ratio]
    caption = f"Loss of {baseline} minus each arm's, on new seeds, with 95% CIs. Above zero, the arm is better."
    gain = Plot("gain", f"Gain over {baseline}", "loss reduction (nats, 95% CI)", caption, ())
    caption = f"The tokens that {baseline} needs for an arm's loss, divided by the arm's, with approximate 95% CIs."
    speedup = Plot("speedup", f"Speedup over {baseline}", "speedup in tokens (95% CI)", caption, ())
    charts = [
        _add_baseline(_chart_by_size(gain, results, names, gains), 0.0, baseline),
        _add_baseline(_chart_by_size(speedup, results, names, speedups), 1.0, baseline),
    ]
    for key in results.tuning.search.keys:
        name = name_setting(key)
        searches = [(row, row.search) for row in rows if row.search and key in row.search.optimum]
        optima = [(row, (search.optimum[key], math.nan, math.nan)) for row, search in searches]
        caption = "Interpolated between the best tuning run and its neighbors or, if not bracketed, that run's value."
        plot = Plot(f"optimum-{key}", f"Best {name} against model size", f"best {name}", caption, (), log=True)
        charts += [_chart_losses(results, names, key), _chart_by_size(plot, results, names, optima)]
    return [chart for chart in charts if chart.series]


def _chart_by_size(
    plot: Plot, results: TuningResults, names: Mapping[str, str], points: Sequence[tuple[ArmResult, Point]]
) -> Chart:
    sizes, series = results.tuning.parameters, []
    arms = [arm for arm in names if any(row.arm == arm for row, _ in points)]
    for position, arm in enumerate(arms):
        x, y, low, high = np.array([(sizes[row.stage], *point) for row, point in points if row.arm == arm]).T
        has_intervals = np.isfinite(low).any()
        x *= _ARM_OFFSET ** (position - (len(arms) - 1) / 2) if has_intervals else 1
        style, band = get_line_style(list(names).index(arm)), Band(x, low, high) if has_intervals else None
        series.append(Series(names[arm], style, _POINTS, Curve(x, y), band))
    legend, ticks = [(s.style, s.label) for s in series], {float(n): format_compact(n) for n in sizes.values()}
    is_same_size = all(row.parameters in (None, sizes[row.stage]) for row in results.rows)
    x_name = "parameters" if is_same_size else f"parameters of {names[results.tuning.baseline]}"
    return Chart(replace(plot, x="parameters"), series, legend, x_name, is_x_log=True, x_ticks=ticks)


def _add_baseline(chart: Chart, height: float, label: str) -> Chart:
    if not chart.series:
        return chart
    sizes, style = list(chart.x_ticks or ()), replace(OTHER_STYLE, marker="", dashes=(4, 3))
    line = Series(label, style, Layer("", ""), Curve(np.array([sizes[0] / 1.5, sizes[-1] * 1.5]), np.full(2, height)))
    return replace(chart, series=[line, *chart.series], legend=[(style, label), *chart.legend])


def _chart_losses(results: TuningResults, names: Mapping[str, str], key: str) -> Chart:
    """Chart the tuning runs' losses against one setting, with a panel per arm and a line per size."""
    stages = list(results.tuning.parameters)
    styles = {stage: get_ordered_style(index, max(2, len(stages))) for index, stage in enumerate(stages)}
    labels = {stage: f"size {format_compact(size)}" for stage, size in results.tuning.parameters.items()}

    def list_series() -> Iterator[Series]:
        for row in results.rows:
            if row.search is None or (best := row.search.best) is None or key not in best.settings:
                continue
            on_axis = (
                (run.settings[key], loss)
                for run, loss in row.search.losses.items()
                if loss is not None and run.settings | {key: 0} == best.settings | {key: 0}
            )
            curve = Curve(*np.array(sorted(on_axis)).T)
            lowest = best.settings[key], float(curve.y.min())
            yield Series(labels[row.stage], styles[row.stage], _POINTS, curve, panel=names[row.arm], best=lowest)

    series, name = list(list_series()), name_setting(key)
    caption = "Tuning runs, on one seed, with the other searched settings at their best values."
    plot = Plot(f"loss-{key}", f"Final loss against {name}", "final validation loss", caption, (), x=key)
    legend = list({item.label: (item.style, item.label) for item in series}.values())
    ticks = {float(x): f"{x:.10g}" for item in series for x in item.curve.x}
    return Chart(plot, series, legend, name, is_x_log=True, x_ticks=ticks)
