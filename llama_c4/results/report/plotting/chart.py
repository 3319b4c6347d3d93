"""The data that a figure shows: styled series or estimates, their intervals, the axes and the legend."""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

import numpy as np

from llama_c4.results.report.plotting.curves import Band, Curve
from llama_c4.results.report.plotting.encoding import Legend
from llama_c4.results.report.plotting.palette import LineStyle
from llama_c4.results.report.plotting.spec import Layer, Plot
from llama_c4.results.runs.final_losses import group_by_seed
from llama_c4.results.runs.run_summary import RunSummary

UNBRACKETED_MARK = "†"


@dataclass(frozen=True, eq=False)
class Series:
    """A curve and its style.

    Attributes:
        curve: The values of one run, or the mean across seeds. A value that is not finite marks a divergence.
        band: The mean's 95% confidence interval; None for a single seed.
        panel: The title of the series' panel.
        best: The point with the lowest final loss.
        optimum: The fitted optimum of the setting on the x axis, and the ends of its 95% confidence interval.
        confirmed: The value of the setting on the x axis that a study has trained on new seeds, and their mean loss.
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
    confirmed: tuple[float, float] | None = None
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
        is_y_shared: Whether all panels have the same range of y. Those of different scales do not.
        is_x_near_one: Whether the x axis is logarithmic in 1 - x, as for a decay rate. It excludes `is_x_log`.
        reference: The value that means no difference, drawn as a dashed line.
        is_higher_better: Whether values above the reference are better, as for a speedup, and not those below it.
        estimates: The rows of a forest plot, which has no series. The plot's y axis is then horizontal.
        panel_axes: For each panel of a search or a scale, a chart without series that describes its x axis.
    """

    plot: Plot
    series: Sequence[Series]
    legend: Legend
    x_name: str
    is_x_log: bool = False
    x_ticks: dict[float, str] | None = None
    notes: Sequence[str] = ()
    is_x_shared: bool = True
    is_y_shared: bool = True
    is_x_near_one: bool = False
    reference: float | None = None
    is_higher_better: bool = False
    estimates: Sequence[Estimate] = ()
    panel_axes: Sequence[Chart] = ()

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
            if best_values := [series.best[1] for series in self.series if series.best]:
                lone_values = [series.curve.y[0] for series in self.series if len(series.curve.y) == 1]
                is_beaten = not self.is_y_shared or any(value < min(best_values) for value in lone_values)
                symbols["○"] = "best of its series" if is_beaten else "best tested"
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
            panel_axes=[axis.map_text(change) for axis in self.panel_axes],
        )


def list_runs(series: Sequence[Series]) -> list[RunSummary]:
    """List the runs of all series. A run is repeated for each series that has it."""
    return [run for item in series for run in item.runs]


def start_series(label: str, style: LineStyle, runs: Sequence[RunSummary], panel: str) -> Series:
    """Build the series of a line without its data."""
    return Series(label, style, Layer("", ""), Curve(np.empty(0), np.empty(0)), runs=runs, panel=panel)
