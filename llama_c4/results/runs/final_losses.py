"""Group final losses by recipe and seed, and runs by corpus: only losses on one corpus are comparable."""

import math
import os
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from statistics import fmean
from typing import Any

from llama_c4.config.fields import leaves
from llama_c4.config.formatting import escape_control_characters, quote_path
from llama_c4.results.grouping import group_by
from llama_c4.results.runs.labels import build_run_labels, disambiguate, label_runs
from llama_c4.results.runs.renaming import remove_study_names
from llama_c4.results.runs.run_names import shorten_names
from llama_c4.results.runs.run_summary import ARM_KEY, RunSummary, get_seeds, merge_runs
from llama_c4.results.runs.setting_values import add_neutral_values
from llama_c4.results.runs.validation_tokens import describe_mixed_validation, split_by_validation
from llama_c4.results.stats.distributions import DEFAULT_CONFIDENCE
from llama_c4.results.stats.seed_variance import NEAR_BEST_MARGIN
from llama_c4.storage.metrics.records import EMA_LOSS

GetLoss = Callable[[RunSummary], float | None]


_MAX_LISTED_RUNS = 4
LOSS_UNIT = "nats per token"


@dataclass(frozen=True)
class Recipe:
    """Runs, or rows of a loss table, that differ only in their seeds.

    Attributes:
        label: The settings that distinguish the recipe from the others; empty if it is the only recipe.
        losses: Seed → final loss, in nats per token; NaN if the run diverged. Runs without a loss are omitted.
        settings: The first run's settings. For a table, the text of the label's settings; see `labels.parse_label`.
        runs: All runs, including unfinished runs; empty for a table.
        sd: The standard deviation across seeds that a table of means reports.
        size: The `parameters`, `tokens` and `lr` of a table's rows, if they were read.
        tuning_error: By how much the loss may miss that of optimally tuned settings, as a standard error in nats.
        confidence: The level of the intervals that compare this recipe with another.
        is_bracketed: False if a study has chosen its settings, and their optimum may be beyond the tested values.
        renames: As in `RunSummary`. The label already has the new texts.
    """

    label: str
    losses: Mapping[Hashable, float]
    settings: Mapping[str, Any] = field(default_factory=dict)
    runs: Sequence[RunSummary] = ()
    sd: float | None = None
    size: Mapping[str, float] = field(default_factory=dict)
    tuning_error: float = 0.0
    confidence: float = DEFAULT_CONFIDENCE
    is_bracketed: bool = True
    renames: Mapping[str, str] = field(default_factory=dict)

    @property
    def is_renamed(self) -> bool:
        """Whether `--label` has replaced the whole label."""
        return self.label in self.renames.values()

    @classmethod
    def from_runs(cls, label: str, runs: Sequence[RunSummary], get_loss: GetLoss) -> Recipe:
        """Collect one loss per seed. The branches of one parent are not independent, so they give their mean."""
        losses = {}
        for run in drop_biased_runs(runs):
            if run.is_diverged:
                losses[run.path] = math.nan
            elif not run.is_stopped_early:
                loss = get_loss(run)
                if loss is not None:
                    losses[run.path] = loss

        runs_with_loss = [run for run in runs if run.path in losses]
        means = {}
        for seed, group in group_by_seed(runs_with_loss).items():
            means[seed] = fmean(losses[run.path] for run in group)
        return cls(label, means, runs[0].settings, runs, renames=runs[0].renames)


def drop_biased_runs(runs: Sequence[RunSummary]) -> list[RunSummary]:
    """Drop the tuning runs whose recipes also have new seeds. `tune` chose those recipes for these runs' low losses.

    If a study has confirmed a fitted optimum that it had not trained before, none of its tuning runs would be pooled
    with the new seeds. They remain separate recipes, which a fit of the optimum needs.
    """
    tuning_paths = {run.path for run in runs if run.is_tuning}
    if not tuning_paths:
        return list(runs)
    confirmed = {run.recipe for run in runs if run.path not in tuning_paths}
    return [run for run in runs if run.path not in tuning_paths or run.recipe not in confirmed]


