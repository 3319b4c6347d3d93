"""Fill a chart with curves against tokens, updates, time, FLOPs or bytes: means across seeds and their bands."""

import math
from collections.abc import Hashable, Iterator, Sequence
from dataclasses import replace

import numpy as np

from llama_c4.config.formatting import format_count
from llama_c4.results.communication import add_baseline_bytes
from llama_c4.results.curve_frame import convert_to_seconds
from llama_c4.results.report.plotting.chart import Chart, Series, list_runs
from llama_c4.results.report.plotting.curves import (
    Band,
    Curve,
    Points,
    align_curves,
    compute_half_widths,
    convert_to_bytes,
)
from llama_c4.results.report.plotting.flops import count_flops
from llama_c4.results.report.plotting.notes import (
    describe_flops,
    describe_hardware,
    describe_omissions,
    explain_missing_curve,
)
from llama_c4.results.report.plotting.palette import LineStyle, get_line_style
from llama_c4.results.report.plotting.spec import Layer, Plot
from llama_c4.results.runs.final_losses import group_by_corpus

MAX_LINEAR_RATIO = 30
"""Above this ratio of the runs' lengths, a linear x axis would squeeze the short runs into its left edge."""


def add_curves(chart: Chart) -> Chart:
    """Replace each of the chart's empty series with one series per layer, and note the runs that have no data."""
    plot = chart.plot
    is_single_run = len(list_runs(chart.series)) == 1
    if plot.x == "bytes":
        chart = _count_baseline_bytes(chart)

    series = _build_layer_series(plot, chart.series, is_single_run=is_single_run)
    series = [item for item in series if np.isfinite(item.curve.x).any()]
    notes = [*chart.notes, *_describe_missing_curves(chart, series), *_describe_x_axis(plot.x, series)]

    legend = []
    if is_single_run and any(item.layer.label for item in series):  # the colours follow the layers
        labels = dict.fromkeys(item.layer.label for item in series)
        styles = {label: get_line_style(index) for index, label in enumerate(labels)}
        series = [replace(item, label=item.layer.label, style=styles[item.layer.label]) for item in series]
        legend = [(style, label) for label, style in styles.items()]
    else:
        for style, label in chart.legend:
            if any(_has_key(item, style) for item in series):
                legend.append((style, label))
    return replace(chart, series=series, legend=legend, is_x_log=_has_wide_range(plot.x, series), notes=notes)


def _build_layer_series(plot: Plot, lines: Sequence[Series], *, is_single_run: bool) -> list[Series]:
    """Build each line's means over seeds or, if the plot builds its own curves, the curves of each run."""
    if plot.build_curves is None:
        means: list[tuple[Series, Points]] = []
        for line in lines:
            means += _average_seeds(plot, line)
        return _add_bands(means)

    series: list[Series] = []
    for line in lines:
        for run in line.runs:
            curves = plot.extract_curves(run)
            if not is_single_run:
                curves = curves[-1:]  # only the latest
            series += [replace(line, layer=layer, curve=curve) for layer, curve in curves]
    return series


def _has_wide_range(x: str, series: Sequence[Series]) -> bool:
    """Check whether the curves' extents along `x` differ by more than a factor of `MAX_LINEAR_RATIO`."""
    extents: list[float] = []
    if x == "tokens":
        extents = [run.total_targets for run in list_runs(series) if run.total_targets]
    elif x == "flops":
        extents = [item.curve.x[-1] for item in series]
    elif x == "bytes":
        for item in series:
            extents += [item.curve.x[0], item.curve.x[-1]]
    return bool(max(extents, default=0) > MAX_LINEAR_RATIO * min(extents, default=0))


def _has_key(series: Series, key: LineStyle) -> bool:
    """Check whether a legend key applies. A key in ink is for all colours, and one without a marker for all dashes."""
    has_colour = key.colour in (series.style.colour, "ink")
    return has_colour and (not key.marker or key.dashes == series.style.dashes)


def _count_baseline_bytes(chart: Chart) -> Chart:
    runs, notes = add_baseline_bytes(list_runs(chart.series))
    counted = {run.path: run for run in runs}
    lines = []
    for line in chart.series:
        line_runs = [counted[run.path] for run in line.runs]
        lines.append(replace(line, runs=line_runs))
    return replace(chart, series=lines, notes=[*chart.notes, *notes])


