"""Turn a figure's specification and runs into the data to draw: styled series, intervals, axes and legend."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np

from llama_c4.config.formatting import format_count
from llama_c4.studies.communication import add_baseline_bytes
from llama_c4.studies.curve_frame import convert_to_seconds, describe_run
from llama_c4.studies.descriptions import format_list
from llama_c4.studies.recipe_set import RecipeSet
from llama_c4.studies.report.plotting.axis_names import name_setting
from llama_c4.studies.report.plotting.curves import (
    Band,
    Curve,
    Points,
    align_curves,
    combine_sort_keys,
    compute_half_widths,
    convert_to_bytes,
    group_by_line,
    label_lines,
    select_plotted_runs,
)
from llama_c4.studies.report.plotting.encoding import (
    Legend,
    Level,
    Row,
    add_implied_keys,
    apply_names,
    assign_styles,
    find_swept_keys,
    find_varying_keys,
    format_column_value,
    format_level,
    get_level,
    is_number,
    list_levels,
)
from llama_c4.studies.report.plotting.flops import count_flops
from llama_c4.studies.report.plotting.notes import (
    describe_flops,
    describe_hardware,
    describe_hidden_settings,
    describe_losers,
    describe_omissions,
    explain_missing_curve,
)
from llama_c4.studies.report.plotting.palette import DASHES, NUM_HUES, LineStyle, get_line_style
from llama_c4.studies.report.plotting.spec import PROGRESS_LABELS, Layer, Plot
from llama_c4.studies.results.final_losses import (
    Recipe,
    drop_biased_runs,
    get_final_loss,
    group_by_corpus,
    group_by_recipe,
    group_by_seed,
    split_by_recipe,
)
from llama_c4.studies.results.labels import rename_label
from llama_c4.studies.results.run_summary import RunSummary
from llama_c4.studies.stats.optimum_fit import choose_scale, fit_optimum

Rows = Mapping[Path, Row]

MAX_LINEAR_RATIO = 30
"""Above this ratio of the runs' lengths, a linear x axis would squeeze the short runs into its left edge."""
MIN_LOG_RATIO_WITH_ZERO = 20
"""From this ratio of a grid's positive values on, a linear x axis would draw the smallest on top of a zero."""
OTHER_STYLE = LineStyle("muted", ".", ())
UNBRACKETED_MARK = "†"
_SIZE_COLUMNS = ("model", "size")


@dataclass(frozen=True, eq=False)
class Series:
    """A curve and its style.

    Attributes:
        curve: The values of one run, or the mean across seeds. A value that is not finite marks a divergence.
        band: The mean's 95% confidence interval; None for a single seed.
        panel: The title of the series' panel.
        best: The point with the lowest final loss.
        optimum: The fitted optimum of the setting on the x axis, and the ends of its 95% confidence interval.
        confirmed: The value of the setting on the x axis that a study has trained on new seeds for its result.
        marks: A short text for each point, such as its interval's level or `UNBRACKETED_MARK`; or none at all.
    """

    label: str
    style: LineStyle
    layer: Layer
    curve: Curve
    band: Band | None = None
    runs: Sequence[RunSummary] = ()
    panel: str = ""
    best: tuple[float, float] | None = None
    optimum: tuple[float, float, float] | None = None
    confirmed: float | None = None
    marks: Sequence[str] = ()


@dataclass(frozen=True)
class Estimate:
    """A row of a forest plot: a value and the ends of its interval, or NaN. `details` are lines below the label."""

    label: str
    style: LineStyle
    details: Sequence[str]
    value: float = math.nan
    low: float = math.nan
    high: float = math.nan


