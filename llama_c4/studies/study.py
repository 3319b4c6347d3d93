"""Collect the final losses of run folders by configuration and seed, and determine which runs can be paired.

In names, `recipe` means a configuration apart from its seeds, and `noise` means seed variance. `run.draw` is a run's
seed, or (seed, data seed) if the two differ.
"""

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
from llama_c4.config.fields import get_legacy_defaults
from llama_c4.config.formatting import format_value
from llama_c4.data.cache import TokenCache
from llama_c4.metrics import formatting
from llama_c4.metrics.records import Record
from llama_c4.results.corpus import group_by_corpus
from llama_c4.results.final_losses import (
    RecipeRuns,
    find_recipes_near,
    get_final_loss,
    group_by_recipe,
    list_pooling_warnings,
)
from llama_c4.results.other_caches import get_results_folder, select_cache_losses
from llama_c4.results.run_summary import RunSummary, merge_runs, read_run, scan
from llama_c4.results.sources import get_seeds
from llama_c4.stats.evaluation_variance import EvaluationNoise, estimate_evaluation_noise
from llama_c4.stats.seed_variance import Losses, SeedVariance, estimate_moderated_variance

_DATA_ORDER_KEYS = (
    *("data.loader", "data.shuffle_group_size", "data.buffer_size_mib", "data.passes", "data.fixed_tokens"),
    "data.shuffle_blocks",
    "model.context_length",
)
"""Settings that determine a run's data order, in addition to its seed, tokenized dataset and token budget."""


class PairingKey(NamedTuple):
    """The random state of a run. Runs of different configurations are paired if their keys are equal.

    Attributes:
        seed: The formatted seed: `42`, or `42/7` if initialization and data order have separate seeds.
        data_order: A digest of the training sequences that the run read, or else the settings that determine them.
    """

    seed: str
    data_order: str = ""


@dataclass(frozen=True)
class LossTable:
    """Final losses to compare.

    Attributes:
        losses: Configuration → pairing key → loss; NaN if the run diverged.
        source: Where the losses come from: the validation split or subset, or the table's file name.
        pairing: Description of what paired runs have in common; empty if unknown.
        evaluation_noise: Sampling error from the validation text; known only for a comparison of two configurations.
        unpaired_reason: Why some runs with the same seed cannot be paired; empty if all can.
        noise: A seed variance estimate that does not come from `losses`.
        noise_source: Description of the origin of `noise`, if it comes from other runs.
        is_mean: Whether each loss is a copy of its configuration's mean, so that `losses` gives no variance.
        warnings: Messages for the user, one sentence each.
        reported_sds: Configuration → standard deviation (sd) across seeds, if `is_mean`.
    """

    losses: Mapping[str, Mapping[PairingKey, float]]
    source: str
    pairing: str = ""
    evaluation_noise: EvaluationNoise | None = None
    unpaired_reason: str = ""
    noise: SeedVariance | None = None
    noise_source: str = ""
    is_mean: bool = False
    warnings: list[str] = field(default_factory=list)
    reported_sds: Mapping[str, float] = field(default_factory=dict)

    def prepare_samples(self, sd: float | None) -> tuple[Losses, SeedVariance | None]:
        """Return the losses to test and a variance estimate. The estimate is None if it should come from the losses.

        Unpaired t-tests depend only on each configuration's mean, sd and number of runs. If a table of means gives all
        three, each configuration gets synthetic, evenly spaced losses with those statistics.

        Args:
            sd: Known sd across seeds, which takes precedence over any estimate.

        Raises:
            DataError: The table has means and no positive sd.
        """
        if sd is not None:
            return self.losses, SeedVariance.from_sd(sd)
        if not self.is_mean:
            return self.losses, self.noise
        replicated = {name: runs for name, runs in self.losses.items() if len(runs) > 1}
        if replicated and all(self.reported_sds.get(name) for name in replicated):
            samples = dict(self.losses)
            for name, runs in replicated.items():
                n = len(runs)
                step = self.reported_sds[name] * math.sqrt(12 / (n * (n + 1)))
                samples[name] = {key: mean + step * (i - (n - 1) / 2) for i, (key, mean) in enumerate(runs.items())}
            return samples, None
        if self.noise is None or not self.noise.spread:
            raise DataError(f"{self.source}: a table of means needs a positive sd. Add a column sd, or pass --noise.")
        return self.losses, self.noise