def _name_line(line: Series) -> str:
    if line.label and line.panel and line.panel not in line.label:
        return f"{line.label} ({line.panel})"
    return line.label or line.panel or line.runs[0].name


def _describe_missing_curves(chart: Chart, drawn: Sequence[Series]) -> list[str]:
    """Name the runs of a chart's empty series that none of the drawn series includes."""
    drawn_paths = {run.path for run in list_runs(drawn)}
    omissions = []
    for line in chart.series:
        missing = [run for run in line.runs if run.path not in drawn_paths]
        if not missing:
            continue
        name = _name_line(line)
        if len(missing) < len(line.runs):
            name = f"{format_count(len(missing), 'run')} of {name}"
        omissions.append((explain_missing_curve(missing[0], chart.plot.x), name))
    return describe_omissions(omissions)


def _describe_x_axis(x: str, drawn: Sequence[Series]) -> list[str]:
    if x == "flops" and drawn:
        return describe_flops({_name_line(series): series.runs[0] for series in drawn}.items())
    if x == "time":
        return describe_hardware(list_runs(drawn))
    return []


def _average_seeds(plot: Plot, line: Series) -> Iterator[tuple[Series, Points]]:
    """Yield each layer's mean curve, with the values of its seeds, [seeds, n]."""
    by_layer: dict[Layer, dict[Hashable, list[Curve]]] = {}
    runs_with_data = {}
    for run in line.runs:
        for layer, curve in plot.extract_curves(run):
            by_seed = by_layer.setdefault(layer, {})
            by_seed.setdefault(run.pairing_seed, []).append(curve)
            runs_with_data[run.path] = run
    if runs_with_data:
        line = replace(line, runs=list(runs_with_data.values()))

    aligned = []
    for layer, by_seed in by_layer.items():
        seed_curves = []
        for branches in by_seed.values():  # the branches of one parent are not independent, so they count as one seed
            x, y = align_curves(branches)
            seed_curves.append(Curve(x, y.mean(axis=0)))
        x, y = align_curves(seed_curves)
        aligned.append((layer, x, y))

    # A run that diverges stops at once, so most of its metrics do not show it. A NaN at its end gets the mark.
    first_run = line.runs[0]
    if first_run.is_diverged and plot.layers and plot.x != "bytes":
        end = first_run.update if plot.x == "step" else first_run.targets
        is_finite = all(np.isfinite(values).all() for _, _, values in aligned)
        if end is not None and is_finite:
            aligned.append((plot.layers[0], np.array([end], dtype=float), np.array([[np.nan]])))

    flops = count_flops(first_run) if plot.x == "flops" else None
    for layer, x, y in aligned:
        if plot.x == "flops":
            x = x * (math.nan if flops is None else float(flops.per_token))
        elif plot.x == "time":
            x = np.mean([convert_to_seconds(run, x) for run in line.runs], axis=0)
        elif plot.x == "bytes":  # a rule's traffic may depend on the seed
            x = np.mean([convert_to_bytes(run, x) for run in line.runs], axis=0)
        yield replace(line, layer=layer, curve=Curve(x, y.mean(axis=0))), y


def _add_bands(means: Sequence[tuple[Series, Points]]) -> list[Series]:
    """Give a band to every mean of several seeds, or to none if no seeds differ."""
    corpora = group_by_corpus(series.runs[0] for series, _ in means)
    corpus_by_path = {}
    for corpus, runs in corpora.items():
        for run in runs:
            corpus_by_path[run.path] = corpus

    pools: dict[Hashable, dict[Series, Points]] = {}
    for series, y in means:
        if len(y) > 1 and y.size:
            # `RecipeSet` pools the variance of similar final losses. Other metrics have no such rule.
            is_pooled = series.layer.field.endswith("loss") and series.runs[0].result.get("status") == "finished"
            pool_key = (series.layer, corpus_by_path[series.runs[0].path]) if is_pooled else series
            pools.setdefault(pool_key, {})[series] = y

    half_widths: dict[Series, Points] = {}
    for values_by_series in pools.values():
        widths = compute_half_widths(list(values_by_series.values()))
        half_widths.update(zip(values_by_series, widths, strict=True))
    has_variance = any(np.nan_to_num(width).any() for width in half_widths.values())

    with_bands = []
    for series, _ in means:
        if has_variance and series in half_widths:
            series = replace(series, band=Band.around(series.curve, half_widths[series]))
        with_bands.append(series)
    return with_bands