@dataclass(frozen=True, eq=False)
class Chart:
    """Everything that a figure shows. Its texts are plain text, and may come from users.

    Attributes:
        legend: The colours and dashes, with their labels.
        is_x_log: Whether the x axis is logarithmic. If 0 is a tick, the axis is linear up to the next tick.
        x_ticks: Position → label of the tested values, if x is a setting.
        notes: Statements for the caption, about runs that are not shown or whose values are derived.
        is_x_shared: Whether all panels have the same range of x.
        is_x_near_one: Whether the x axis is logarithmic in 1 - x, as for a decay rate. It excludes `is_x_log`.
        reference: The value that means no difference, drawn as a dashed line.
        is_higher_better: Whether values above the reference are better, as for a speedup, and not those below it.
        estimates: The rows of a forest plot, which has no series. The plot's y axis is then horizontal.
    """

    plot: Plot
    series: Sequence[Series]
    legend: Legend
    x_name: str
    is_x_log: bool = False
    x_ticks: dict[float, str] | None = None
    notes: Sequence[str] = ()
    is_x_shared: bool = True
    is_x_near_one: bool = False
    reference: float | None = None
    is_higher_better: bool = False
    estimates: Sequence[Estimate] = ()

    @property
    def has_data(self) -> bool:
        return bool(self.series or self.estimates)

    @property
    def x_label(self) -> str:
        if not (self.is_x_log or self.is_x_near_one) or self.plot.is_heat_map:
            return self.x_name
        scale = "log scale, and 0" if 0 in (self.x_ticks or ()) else "log scale"
        if self.is_x_near_one:
            scale = "log scale in 1 − x"
        return f"{self.x_name} ({scale})".replace(") (log", ", log")

    @property
    def y_label(self) -> str:
        label = self.plot.y_label
        return f"{label} (log scale)".replace(") (log", ", log") if self.plot.log else label

    @property
    def panels(self) -> list[str]:
        return list(dict.fromkeys(series.panel for series in self.series)) or [""]

    @property
    def marked_layers(self) -> list[Layer]:
        """The layers that the legend distinguishes by their line or marker size, if there are several."""
        layers = {series.layer.marker_label: series.layer for series in self.series if series.layer.marker_label}
        return list(layers.values()) if len({series.layer for series in self.series}) > 1 else []

    @property
    def symbols(self) -> dict[str, str]:
        """Symbol → meaning, for the symbols that the figure uses."""
        symbols = {}
        if not self.plot.is_heat_map:
            if any(series.band and series.runs for series in self.series):
                seed_counts = {len(group_by_seed(series.runs)) for series in self.series}
                has_one_count = len(seed_counts) == 1 and not self.plot.is_response
                seeds = f"{min(seed_counts)} seeds" if has_one_count else "seeds"
                symbols["▒"] = f"mean of {seeds}, 95% CI"
            if any(series.best for series in self.series):
                symbols["○"] = "best tested"
            if any(series.optimum for series in self.series):
                symbols["◆"] = "fitted optimum, 95% CI"
            if any(series.confirmed is not None for series in self.series):
                symbols["★"] = "confirmed on new seeds"
        if any(series.curve.find_nonfinite_ranges() for series in self.series):
            is_diverged = self.plot.is_response or any(run.is_diverged for run in list_runs(self.series))
            symbols["×"] = "diverged" if is_diverged else "NaN or infinite"
        if self.plot.log and any(series.curve.find_nonpositive_ranges() for series in self.series):
            symbols["▼"] = "zero or negative"
        if any(UNBRACKETED_MARK in mark for series in self.series for mark in series.marks):
            symbols[UNBRACKETED_MARK] = "optimum not bracketed"
        return symbols

    @property
    def caption(self) -> str:
        """The explanation of a figure whose legend has only the colours and dashes."""
        sentences = [self.plot.caption]
        for symbol, meaning in self.symbols.items():
            name = "Bands and bars" if symbol == "▒" else symbol
            sentences.append(f"{name}: {meaning}.")
        sentences += self.notes
        return " ".join(sentence for sentence in sentences if sentence)

    @property
    def standalone_caption(self) -> str:
        """The caption of a figure for a paper, which has no title, and whose legend explains the symbols."""
        sentences = [f"{self.plot.title}.", self.plot.caption, *self.notes]
        return " ".join(sentence for sentence in sentences if sentence)

    def map_text(self, change: Callable[[str], str]) -> Chart:
        """Apply a function to the labels of the series, the estimates, the legend, the panels and the ticks."""
        return replace(
            self,
            series=[replace(item, label=change(item.label), panel=change(item.panel)) for item in self.series],
            estimates=[replace(item, label=change(item.label)) for item in self.estimates],
            legend=[(style, change(label)) for style, label in self.legend],
            x_ticks=self.x_ticks and {position: change(label) for position, label in self.x_ticks.items()},
        )