def group_by_seed(runs: Sequence[RunSummary]) -> dict[Hashable, list[RunSummary]]:
    """Group a recipe's runs by the seed that pairs them, dropping repeats. Only branches give groups of several."""
    groups: dict[Hashable, dict[Hashable, RunSummary]] = {}
    for run in runs:
        runs_by_own_seeds = groups.setdefault(run.pairing_seed, {})
        runs_by_own_seeds.setdefault(get_seeds(run.settings), run)
    return {seed: list(group.values()) for seed, group in groups.items()}


def get_final_loss(run: RunSummary) -> float | None:
    """Return a run's final loss; NaN if it diverged.

    If training logged no final loss, use the result of `llama-c4 evaluate` on the final weights, if any.
    """
    if run.is_diverged:
        return math.nan
    if run.final_loss is not None:
        return run.final_loss
    evaluated = run.evaluated or {}
    is_final_checkpoint = evaluated.get("targets") == run.total_targets
    if run.result.get("status") == "finished" and "update" in evaluated:
        is_final_checkpoint = evaluated["update"] == run.result.get("update")
    return evaluated.get("loss") if is_final_checkpoint else None


def get_final_ema_loss(run: RunSummary) -> float | None:
    """Return the final loss of a run's weight EMA, or None if it has none."""
    return None if run.final_loss is None else run.result.get(EMA_LOSS)


def get_final_subset_loss(run: RunSummary) -> float | None:
    """Return a finished run's last loss on the validation subset. For an unfinished run, a full loss may follow."""
    return run.subset_loss if run.result.get("status") == "finished" else None


def needs_final_validation(run: RunSummary) -> bool:
    return run.result.get("status") == "finished" and get_final_loss(run) is None


def format_evaluate_command(runs: Sequence[RunSummary]) -> str:
    """Format the command that gives finished runs their missing final loss; empty if no run needs it."""
    pending = [run for run in runs if needs_final_validation(run)]
    if not pending:
        return ""
    paths = [quote_path(Path(os.path.relpath(run.display_path))) for run in pending[:_MAX_LISTED_RUNS]]
    if len(pending) > _MAX_LISTED_RUNS:
        paths.append("…")
    return escape_control_characters(f"llama-c4 evaluate {' '.join(paths)}")


def split_by_recipe(runs: Sequence[RunSummary]) -> dict[str, list[RunSummary]]:
    """Map each `RunSummary.recipe` to its runs, in order of first appearance."""
    return group_by(runs, lambda run: run.recipe)


def group_by_recipe(runs: Sequence[RunSummary], get_loss: GetLoss = get_final_loss) -> list[Recipe]:
    """Group runs into labelled recipes, in order of first appearance. Other training files give another recipe."""
    # `RunSummary.recipe` omits paths.
    groups = group_by(runs, lambda run: (run.recipe, repr(run.settings.get("data.files"))))
    recipes = list(groups.values())
    first_runs = [group[0] for group in recipes]
    names = label_runs(first_runs)
    # Equal labels get the run's name, and then its path.
    names = disambiguate(names, lambda indices: shorten_names([first_runs[index].name for index in indices]))
    names = disambiguate(names, lambda indices: [str(first_runs[index].path) for index in indices])
    return [Recipe.from_runs(name, group, get_loss) for name, group in zip(names, recipes, strict=True)]


def label_by_settings(recipes: Sequence[Recipe]) -> list[Recipe]:
    """Label recipes by their settings, if any of them is labelled by its arm in a study."""
    if not any(ARM_KEY in recipe.settings for recipe in recipes):
        return list(recipes)
    groups = [list(map(remove_study_names, recipe.runs)) for recipe in recipes]
    labels = label_runs([runs[0] for runs in groups])
    labels = disambiguate(labels, lambda indices: [recipes[index].label for index in indices])
    return [
        replace(recipe, label=label, runs=runs, settings=runs[0].settings)
        for recipe, label, runs in zip(recipes, labels, groups, strict=True)
    ]


