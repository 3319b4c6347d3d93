"""Summarize recipes as dicts: settings, mean loss and confidence intervals."""

import math
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from llama_c4.config.identity import CHOICES_KEY, parse_choices
from llama_c4.log import get_logger
from llama_c4.results.json_keys import to_json
from llama_c4.results.recipe_set import RankingEntry, RecipeSet
from llama_c4.results.runs.final_losses import Recipe, drop_biased_runs, group_by_corpus
from llama_c4.results.runs.labels import find_swept_values, select_label_settings, spell_key
from llama_c4.results.runs.pooling import list_pooling_warnings
from llama_c4.results.runs.run_summary import DATA_SEED, SEED_KEY, RunSummary, scan
from llama_c4.results.runs.setting_values import find_differing_keys, list_elements
from llama_c4.storage.metrics.records import Record, read_settings
from llama_c4.storage.metrics.wandb.run_identity import STUDY_SECTION, read_run
from llama_c4.storage.study_roles import STUDY_COLUMNS

logger = get_logger(__name__)


def recipes(folder: str | Path, *, pool_code: bool = False) -> list[dict[str, Any]]:
    """Summarize the runs at or below a folder, one dict per recipe, for `pandas.DataFrame`. Does not import torch.

    Losses are in nats per token, and unknown values are None. The keys are:

        recipe               the settings that distinguish the recipe, as a label
        corpus               the text and vocabulary; each corpus is ranked separately
        loss                 mean final loss across seeds, on the full validation split; lowest first
        reach                half-width of the mean's 95% confidence interval (CI)
        behind               loss difference from the best recipe of any size and budget; paired tests use shared seeds
        behind_low/_high     CI of that difference, simultaneous for all recipes
        confidence           level of that CI: 0.95, or 0.99 after seeds were added to a finished study of `tune`
        tuning_error         tuning error of both recipes, which that CI and `p` include; 0 outside such a study
        may_be_best          whether the recipe is not significantly worse than the best recipe
        test, df, p          name, degrees of freedom and adjusted p-value of that test
        seeds                number of runs with a finite final loss
        diverged             number of diverged runs; a recipe with a diverged run has no mean
        runs                 the run folders
        optimizer_state_bytes
                             the size of the optimizer's state at the end of a run; the largest among the seeds
        arm, size, role      for the runs of a study of `tune`, as in `curves`
        optim.lr, …          every setting, and every element of a list, in which the recipes differ
        model._code_, …      the hash of a `_target_`'s code, if the runs differ in it

    Args:
        pool_code: Treat runs that differ only in the code of a `_target_` as one recipe.
    Raises:
        UserError: The folder does not exist, or a file of a study is corrupt.
    """
    runs = scan(Path(folder), pool_code=pool_code)
    for warning in list_pooling_warnings(runs):
        logger.warning(warning)
    return build_recipe_rows(runs)


def build_statistics_records(runs: Sequence[RunSummary]) -> dict[Path, Record]:
    """Map each run folder to its recipe's statistics, as a W&B record; empty if there is only one run."""
    if len(runs) < 2:
        return {}
    records: dict[Path, Record] = {}
    for row in build_recipe_rows(runs):
        if row["loss"] is None:
            continue
        statistics = {field: row[field] for field in ("loss", "reach", "behind", "may_be_best", "seeds")}
        for run_folder in row["runs"]:
            records[Path(run_folder)] = {"kind": "study", **statistics}
    return records