def list_runs(series: Sequence[Series]) -> list[RunSummary]:
    """List the runs of all series. A run is repeated for each series that has it."""
    return [run for item in series for run in item.runs]


def build_chart(plot: Plot, runs: Sequence[RunSummary]) -> Chart:
    """Compute a figure's data. Only runs that differ in nothing but their seeds are averaged."""
    num_runs = len(runs)
    runs = drop_biased_runs(runs)
    corpora = group_by_corpus(runs)
    columns = {}
    for corpus, corpus_runs in corpora.items():
        for run in corpus_runs:
            columns[run.path] = describe_run(run) | {"corpus": corpus}
    rows = apply_names(columns)

    # Decide which columns the x axis, the panels, the colours and the dashes follow.
    x_keys = [plot.x] if plot.is_response else []
    mapped = [key for key in (*x_keys, plot.hue, plot.style, plot.column) if key]
    panels = [plot.column] if plot.column else []
    if plot.selects_best and len(corpora) > 1:  # losses on different corpora cannot compete
        panels.append("corpus")
    shown, notes = _select_runs(plot, runs, rows)
    if len(runs) < num_runs:
        notes.append(f"Not shown: {format_count(num_runs - len(runs), 'tuning run')} of recipes that have new seeds.")
    recipes = _list_recipes(shown, rows)
    swept = find_swept_keys(recipes, [*mapped, *panels])
    hue, style = _choose_hue_and_style(plot, recipes, swept)
    if not (plot.hue or plot.style):
        hue = add_implied_keys(recipes, hue, [*mapped, *panels, *style])
        style = add_implied_keys(recipes, style, [*mapped, *panels, *hue])
    named = [*mapped, *panels, *hue, *style]  # the keys that a reader of the figure can see

    # Of the recipes that the figure does not distinguish, keep the best.
    if plot.selects_best:
        best: list[RunSummary] = []
        for rivals in _group_by_level(shown, rows, named):
            best_runs = min(split_by_recipe(rivals).values(), key=combine_sort_keys)
            best.extend(best_runs)
        optimized = [key for key in swept if key not in (*hue, *style)]
        notes += describe_losers(shown, best, optimized)
        if len(best) < len(shown):
            named += optimized
        shown = best
    # `_add_responses` names the settings that change along a line.
    compared = _group_by_level(shown, rows, x_keys)
    notes += describe_hidden_settings([_list_recipes(group, rows) for group in compared], named)

    groups = _group_by_level(shown, rows, [*panels, *hue, *style])
    if plot.is_response:
        lines = groups
    else:
        ordered = [run for group in groups for run in group]
        lines = group_by_line(ordered, lambda run: get_level(rows[run.path], mapped))
    series, legend = _style_lines(lines, rows, hue, style, panels, is_split=len(lines) > len(groups))
    x_name = PROGRESS_LABELS.get(plot.x) or name_setting(plot.x)
    chart = Chart(plot, series, legend, x_name, notes=notes)

    if plot.is_response:
        return _rename_chart(_add_responses(chart, runs, rows), runs)
    chart = replace(chart, is_x_shared=plot.column not in _SIZE_COLUMNS)  # a small model's curves are much shorter
    return add_curves(_rename_chart(chart, runs))


def _list_recipes(runs: Sequence[RunSummary], rows: Rows) -> list[Row]:
    row_by_recipe = {run.recipe: rows[run.path] for run in runs}
    return list(row_by_recipe.values())


def start_series(label: str, style: LineStyle, runs: Sequence[RunSummary], panel: str) -> Series:
    """Build the series of a line without its data."""
    return Series(label, style, Layer("", ""), Curve(np.empty(0), np.empty(0)), runs=runs, panel=panel)


def _style_lines(
    lines: list[list[RunSummary]], rows: Rows, hue: list[str], style: list[str], panels: list[str], *, is_split: bool
) -> tuple[list[Series], Legend]:
    """Build an empty series per line. `is_split`: a recipe has runs that cannot be averaged, such as a diverged one."""
    names = label_lines(lines) if is_split else [""] * len(lines)
    line_rows = [{**rows[runs[0].path], "line": name} for runs, name in zip(lines, names, strict=True)]
    if is_split and not (hue or style):
        hue = ["line"]
    styles, legend = assign_styles(line_rows, hue, style)

    label_keys = [*hue, *style]
    series = []
    for runs, row, line_style in zip(lines, line_rows, styles, strict=True):
        label = row["line"] if is_split else format_level(label_keys, get_level(row, label_keys))
        panel = format_level(panels, get_level(row, panels))
        series.append(start_series(label, line_style, runs, panel))
    return series, legend