def label_each_run(runs: Sequence[RunSummary]) -> dict[Path, str]:
    """Map each run folder to its recipe's label. Among other runs, a study's tuning runs are marked as such."""
    is_mixed = not all(run.is_tuning for run in runs)
    labels = {}
    for recipe in group_by_recipe(runs):
        for run in recipe.runs:
            labels[run.path] = f"{recipe.label} (tuning)".strip() if is_mixed and run.is_tuning else recipe.label
    return labels


def find_recipes_near(loss: float, runs: Sequence[RunSummary]) -> list[Recipe]:
    """Find the recipes on the first run's corpus whose mean loss is within `NEAR_BEST_MARGIN` of `loss`."""
    corpora = list(group_by_corpus(merge_runs(runs)).values())
    # Also group by parent folder, because runs in different folders may have been trained with different code.
    groups = group_by(corpora[0], lambda run: f"{run.path.parent} {run.recipe}")

    near_recipes = []
    for name, group in groups.items():
        recipe = Recipe.from_runs(name, group, get_final_loss)
        if recipe.losses and abs(fmean(recipe.losses.values()) - loss) <= NEAR_BEST_MARGIN:
            near_recipes.append(recipe)
    return near_recipes


def group_by_corpus(runs: Iterable[RunSummary]) -> dict[str, list[RunSummary]]:
    """Group runs with the same corpus, vocabulary and validation tokens under a descriptive name."""
    groups = {}
    for corpus, corpus_runs in _group_by_corpus_settings(runs).items():
        for tokens, group in split_by_validation(corpus_runs).items():
            name = f"{corpus}, validation {tokens}" if tokens else corpus
            groups[name] = group
    return groups


def describe_mixed_corpus(runs: Sequence[RunSummary], *, over: str | None = None) -> str:
    """Describe runs whose validation tokens differ although no setting other than `over` shows it; "" if none do."""
    groups: dict[str, list[RunSummary]] = {}
    for run in runs:
        corpus = _get_corpus_settings(run) | {"model.context_length": run.settings.get("model.context_length")}
        settings = [(key, value) for key, value in corpus.items() if key != over]
        groups.setdefault(repr(sorted(settings)), []).append(run)
    for group in groups.values():
        if description := describe_mixed_validation(group):
            return description
    return ""


def _group_by_corpus_settings(runs: Iterable[RunSummary]) -> dict[str, list[RunSummary]]:
    groups = group_by(runs, lambda run: repr(sorted(_get_corpus_settings(run).items())))
    corpora = [_get_corpus_settings(group[0]) for group in groups.values()]
    names = []
    for corpus in corpora:
        size = corpus["model.vocab_size"]
        vocabulary = f"vocabulary of {size:,}" if isinstance(size, int) else "unknown vocabulary"
        names.append(f"{corpus.get('data.name', 'unknown')}, {vocabulary}")
    # Equal names get the settings that differ, and then a number.
    names = disambiguate(names, lambda indices: build_run_labels([corpora[index] for index in indices]))
    names = disambiguate(names, lambda indices: [f"({number + 1})" for number in range(len(indices))])
    return dict(zip(names, groups.values(), strict=True))


def is_corpus_key(key: str) -> bool:
    """Check whether a config key determines the text or vocabulary on which losses are measured."""
    if key.startswith("data."):
        return key not in leaves() or leaves()[key][0].selects == "corpus"
    return key == "model.vocab_size"


def _get_corpus_settings(run: RunSummary) -> dict[str, Any]:
    settings = add_neutral_values(run.settings)  # another program's run on C4 has none of our options
    data_settings = {key: value for key, value in settings.items() if key.startswith("data.") and is_corpus_key(key)}
    return data_settings | {"model.vocab_size": run.settings.get("model.vocab_size")}