def select_workspace_settings(runs: Sequence[RunSummary]) -> dict[str, Any]:
    """Choose the `settings`, `swept` and `group_by` of a W&B workspace, among the keys that the runs have logged.

    The runs are grouped by the keys of their labels, as far as the groups are exactly the recipes. A study's tuning
    runs are not grouped with its runs on new seeds.
    """
    logged = []
    for run in runs:  # W&B has each run's own spelling, which `merge_runs` may have replaced
        settings = read_settings(run.path / "config.yaml", [])
        choices = parse_choices(settings.get(CHOICES_KEY))
        settings |= {f"choices.{group}": name for group, (name, _) in choices.items()}
        settings |= {f"{STUDY_SECTION}.{column}": value for column, value in _read_logged_role(run).items()}
        logged.append(settings)

    def count_groups(keys: Sequence[str], *, by_recipe: bool = False) -> int:
        """Count the groups of runs that agree in these keys and, with `by_recipe`, in their recipe."""
        groups = set()
        for run, settings in zip(runs, logged, strict=True):
            recipe = (run.recipe, run.is_tuning) if by_recipe else None
            values = [settings.get(key) for key in keys]
            groups.add(repr((recipe, values)))  # a value may be an unhashable list
        return len(groups)

    # The keys to group by, in order of preference.
    label_keys = select_label_settings([run.settings for run in runs])[1]
    candidates = []
    if all(f"{STUDY_SECTION}.arm" in settings for settings in logged):
        candidates += [f"{STUDY_SECTION}.{column}" for column in STUDY_COLUMNS]
    candidates += [f"choices.{key.removesuffix('.name')}" for key in label_keys]
    candidates += [*label_keys, *find_differing_keys(logged)]

    # Take each key that separates further runs without splitting a recipe.
    num_recipes = count_groups([], by_recipe=True)
    group_by: list[str] = []
    for key in candidates:
        adds_groups = count_groups(group_by) < count_groups([*group_by, key])
        if adds_groups and count_groups([key], by_recipe=True) == num_recipes:
            group_by.append(key)

    swept = find_swept_values([run.settings for run in runs])
    swept = {key: values for key, values in swept.items() if count_groups([key]) > 1}  # W&B has no elements of lists
    seed_keys = [key for key in (SEED_KEY, DATA_SEED) if count_groups([key]) > 1]
    return {
        "settings": list(dict.fromkeys([*group_by, *swept, *seed_keys])),
        "swept": swept,
        "group_by": group_by if count_groups(group_by) == num_recipes else [],
    }


def _read_logged_role(run: RunSummary) -> dict[str, str]:
    """Read the arm, size and role that a run has logged to W&B, or else that `wandb sync` would upload."""
    if wandb_run := read_run(run.path):
        return wandb_run.study
    return {} if run.study_role is None else run.study_role.columns


def _describe_role(recipe: Recipe) -> dict[str, str]:
    """Return the arm, size and role of the runs that give a recipe's loss; empty outside a study."""
    roles = [run.study_role for run in drop_biased_runs(recipe.runs) if run.study_role is not None]
    return roles[0].columns if roles else {}


def build_recipe_rows(runs: Sequence[RunSummary]) -> list[dict[str, Any]]:
    """Build the rows that `recipes` returns from run summaries."""
    settings = {run.path: {**run.settings, **list_elements(run.settings)} for run in runs}
    keys = [key for key in find_differing_keys(list(settings.values())) if key not in (SEED_KEY, DATA_SEED)]
    blank_entry = RankingEntry(recipe="", num_seeds=0, loss=math.nan)
    ranking_keys = [key for key in to_json(blank_entry) if key not in ("recipe", "seeds")]

    rows = []
    for corpus, corpus_runs in group_by_corpus(runs).items():
        recipe_set = RecipeSet.from_runs(corpus_runs)
        entries = {entry.recipe: to_json(entry) for entry in recipe_set.ranking}
        for recipe in recipe_set.best_first:
            entry = entries.get(recipe.label, {})  # empty if the recipe is not ranked
            recipe_settings = settings[recipe.runs[0].path]
            row: dict[str, Any] = {"recipe": recipe.label, "corpus": corpus}
            row |= {key: entry.get(key) for key in ranking_keys}
            row["seeds"] = sum(math.isfinite(loss) for loss in recipe.losses.values())
            row["diverged"] = sum(run.is_diverged for run in recipe.runs)
            row["runs"] = [str(run.display_path) for run in recipe.runs]
            state_sizes = [run.optimizer_state_bytes for run in recipe.runs if run.optimizer_state_bytes is not None]
            row["optimizer_state_bytes"] = max(state_sizes, default=None)
            row |= _describe_role(recipe)
            row |= {spell_key(key): recipe_settings.get(key) for key in keys}
            rows.append(row)
    return rows