def _rename_chart(chart: Chart, runs: Sequence[RunSummary]) -> Chart:
    """Apply `--label` to a styled chart, so that it changes no colour."""
    renames = runs[0].renames if runs else {}
    if not renames:
        return chart
    # A tick has `mup32` for `width=mup32`, and with `--hue` a legend has only a part of a recipe's label.
    short = {}
    for old, new in renames.items():
        if match := re.fullmatch(r"\w+=([^\d\s]\S*)", old):  # the value is a name, not a number
            short[match[1]] = new
    renamed = {recipe.runs[0].recipe: recipe.label for recipe in group_by_recipe(runs)}
    for series in chart.series:
        labels = {renamed[run.recipe] for run in series.runs}
        is_one_renamed_recipe = len(labels) == 1 and labels <= set(renames.values())
        if is_one_renamed_recipe and series.label not in ("", series.layer.label):
            short[series.label] = labels.pop()
    return chart.map_text(lambda text: rename_label(text, {**short, **renames}))


def _select_runs(plot: Plot, runs: Sequence[RunSummary], rows: Rows) -> tuple[list[RunSummary], list[str]]:
    """Select the runs that a figure can show, and describe those that it omits or that ended early."""
    if plot.is_response:
        shown = []
        for run in runs:
            if get_final_value(run, plot.layers[0]) is not None and rows[run.path].get(plot.x) is not None:
                shown.append(run)
        missing = "a final value"
        if any(row.get(plot.x) is None for row in rows.values()):
            missing += f" or {plot.x}"
        omitted = format_count(len(runs) - len(shown), "run")
        note = f"Not shown: {omitted} without {missing}{_name_omitted(runs, shown)}."
    else:
        shown = list(runs) if plot.selects_best else select_plotted_runs(runs)
        note = f"Only the best recipes are shown ({len(shown)} of {len(runs):,} runs)."
    notes = [note] if len(shown) < len(runs) else []
    if num_stopped := sum(run.is_stopped_early for run in shown):
        notes.append(f"{format_count(num_stopped, 'run')} stopped early.")
    return shown, notes


def _name_omitted(runs: Sequence[RunSummary], shown: Sequence[RunSummary]) -> str:
    """Name the recipes of the runs that are not shown, in parentheses."""
    omitted = {run.path for run in runs} - {run.path for run in shown}
    if not omitted:
        return ""
    labels = []
    for recipe in group_by_recipe(runs):
        if recipe.label and any(run.path in omitted for run in recipe.runs):
            labels.append(recipe.label)
    return f" ({format_list(labels)})" if labels else ""


def _group_by_level(runs: Sequence[RunSummary], rows: Rows, keys: Sequence[str]) -> list[list[RunSummary]]:
    """Group runs by some columns, in the order of their values, so that no figure depends on the runs' ranking."""
    levels = _order_levels([rows[run.path] for run in runs], keys)
    groups: dict[Level, list[RunSummary]] = {level: [] for level in levels}
    for run in sorted(runs, key=lambda run: run.path):
        groups[get_level(rows[run.path], keys)].append(run)
    return list(groups.values())


def _order_levels(rows: Sequence[Row], keys: Sequence[str]) -> list[Level]:
    """List the distinct values of some columns. If the first names models, as in `s` and `m`, they ascend in size."""
    levels = list_levels(rows, keys)
    if not keys or keys[0] not in _SIZE_COLUMNS:
        return levels
    sizes: dict[Hashable, float] = {}
    for row in rows:
        name = get_level(row, keys)[0]
        sizes[name] = min(sizes.get(name, math.inf), row["parameters"] or math.inf)
    return sorted(levels, key=lambda level: sizes[level[0]])


