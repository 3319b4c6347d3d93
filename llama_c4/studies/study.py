"""Final losses to compare: recipes and seeds, from run folders, with what is known of the runs."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Literal, NamedTuple

from llama_c4.checkpoint.paths import is_hydra_output
from llama_c4.checkpoint.validation_sums import read_validation_sums
from llama_c4.config.errors import CheckpointError, DataError
from llama_c4.config.fields import added_settings
from llama_c4.config.formatting import show
from llama_c4.metrics import formatting
from llama_c4.metrics.records import Record
from llama_c4.results.corpus import by_corpus
from llama_c4.results.final_losses import RecipeRuns, final_loss, recipes_near, recipes_of
from llama_c4.results.run_summary import RunSummary, read_run, scan
from llama_c4.stats.evaluation_variance import TextError, text_error
from llama_c4.stats.seed_variance import Losses, Noise, moderated

_READING = (
    *("data.loader", "data.shuffle_group_size", "data.buffer_size_mib", "data.passes", "data.fixed_tokens"),
    "data.shuffle_blocks",
    "model.context_length",
)
"""Settings that decide which blocks a run reads in which order, beside its seed, its cache and its budget."""


class Draw(NamedTuple):
    """What of a run was drawn by lot.

    Attributes:
        seed: As people type it: 42, or 42/7 for seeds of their own for weights and data.
        read: The blocks that the run has read, in their order, as a digest or by its settings.
    """

    seed: str
    read: str = ""


@dataclass(frozen=True)
class LossTable:
    """Losses to compare.

    Attributes:
        losses: Recipe → draw → loss, NaN where the run diverged. Runs of two recipes with the same draw are pairs.
        measured: What the losses are.
        shared: What pairs have in common, in words; empty where that is not known.
        text: Of two recipes, how far their difference depends on the choice of the text; None where that is not known.
        apart: Why runs of the same seed are no pairs; empty where they are.
        noise: That of the study, where it is known apart from the losses.
        lender: Who tells it, where it is borrowed.
        is_mean: Whether each loss is the mean over the draws of its recipe, which tells nothing of the noise.
        warnings: What a reader must know, a sentence each.
        deviations: Recipe → sd across seeds, for a table of means.
    """

    losses: Mapping[str, Mapping[Draw, float]]
    measured: str
    shared: str = ""
    text: TextError | None = None
    apart: str = ""
    noise: Noise | None = None
    lender: str = ""
    is_mean: bool = False
    warnings: list[str] = field(default_factory=list)
    deviations: Mapping[str, float] = field(default_factory=dict)

    def samples(self, sd: float | None) -> tuple[Losses, Noise | None]:
        """Return the losses to test, and the variance estimate unless it should come from those losses.

        Unpaired t-tests depend only on each recipe's mean, sd and count. If a table of means has them all, evenly
        spaced values with these statistics replace the runs.

        Args:
            sd: Known sd across seeds, which takes precedence.

        Raises:
            DataError: The table has means and no positive sd.
        """
        if sd is not None:
            return self.losses, Noise.known(sd)
        if not self.is_mean:
            return self.losses, self.noise
        replicated = {name: runs for name, runs in self.losses.items() if len(runs) > 1}
        if replicated and all(self.deviations.get(name) for name in replicated):
            samples = dict(self.losses)
            for name, runs in replicated.items():
                n = len(runs)
                step = self.deviations[name] * math.sqrt(12 / (n * (n + 1)))
                samples[name] = {draw: mean + step * (i - (n - 1) / 2) for i, (draw, mean) in enumerate(runs.items())}
            return samples, None
        if self.noise is None or not self.noise.spread:
            raise DataError(f"{self.measured}: means need a positive sd across seeds: add a column sd, or --noise.")
        return self.losses, self.noise


def study_of(places: Sequence[Path]) -> LossTable:
    """The finished runs in some folders. Runs that differ in their seeds alone are one recipe; where there is only one,
    and its seeds stand in several of the folders, each folder is a side. Single runs borrow the noise of those beside
    them.

    Raises:
        CheckpointError: There is nothing to compare, or the losses cannot be compared.
    """
    each = [[read_run(place)] if (place / "config.yaml").is_file() else scan(place) for place in places]
    if empty := [place for place, runs in zip(places, each, strict=True) if not runs]:
        raise CheckpointError(f"{empty[0]} holds no run folder (one with a config.yaml); name one that a run has made")
    runs = list({run.path: run for own in each for run in own}.values())
    _check_texts(runs)
    scope = _scope_of(runs)
    warnings = _left_out(runs, scope)
    runs = [run for run in runs if _loss(run, scope) is not None]
    if not runs:
        raise CheckpointError(f"no run is finished: {'; '.join(warnings)}")
    automatic = (run for run in runs if run.settings.get("runtime.precision") == "auto")
    precisions = {run.environment["precision"]: run.name for run in automatic if run.environment.get("precision")}
    if len(precisions) > 1:
        examples = " and ".join(f"{precision} ({name})" for precision, name in precisions.items())
        warnings.append(f"runtime.precision=auto resolved to {examples}; set it explicitly for comparable runs")
    recipes = recipes_of(runs)
    sides = [[run for run in own if _loss(run, scope) is not None] for own in each]
    if len(recipes) == 1 and len(places) > 1 and _overlap(sides):
        names = [str(place) for place in places]
        names = [f"{name} again" if name in names[:at] else name for at, name in enumerate(names)]
        recipes = [RecipeRuns(name, tuple(own)) for name, own in zip(names, sides, strict=True)]
    for recipe in recipes:
        found: dict[str, set[float | None]] = {}
        for run in recipe.runs:
            found.setdefault(_seed(run.draw), set()).add(_loss(run, scope))
        if twice := [seed for seed, losses in found.items() if len(losses) > 1]:
            name = recipe.label or "the recipe"
            warnings.append(f"{name} has several runs of seed {', '.join(twice)} that differ: the first counts")
    study = _study(recipes, scope, warnings)
    if scope == "subset" or any(len(own) > 1 for own in study.losses.values()):
        return study
    return replace(study, noise=_noise_beside(places, runs), lender="in the same folder")


def _noise_beside(places: Sequence[Path], runs: Sequence[RunSummary]) -> Noise | None:
    """Estimate the variance from sibling run folders whose losses are near the best of `runs`."""
    folders = {place.resolve().parent for place in places if (place / "config.yaml").is_file()}
    siblings = (file.parent for folder in folders for file in sorted(folder.glob("*/config.yaml")))
    beside = [read_run(sibling) for sibling in siblings if not is_hydra_output(sibling)]
    best = min((loss for run in runs if (loss := final_loss(run)) is not None and math.isfinite(loss)), default=None)
    near = [] if best is None else recipes_near(best, [runs[0], *beside])
    return moderated({recipe.label: recipe.losses for recipe in near})


def _check_texts(runs: Sequence[RunSummary]) -> None:
    """Losses are compared on one text alone."""
    kinds = {name: own[0] for name, own in by_corpus(runs).items()}
    if len(kinds) == 1:
        kinds = {f"{number:,} targets": run for run in runs if (number := run.result.get("num_targets"))}
    if len(kinds) > 1:
        told = "; ".join(f"{run.name}: {kind}" for kind, run in list(kinds.items())[:2])
        raise CheckpointError(f"these runs have other validation splits, so their losses are no comparison ({told})")


def _study(recipes: Sequence[RecipeRuns], scope: Scope, warnings: list[str]) -> LossTable:
    """Runs of the same seed are pairs if they read the same."""
    runs = [run for recipe in recipes for run in recipe.runs]
    are_known = all(_digests(run) for run in runs)
    starts = {run.path: _digests(run) if are_known else _by_settings(run) for run in runs}
    losses: dict[str, dict[Draw, float]] = {}
    weights: dict[Draw, set[str]] = {}
    for recipe in recipes:
        first = recipe.runs[0]
        name = recipe.label or first.name
        own = losses[str(first.path) if name in losses else name] = {}
        for run in recipe.runs:
            loss, draw = _loss(run, scope), Draw(_seed(run.draw), starts[run.path]["blocks"])
            assert loss is not None
            own.setdefault(draw, loss)
            weights.setdefault(draw, set()).add(starts[run.path]["initial_weights"])
    data = "same blocks in the same order" if are_known else "same data by their settings"
    have_one_start = all(len(found) == 1 for found in weights.values())
    shared = f"same initial weights, {data}" if have_one_start else f"{data}, other initial weights"
    if not all("model.name" in run.settings and "data.name" in run.settings for run in runs):
        shared = ""  # what a seed determines in another program is unknown
    return LossTable(
        losses,
        measured="whole validation split" if scope == "full" else "validation subset",
        shared=shared,
        text=_text_error(*recipes) if scope == "full" and len(recipes) == 2 else None,
        apart=_apart(runs, starts),
        warnings=warnings,
    )


def _text_error(a: RecipeRuns, b: RecipeRuns) -> TextError | None:
    sums = [[read_validation_sums(run.path, run.update or 0) for run in recipe.runs] for recipe in (a, b)]
    of_a, of_b = ([own for own in found if own is not None] for found in sums)
    return text_error(of_a, of_b) if [len(of_a), len(of_b)] == [len(a.runs), len(b.runs)] else None


def _digests(run: RunSummary) -> Record:
    """`initial_weights` and `blocks` as the run has noted them; empty of an older one."""
    found = {key: value for line in run.lineage for key, value in line.items() if key in ("initial_weights", "blocks")}
    return found if len(found) == 2 else {}


def _by_settings(run: RunSummary) -> Record:
    shape = {key: value for key, value in run.settings.items() if key.startswith("model.")}
    return {"blocks": repr(_reading(run)), "initial_weights": repr(shape)}


def _apart(runs: Sequence[RunSummary], starts: Mapping[Path, Record]) -> str:
    """Why two runs of one seed are no pair; empty where all are."""
    first: dict[Hashable, RunSummary] = {}
    for run in runs:
        other = first.setdefault(run.draw, run)
        if starts[run.path]["blocks"] != starts[other.path]["blocks"]:
            one, two = _reading(other), _reading(run)
            told = [f"{key} {show(one[key])} and {show(two[key])}" for key in one if one[key] != two[key]]
            return f"data order differs ({', '.join(told) or 'by the digests of what was read'})"
    return ""


def _reading(run: RunSummary) -> dict[str, Any]:
    """What decides which blocks the run reads in which order, but for its seed."""
    before = added_settings()  # an older run lacks them
    way = {key: run.settings.get(key, before.get(key)) for key in _READING}
    cache = run.environment.get("cache_identity") or run.result.get("cache_identity")
    return way | {"token cache": cache and cache[:8], "budget": run.total_targets}


def _seed(draw: Hashable) -> str:
    return "/".join(map(_seed, draw)) if isinstance(draw, tuple) else str(draw)


def _overlap(sides: Sequence[Sequence[RunSummary]]) -> bool:
    times = Counter(draw for own in sides for draw in {run.draw for run in own})
    return max(times.values(), default=0) > 1


# --- which loss -------------------------------------------------------------------------------------------------------

Scope = Literal["full", "subset"]


def _loss(run: RunSummary, scope: Scope) -> float | None:
    """The loss at the end of the run; NaN where it diverged."""
    if scope == "full" or run.is_diverged:
        return final_loss(run)
    is_finished = run.result.get("status") == "finished"  # before, the whole split may be still to come
    return (run.of_kind("validation") or [{}])[-1].get("loss") if is_finished else None


def _scope_of(runs: Sequence[RunSummary]) -> Scope:
    """The whole split, or the subset where no run has been evaluated on more."""
    lacking = [run for run in runs if final_loss(run) is None and _loss(run, "subset") is not None]
    having = [run for run in runs if not run.is_diverged and final_loss(run) is not None]
    if not lacking:
        return "full"
    if having:
        raise CheckpointError(
            f"{lacking[0].name} has its loss on the validation subset alone, {having[0].name} on the whole split; "
            f"`llama-c4 evaluate {lacking[0].path}` adds it"
        )
    subsets: dict[Any, RunSummary] = {}
    for run in lacking:
        keys = (
            "evaluation.subset_blocks",
            "evaluation.subset_seed",
            "evaluation.context_length",
            "model.context_length",
        )
        subsets.setdefault(tuple(run.settings.get(key) for key in keys), run)
    if len(subsets) > 1:
        one, other = list(subsets.values())[:2]
        raise CheckpointError(
            f"{one.name} and {other.name} have their losses on other validation subsets; evaluate both on the whole "
            f"split: llama-c4 evaluate {one.path} {other.path}"
        )
    return "subset"


def _left_out(runs: Sequence[RunSummary], scope: Scope) -> list[str]:
    """A sentence about the runs without a final loss."""
    open_runs = [run for run in runs if _loss(run, scope) is None]
    if not open_runs:
        return []
    told = [f"{run.name} ({run.state}, {formatting.percent(run.targets, run.total_targets)})" for run in open_runs[:3]]
    more = [f"{len(open_runs) - 3} more"] if len(open_runs) > 3 else []
    return [f"left out, without a final loss: {', '.join([*told, *more])}"]