def read_final_losses(paths: Sequence[Path], *, pool_code: bool = False, cache_dir: Path | None = None) -> LossTable:
    """Read the final losses of the finished runs in the given folders.

    Runs that differ only in their seeds (and with `pool_code`, in their user code) form a configuration. If there is
    only one configuration and a seed occurs in several folders, the folders are compared with each other. If no
    configuration has two seeds, the variance is estimated from the other runs in the same parent folders. With
    `cache_dir`, the losses are those that `llama-c4 evaluate` has measured on that token cache.

    Raises:
        CheckpointError: There is nothing to compare, or the losses are not comparable.
    """
    if models := [path for path in paths if (path / "config.json").is_file() and any(path.glob("*.safetensors"))]:
        raise CheckpointError(
            f"{models[0]} is a model, not a run, so it has no stored losses. To print its loss next to a run's, use "
            "`llama-c4 evaluate MODEL RUN data.cache_dir=CACHE`."
        )
    runs_by_path = [[read_run(path)] if (path / "config.yaml").is_file() else scan(path) for path in paths]
    if empty := [path for path, runs in zip(paths, runs_by_path, strict=True) if not runs]:
        raise CheckpointError(f"{empty[0]} contains no run folder. Pass a folder with a config.yaml, or its parent.")
    runs = merge_runs((run for group in runs_by_path for run in group), pool_code=pool_code)
    if (cache := None if cache_dir is None else TokenCache.open(cache_dir)) is None:
        _check_same_validation_split(runs)
    else:
        runs = select_cache_losses(runs, cache)
        runs_by_path = [select_cache_losses(group, cache) for group in runs_by_path]
    scope = _choose_scope(runs)
    warnings = _describe_unfinished_runs(runs, scope)
    runs = [run for run in runs if _get_final_loss(run, scope) is not None]
    if not runs:
        raise CheckpointError(f"no run has finished: {'; '.join(warnings)}")
    auto_precision_runs = (run for run in runs if run.settings.get("runtime.precision") == "auto")
    precisions = {
        run.environment["precision"]: run.name for run in auto_precision_runs if run.environment.get("precision")
    }
    if len(precisions) > 1:
        examples = " and ".join(f"{precision} ({name})" for precision, name in precisions.items())
        warnings.append(f"runtime.precision=auto resolved to {examples}; set it explicitly for comparable runs")
    warnings += list_pooling_warnings(runs)
    recipes = group_by_recipe(runs)
    finished_by_path = [[run for run in group if _get_final_loss(run, scope) is not None] for group in runs_by_path]
    if len(recipes) == 1 and len(paths) > 1 and _have_common_seed(finished_by_path):
        names = [str(path) for path in paths]
        names = [f"{name} again" if name in names[:index] else name for index, name in enumerate(names)]
        recipes = [RecipeRuns(name, tuple(group)) for name, group in zip(names, finished_by_path, strict=True) if group]
    for recipe in recipes:
        losses_by_seed: dict[tuple[Hashable, Hashable], set[float | None]] = {}
        for run in recipe.runs:
            losses_by_seed.setdefault((run.draw, get_seeds(run.settings)), set()).add(_get_final_loss(run, scope))
        if repeated := [_format_seeds(seed) for (seed, _), losses in losses_by_seed.items() if len(losses) > 1]:
            name = recipe.label or "the recipe"
            warnings.append(f"{name} has runs with different losses for seed {', '.join(repeated)}; using the first")
    table = _build_loss_table(recipes, scope, warnings)
    if cache is not None:
        noise = _read_evaluation_noise(recipes[0], recipes[1], cache=cache) if len(recipes) == 2 else None
        return replace(table, source=f"whole validation split of {cache.path}", evaluation_noise=noise)
    if scope == "subset" or any(len(group) > 1 for group in table.losses.values()):
        return table
    return replace(table, noise=_estimate_noise_from_siblings(paths, runs), noise_source="in the same folder")