def _choose_hue_and_style(plot: Plot, recipes: Sequence[Row], swept: list[str]) -> tuple[list[str], list[str]]:
    """Choose the columns that colours and dashes follow. Of two swept settings, that with more values gets colours."""
    if plot.hue or plot.style:
        hue_keys = [plot.hue] if plot.hue else []
        style_keys = [plot.style] if plot.style else []
        return hue_keys, style_keys
    if len(swept) == 2 and plot.x != "parameters":
        style, hue = sorted(swept, key=lambda key: len(list_levels(recipes, [key])))
        if len(list_levels(recipes, [style])) <= len(DASHES):
            return [hue], [style]
    is_crowded = plot.is_response and plot.x != "parameters" and len(list_levels(recipes, swept)) > NUM_HUES
    if is_crowded:
        return swept[:1], []
    return swept, []


# --- curves -----------------------------------------------------------------------------------------------------------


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
            aligned.append((plot.layers[0], np.array([end]), np.array([[np.nan]])))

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


# --- final values against a setting -----------------------------------------------------------------------------------


def get_final_value(run: RunSummary, layer: Layer) -> float | None:
    """Return a metric at the end of a run's budget: NaN if it diverged, and None if it has not got there."""
    if run.is_diverged or (layer.kind, layer.field) == ("final_validation", "loss"):
        return get_final_loss(run)
    values = [record[layer.field] for record in run.get_records(layer.kind) if record.get(layer.field) is not None]
    return values[-1] if values and run.result.get("status") == "finished" else None


def _add_responses(chart: Chart, runs: Sequence[RunSummary], rows: Rows) -> Chart:
    """Fill each of the chart's empty series with one point per value of x. `runs` includes those that are not shown."""
    plot = chart.plot
    shown_rows = [rows[run.path] for run in list_runs(chart.series)]
    values = [value for (value,) in _order_levels(shown_rows, [plot.x])]
    is_numeric = all(map(is_number, values))
    is_numeric_setting = is_numeric and plot.x != "parameters"
    is_ordered = is_numeric or plot.x in _SIZE_COLUMNS  # other names have no order
    layer = replace(plot.layers[0], marker_size=8, is_joined=is_ordered)
    positions = {value: float(value if is_numeric else index) for index, value in enumerate(values)}

    series = []
    for line in chart.series:
        points = {}
        for point_runs in _group_by_level(line.runs, rows, [plot.x]):
            value = rows[point_runs[0].path][plot.x]
            points[positions[value]] = point_runs
        line = replace(line, layer=layer)
        series.append(_fill_response(line, plot.x, points, runs, rows, has_optimum=is_numeric_setting))

    notes = list(chart.notes)
    if is_numeric_setting:
        varying: list[str] = []
        for line in series:
            finished_rows = [rows[run.path] for run in line.runs if not run.is_diverged]
            varying += find_varying_keys(finished_rows)
        tied = [key for key in dict.fromkeys(varying) if key != plot.x]
        if tied:
            notes.append(f"Changing together with {plot.x}: {format_list(tied)}.")

    legend = chart.legend
    if plot.x == "parameters" and not (plot.hue or plot.style) and len(series) > 1:
        series, legend = _highlight_promoted(series)

    is_x_near_one = is_numeric and _is_crowded_below_one(values)
    is_x_log = is_numeric and not is_x_near_one and _needs_log_axis(values)
    chart = replace(chart, is_x_log=is_x_log, is_x_near_one=is_x_near_one)
    ticks = {position: format_column_value(plot.x, value) for value, position in positions.items()}
    if is_numeric:
        ticks = {position: label.removesuffix(".0") for position, label in ticks.items()}
    return replace(chart, series=series, legend=legend, x_ticks=ticks, notes=notes)


