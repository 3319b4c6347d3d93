"""Group runs into the lines of a figure, extract their curves, and compute means and bands across seeds."""

import math
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass
from functools import reduce
from statistics import fmean
from typing import Any

import numpy as np
from numpy.typing import NDArray

from llama_c4.config.formatting import format_percent
from llama_c4.results.recipe_set import RecipeSet
from llama_c4.results.report.plotting.palette import NUM_STYLES
from llama_c4.results.runs.final_losses import group_by_corpus
from llama_c4.results.runs.labels import build_run_labels, disambiguate
from llama_c4.results.runs.run_names import shorten_names
from llama_c4.results.runs.run_summary import SEED_KEY, RunSummary, get_seeds
from llama_c4.storage.metrics.records import Record

Points = NDArray[np.float64]

MAX_POINTS = 1000
MAX_LINES = 12
"""Number of lines to plot if there are more recipes than line styles."""
MAX_INTERVALS = 64
"""A band is computed at no more than this many points, and interpolated between them."""


@dataclass(frozen=True)
class Curve:
    """A metric as a function of progress or of a setting.

    Attributes:
        x: Positions, ascending, [n].
        y: Values, [n]; may contain NaN and infinity.
    """

    x: Points
    y: Points

    def mask_undrawable(self, *, log: bool) -> Curve:
        """Replace values that the axis cannot show with NaN: non-finite values, and values <= 0 on a log axis."""
        is_visible = np.isfinite(self.y)
        if log:
            is_visible &= self.y > 0
        return Curve(self.x, np.where(is_visible, self.y, np.nan))

    def find_nonfinite_ranges(self) -> list[tuple[float, float]]:
        """Return the first and last x of each range of non-finite values."""
        return self._find_ranges(~np.isfinite(self.y))

    def find_nonpositive_ranges(self) -> list[tuple[float, float]]:
        """Return the first and last x of each range of finite values <= 0."""
        return self._find_ranges(np.isfinite(self.y) & (self.y <= 0))

    def _find_ranges(self, mask: NDArray[np.bool_]) -> list[tuple[float, float]]:
        padded = np.concatenate(([False], mask, [False])).astype(np.int8)
        edges = np.flatnonzero(np.diff(padded))  # alternately a range's first index, and the index after its last
        return [(float(self.x[first]), float(self.x[end - 1])) for first, end in edges.reshape(-1, 2)]

    def downsample(self, max_points: int = MAX_POINTS) -> Curve:
        """Reduce to about `max_points`, keeping each bucket's minimum, maximum and first NaN to preserve spikes."""
        if len(self.x) <= max_points:
            return self
        buckets = np.array_split(np.arange(len(self.x)), max_points // 3)
        extremes = [self._select_extremes(bucket) for bucket in buckets]
        indices = np.unique(np.concatenate(extremes))
        return Curve(self.x[indices], self.y[indices])

    def _select_extremes(self, bucket: NDArray[np.intp]) -> NDArray[np.intp]:
        is_nan = np.isnan(self.y[bucket])
        finite = bucket[~is_nan]
        extremes = []
        if len(finite):
            values = self.y[finite]
            extremes = [finite[values.argmin()], finite[values.argmax()]]
        first_nan = bucket[is_nan][:1]
        return np.array([*extremes, *first_nan], dtype=np.intp)


@dataclass(frozen=True)
class Band:
    """A pointwise 95% confidence interval (CI) of a mean curve: its lower and upper edge at each x, all [n]."""

    x: Points
    low: Points
    high: Points

    @classmethod
    def around(cls, curve: Curve, half_width: Points) -> Band:
        return cls(curve.x, curve.y - half_width, curve.y + half_width)

    def downsample(self, max_points: int = MAX_POINTS) -> Band:
        """Reduce to at most `max_points`, keeping the minimum of `low` and the maximum of `high` in each bucket."""
        if len(self.x) <= max_points:
            return self
        starts = np.linspace(0, len(self.x), max_points, endpoint=False).astype(np.intp)
        low = np.minimum.reduceat(self.low, starts)
        high = np.maximum.reduceat(self.high, starts)
        return Band(self.x[starts], low, high)


def compute_half_widths(recipes: Sequence[Points]) -> list[Points]:
    """Compute the half-widths of the recipes' pointwise 95% CIs, [n] each, from their values, [seeds, n] each.

    The values at the same fraction of each curve form a `RecipeSet`. The last intervals are therefore those of
    `compare`, even if the recipes have different budgets.
    """
    lengths = [values.shape[1] for values in recipes]
    fractions = np.linspace(0, 1, min(MAX_INTERVALS, max(lengths)))
    indices = [np.round(fractions * (length - 1)).astype(int) for length in lengths]  # [recipes, fractions]

    recipe_sets = []
    for columns in zip(*indices, strict=True):
        losses: dict[str, dict[Hashable, float]] = {}
        for recipe, values in enumerate(recipes):
            seed_values = values[:, columns[recipe]].tolist()
            losses[str(recipe)] = dict(enumerate(seed_values))
        recipe_sets.append(RecipeSet.from_losses(losses))

    half_widths = []
    for recipe, length in enumerate(lengths):
        # Without any variance, all seeds have the same value.
        sampled = [recipe_set.half_widths.get(str(recipe), 0.0) for recipe_set in recipe_sets]
        half_widths.append(np.interp(np.arange(length), indices[recipe], sampled))
    return half_widths


def align_curves(curves: Sequence[Curve]) -> tuple[Points, Points]:
    """Return the x values that all curves share, [n], and the curves' values there, [curves, n]."""
    if len(curves) == 1:
        return curves[0].x, curves[0].y[None]
    x = reduce(np.intersect1d, (curve.x for curve in curves))
    return x, np.stack([curve.y[np.searchsorted(curve.x, x)] for curve in curves])


def extract_curve(run: RunSummary, kind: str, field: str, *, x: str = "targets", from_parent: bool = False) -> Curve:
    """Extract one field against the field `x` from the metrics records of one kind, such as `train`.

    Args:
        from_parent: Start the curve of a branch at its parent's last point up to the branch point.
    """

    def select(source: RunSummary) -> list[Record]:
        candidates = source.get_records(kind)
        return [record for record in candidates if record.get(field) is not None and record.get("targets") is not None]

    records = select(run)
    if from_parent and records and run.parent and run.origin:
        branch_tokens = run.origin.targets
        if records[0]["targets"] > branch_tokens:
            shared_records = [record for record in select(run.parent) if record["targets"] <= branch_tokens]
            records = shared_records[-1:] + records
    positions = [record.get(x) for record in records]
    values = [record[field] for record in records]
    return Curve(np.array(positions, dtype=np.float64), np.array(values, dtype=np.float64))


def extract_communication_curve(run: RunSummary, kind: str, field: str) -> Curve:
    """Extract one field against tokens, with one point per byte count, from the first exchange on.

    Local steps send nothing, so several records can have the same byte count. The latest is kept.
    """
    latest = {}
    for record in run.get_records(kind):
        if record.get("bytes_sent") and record.get(field) is not None:
            latest[record["bytes_sent"]] = record
    tokens = [record["targets"] for record in latest.values()]
    values = [record[field] for record in latest.values()]
    return Curve(np.array(tokens, dtype=np.float64), np.array(values, dtype=np.float64))


def convert_to_bytes(run: RunSummary, tokens: Points) -> Points:
    """Interpolate the bytes sent per worker at token counts."""
    totals = {0: 0}
    for record in run.records:
        if record.get("bytes_sent") is not None and record.get("targets") is not None:
            totals[record["targets"]] = record["bytes_sent"]
    positions = sorted(totals)
    return np.interp(tokens, positions, [totals[position] for position in positions])


# --- lines ------------------------------------------------------------------------------------------------------------


def combine_sort_keys(group: Sequence[RunSummary]) -> tuple[bool, int, float]:
    """Combine the runs' sort keys, so that groups sort by mean loss."""
    is_diverged, tiers, losses = zip(*(run.sort_key for run in group), strict=True)
    return any(is_diverged), max(tiers), fmean(losses)


def group_by_line(
    runs: Sequence[RunSummary], split: Callable[[RunSummary], Hashable] = lambda run: None
) -> list[list[RunSummary]]:
    """Group the runs that share a line: those of one recipe with distinct seeds, equal progress and equal `split`.

    Each diverged run gets a separate line.
    """
    groups: dict[tuple[object, ...], list[RunSummary]] = {}
    for run in runs:
        key: tuple[object, ...] = (run.recipe, split(run), run.path if run.is_diverged else run.targets)
        while any(_get_all_seeds(other) == _get_all_seeds(run) for other in groups.get(key, ())):
            key = (*key, "again")  # runs with the same seed are not independent replicates
        groups.setdefault(key, []).append(run)
    return list(groups.values())


def _get_all_seeds(run: RunSummary) -> tuple[object, object]:
    return run.pairing_seed, get_seeds(run.settings)  # they differ only for a branch with other seeds than its parent


def label_lines(groups: Sequence[Sequence[RunSummary]]) -> list[str]:
    """Label lines by their differing settings, then by progress, and finally by run name."""
    if len(groups) < 2:
        return [""] * len(groups)
    first_runs = [group[0] for group in groups]
    seeds: list[Any] = [[run.seed for run in group] if len(group) > 1 else group[0].seed for group in groups]
    names = build_run_labels([{**run.settings, SEED_KEY: seed} for run, seed in zip(first_runs, seeds, strict=True)])

    def format_progress(indices: Sequence[int]) -> list[str]:
        return [format_percent(first_runs[index].targets, first_runs[index].total_targets) for index in indices]

    names = disambiguate(names, format_progress)
    return disambiguate(names, lambda indices: shorten_names([first_runs[index].name for index in indices]))


def select_plotted_runs(runs: Sequence[RunSummary]) -> list[RunSummary]:
    """Select all runs or, if there are more lines than styles, the runs of each corpus's best recipes."""
    if len(group_by_line(runs)) <= NUM_STYLES:
        return list(runs)
    corpora = group_by_corpus(runs).values()
    lines_per_corpus = math.ceil(MAX_LINES / len(corpora))
    best: list[list[RunSummary]] = []
    for corpus_runs in corpora:
        ranked_lines = sorted(group_by_line(corpus_runs), key=combine_sort_keys)
        best += ranked_lines[:lines_per_corpus]
    selected = {run.path for group in best[:NUM_STYLES] for run in group}
    return [run for run in runs if run.path in selected]