def _estimate_noise_from_siblings(paths: Sequence[Path], runs: Sequence[RunSummary]) -> SeedVariance | None:
    """Estimate the variance from sibling run folders whose losses are near the best of `runs`."""
    folders = {path.resolve().parent for path in paths if (path / "config.yaml").is_file()}
    siblings = (file.parent for folder in folders for file in sorted(folder.glob("*/config.yaml")))
    sibling_runs = [read_run(sibling) for sibling in siblings if not is_hydra_output(sibling)]
    best = min(
        (loss for run in runs if (loss := get_final_loss(run)) is not None and math.isfinite(loss)), default=None
    )
    nearby_recipes = [] if best is None else find_recipes_near(best, [runs[0], *sibling_runs])
    return estimate_moderated_variance({recipe.label: recipe.losses for recipe in nearby_recipes})


def _check_same_validation_split(runs: Sequence[RunSummary]) -> None:
    """Raise CheckpointError unless all runs were evaluated on the same validation split."""
    run_by_split = {name: group[0] for name, group in group_by_corpus(runs).items()}
    if len(run_by_split) == 1:
        run_by_split = {f"{num_tokens:,} targets": run for run in runs if (num_tokens := run.result.get("num_targets"))}
    if len(run_by_split) > 1:
        examples = "; ".join(f"{run.name}: {split}" for split, run in list(run_by_split.items())[:2])
        raise CheckpointError(
            f"the runs have different validation splits, so their losses are not comparable ({examples})"
        )


def _build_loss_table(recipes: Sequence[RecipeRuns], scope: Scope, warnings: list[str]) -> LossTable:
    """Build the loss table, pairing runs that have the same seed and data order."""
    runs = [run for recipe in recipes for run in recipe.runs]
    has_digests = all(_read_digests(run) for run in runs)
    fingerprints = {run.path: _read_digests(run) if has_digests else _fingerprint_settings(run) for run in runs}
    if has_branches := any(run.is_branch for run in runs):  # a shared trunk pairs runs, whatever data follows
        fingerprints = {run.path: {"blocks": "", "initial_weights": ""} for run in runs}
    losses: dict[str, dict[PairingKey, float]] = {}
    init_digests: dict[PairingKey, set[str]] = {}
    for recipe in recipes:
        first = recipe.runs[0]
        name = recipe.label or first.name
        recipe_losses = losses[str(first.path) if name in losses else name] = {}
        branch_losses = recipe.collect_losses(lambda run: _get_final_loss(run, scope))
        for run in recipe.runs:
            loss = branch_losses[run.draw] if run.is_branch else _get_final_loss(run, scope)
            pairing_key = PairingKey(_format_seeds(run.draw), fingerprints[run.path]["blocks"])
            assert loss is not None
            recipe_losses.setdefault(pairing_key, loss)
            init_digests.setdefault(pairing_key, set()).add(fingerprints[run.path]["initial_weights"])
    data = "same data order" if has_digests else "same data settings"
    has_same_init = all(len(digests) == 1 for digests in init_digests.values())
    pairing = f"same initial weights, {data}" if has_same_init else f"{data}, different initial weights"
    if has_branches:
        pairing = "same seed of the trunk"
    if not all("model.name" in run.settings and "data.name" in run.settings for run in runs):
        pairing = ""  # for runs of another program, we do not know what the seed controls
    return LossTable(
        losses,
        source="whole validation split" if scope == "full" else "validation subset",  # also a value in the JSON output
        pairing=pairing,
        evaluation_noise=_read_evaluation_noise(*recipes) if scope == "full" and len(recipes) == 2 else None,
        unpaired_reason=_explain_unpaired(runs, fingerprints),
        warnings=warnings,
    )


def _read_evaluation_noise(a: RecipeRuns, b: RecipeRuns, *, cache: TokenCache | None = None) -> EvaluationNoise | None:
    def locate(run: RunSummary) -> Path:
        return run.path if cache is None or run.final_loss is not None else get_results_folder(run.path, cache)

    sums = [[read_validation_sums(locate(run), run.update or 0) for run in recipe.runs] for recipe in (a, b)]
    sums_a, sums_b = ([run_sums for run_sums in recipe_sums if run_sums is not None] for recipe_sums in sums)
    return (
        estimate_evaluation_noise(sums_a, sums_b) if [len(sums_a), len(sums_b)] == [len(a.runs), len(b.runs)] else None
    )


def _read_digests(run: RunSummary) -> Record:
    """Return the digests of the initial weights and the training data (`blocks`); empty if the run has none."""
    digests = {
        key: value for line in run.lineage for key, value in line.items() if key in ("initial_weights", "blocks")
    }
    return digests if len(digests) == 2 else {}