def _fill_response(
    line: Series,
    x_key: str,
    points: Mapping[float, Sequence[RunSummary]],
    runs: Sequence[RunSummary],
    rows: Rows,
    *,
    has_optimum: bool,
) -> Series:
    """Give a line the mean final value of each point, its 95% CI and, for a loss, the best and the fitted optimum.

    Args:
        points: Position on the x axis → the seeds of one recipe.
        runs: All runs, from which the seed variance is estimated.
        has_optimum: Whether `x_key` is a setting whose optimum can be fitted.
    """
    layer = line.layer
    is_loss = layer.field.endswith("loss")

    def build_recipe_set(members: Sequence[RunSummary]) -> RecipeSet:
        recipes = []
        for recipe, seeds in split_by_recipe(members).items():
            recipes.append(Recipe.from_runs(recipe, seeds, lambda run: get_final_value(run, layer)))
        return RecipeSet(recipes)

    # As in `compare`, a corpus is one recipe set. Fits and size ladders estimate the seed variance per model size.
    def select_alike(members: Sequence[RunSummary], *keys: str) -> list[RunSummary]:
        levels = {get_level(rows[run.path], keys) for run in members}
        return [run for run in runs if get_level(rows[run.path], keys) in levels]

    losses = {x: build_recipe_set(point).losses[point[0].recipe] for x, point in points.items()}  # x → seed → loss
    means = [np.mean(list(seeds.values())) for seeds in losses.values()]
    curve = Curve(np.array(list(losses)), np.array(means))

    half_width = np.full(len(points), np.nan)
    if any(len(seeds) > 1 for seeds in losses.values()):
        corpus_recipes = build_recipe_set(select_alike(line.runs, "corpus"))
        for index, (x, point) in enumerate(points.items()):
            if len(losses[x]) < 2:
                continue
            if not is_loss:
                recipe_set = build_recipe_set(point)
            elif x_key == "parameters":
                recipe_set = build_recipe_set(select_alike(point, "corpus", "parameters"))
            else:
                recipe_set = corpus_recipes
            half_width[index] = recipe_set.half_widths.get(point[0].recipe, np.nan)
    band = Band.around(curve, half_width) if np.isfinite(half_width).any() else None
    line = replace(line, curve=curve, band=band)
    if not is_loss or not has_optimum or np.isfinite(curve.y).sum() < 2:
        return line

    best = int(np.nanargmin(curve.y))
    line = replace(line, best=(curve.x[best], curve.y[best]))
    scale = choose_scale(x_key, losses)
    variance = build_recipe_set(select_alike(line.runs, "corpus", "parameters")).seed_variance
    fitted_losses = {x: seeds for x, seeds in losses.items() if x in scale}
    fit = fit_optimum(fitted_losses, variance, scale=scale)
    if fit and fit.minimum:
        low, high = fit.minimum.interval
        # An open end of the interval is drawn up to the end of the grid.
        left = curve.x[0] if low is None else low
        right = curve.x[-1] if high is None else high
        line = replace(line, optimum=(fit.minimum.optimum, left, right))
    return line


def _is_crowded_below_one(values: Sequence[float]) -> bool:
    """Check whether log(1 - x) puts the closest of some ascending values twice as far apart as a linear axis does."""
    if len(values) < 3 or values[0] < 0 or values[-1] >= 1:
        return False
    linear_gaps = np.diff(values)
    log_gaps = np.diff(-np.log1p(np.negative(values)))
    return bool(log_gaps.min() / log_gaps.sum() > 2 * linear_gaps.min() / linear_gaps.sum())


def _needs_log_axis(values: Sequence[float]) -> bool:
    """Check whether ascending values of a setting, which may start at zero, are easier to read on a log axis."""
    if len(values) < 2 or values[0] < 0:
        return False
    if values[0] == 0:
        return values[-1] >= MIN_LOG_RATIO_WITH_ZERO * values[1]
    return values[-1] >= 3 * values[0]


def _highlight_promoted(series: Sequence[Series]) -> tuple[list[Series], Legend]:
    """Colour the recipes that reached the largest sizes, and draw the many others of a campaign in grey."""
    # The largest size comes first, and then the lowest loss at that size.
    ranked = sorted(series, key=lambda item: (-item.curve.x[-1], np.nan_to_num(item.curve.y[-1], nan=math.inf)))
    smallest_size = min(item.curve.x[0] for item in series)
    promoted = [item for item in ranked if item.curve.x[-1] > smallest_size]
    highlighted = (promoted or ranked)[:NUM_HUES]

    coloured: list[Series] = []
    others = []
    for item in series:
        if item in highlighted:
            coloured.append(replace(item, style=get_line_style(len(coloured))))
        else:
            others.append(replace(item, style=OTHER_STYLE))
    legend = [(item.style, item.label) for item in coloured]
    if others:
        legend.append((OTHER_STYLE, "other recipes"))
    return [*others, *coloured], legend