def _fingerprint_settings(run: RunSummary) -> Record:
    """Describe the data order and the model shape by their settings, as a substitute for `_read_digests`."""
    shape = {key: value for key, value in run.settings.items() if key.startswith("model.")}
    return {"blocks": repr(_get_data_order_settings(run)), "initial_weights": repr(shape)}


def _explain_unpaired(runs: Sequence[RunSummary], fingerprints: Mapping[Path, Record]) -> str:
    """Explain why two runs with the same seed cannot be paired; empty if all can."""
    first_by_seed: dict[Hashable, RunSummary] = {}
    for run in runs:
        other = first_by_seed.setdefault(run.draw, run)
        if fingerprints[run.path]["blocks"] != fingerprints[other.path]["blocks"]:
            expected, actual = _get_data_order_settings(other), _get_data_order_settings(run)
            differences = [
                f"{key} {format_value(expected[key])} vs. {format_value(actual[key])}"
                for key in expected
                if expected[key] != actual[key]
            ]
            return f"data order differs ({', '.join(differences) or 'different data digests'})"
    return ""


def _get_data_order_settings(run: RunSummary) -> dict[str, Any]:
    """Collect everything except the seed that determines a run's data order."""
    legacy_defaults = get_legacy_defaults()  # for runs that predate a setting
    settings = {key: run.settings.get(key, legacy_defaults.get(key)) for key in _DATA_ORDER_KEYS}
    cache = run.environment.get("cache_identity") or run.result.get("cache_identity")
    return settings | {"token cache": cache and cache[:8], "budget": run.total_targets}


def _format_seeds(seeds: Hashable) -> str:
    return "/".join(map(_format_seeds, seeds)) if isinstance(seeds, tuple) else str(seeds)


def _have_common_seed(groups: Sequence[Sequence[RunSummary]]) -> bool:
    counts = Counter(seeds for group in groups for seeds in {run.draw for run in group})
    return max(counts.values(), default=0) > 1


# --- loss scope -------------------------------------------------------------------------------------------------------

Scope = Literal["full", "subset"]  # the full validation split, or a fixed subset of it


def _get_final_loss(run: RunSummary, scope: Scope) -> float | None:
    """Return the run's final loss on a validation scope; NaN if the run diverged, None if it has none."""
    if scope == "full" or run.is_diverged:
        return get_final_loss(run)
    is_finished = run.result.get("status") == "finished"  # otherwise a full validation may follow
    return run.subset_loss if is_finished else None


def _choose_scope(runs: Sequence[RunSummary]) -> Scope:
    """Choose the full validation split, or the subset if finished runs were evaluated only on the subset."""
    subset_only = [run for run in runs if get_final_loss(run) is None and _get_final_loss(run, "subset") is not None]
    with_full_loss = [run for run in runs if not run.is_diverged and get_final_loss(run) is not None]
    if not subset_only:
        return "full"
    if with_full_loss:
        raise CheckpointError(
            f"{subset_only[0].name} was evaluated only on the validation subset, but {with_full_loss[0].name} on the "
            f"full split. Run `llama-c4 evaluate {subset_only[0].path}` to add the missing loss."
        )
    subsets: dict[Any, RunSummary] = {}
    for run in subset_only:
        keys = (
            "evaluation.subset_blocks",
            "evaluation.subset_seed",
            "evaluation.context_length",
            "model.context_length",
        )
        subsets.setdefault(tuple(run.settings.get(key) for key in keys), run)
    if len(subsets) > 1:
        first, second = list(subsets.values())[:2]
        raise CheckpointError(
            f"{first.name} and {second.name} were evaluated on different validation subsets. Evaluate both on the full "
            f"split: llama-c4 evaluate {first.path} {second.path}"
        )
    return "subset"


def _describe_unfinished_runs(runs: Sequence[RunSummary], scope: Scope) -> list[str]:
    """Return a warning that lists the runs without a final loss, if there are any."""
    unfinished = [run for run in runs if _get_final_loss(run, scope) is None]
    if not unfinished:
        return []
    examples = [
        f"{run.name} ({run.state}, {formatting.format_percent(run.targets, run.total_targets)})"
        for run in unfinished[:3]
    ]
    remainder = [f"{len(unfinished) - 3} more"] if len(unfinished) > 3 else []
    return [f"skipped runs without a final loss: {', '.join([*examples, *remainder])}"]
