"""Every run that a campaign could have, composed and checked before the first is submitted.

Which recipes reach a later stage is not known yet, but which could is: all of them are composed, so that no job meets a
faulty configuration, and none depends on what the YAML files say by the time it starts.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, cast

from llama_c4.campaign.definition import CampaignDefinition
from llama_c4.campaign.paths import runs_folder
from llama_c4.campaign.promotion import Recipe
from llama_c4.config.compose import compose_config
from llama_c4.config.composition.search_path import split_folders
from llama_c4.config.conf_files import group_choices
from llama_c4.config.dotted_keys import flat
from llama_c4.config.errors import ConfigError
from llama_c4.config.identity import run_label
from llama_c4.config.overrides.from_config import override
from llama_c4.config.overrides.parser import read_overrides
from llama_c4.config.schema import RunConfig
from llama_c4.config.sweep import merge_faults
from llama_c4.metrics.wandb.environment import read_variable
from llama_c4.run.estimate import check_job
from llama_c4.run.hydra.description import HydraJob, describe_jobs
from llama_c4.run.hydra.settings import check_jobs


@dataclass(frozen=True, kw_only=True)
class CandidateRun:
    """A run that a stage could have.

    Attributes:
        recipe: What it varies, without the seed.
        config: Its configuration, with a run folder in the campaign's.
        hydra_overrides: The command's overrides of `hydra/launcher` and of Hydra's job settings.
    """

    recipe: Recipe
    seed: int
    overrides: tuple[str, ...]
    config: RunConfig
    hydra_overrides: tuple[str, ...] = ()

    @property
    def label(self) -> str:
        return run_label(self.config)

    def values(self, keys: tuple[str, ...]) -> dict[str, Any]:
        """The values of settings in its configuration; null where its variant has no such setting."""
        settings = flat(dataclasses.asdict(cast("Any", self.config)))
        return {key: settings.get(key) for key in keys}


def all_candidates(
    definition: CampaignDefinition, folder: Path, *, hydra_overrides: Sequence[str] = ()
) -> dict[str, list[CandidateRun]]:
    """Stage → its candidates: recipes in the order of the file, their seeds varying fastest.

    Args:
        hydra_overrides: See `CandidateRun`. The `hydra/launcher` file may also configure the runs.
    Raises:
        ConfigError: With every fault of every stage; a fault of all runs of a stage is told once.
    """
    found: dict[str, list[CandidateRun]] = {}
    faults: list[str] = []
    for stage in definition.stages:
        try:
            found[stage] = candidates_of(definition, stage, folder, hydra_overrides=hydra_overrides)
        except ConfigError as error:
            faults += error.faults
    if faults:
        raise ConfigError(*faults)
    return found


def candidates_of(
    definition: CampaignDefinition, stage: str, folder: Path, *, hydra_overrides: Sequence[str] = ()
) -> list[CandidateRun]:
    """The candidates of one stage. Raises ConfigError with every fault."""
    recipes, seeds = definition.possible_recipes(stage), definition.seeds_of(stage)
    found: list[CandidateRun] = []
    faults: list[tuple[str, str]] = []
    for recipe in recipes:
        for seed in seeds:
            shared = (*definition.overrides, *definition.stages[stage].overrides)
            words = _last_of_each((*shared, *words_of(recipe), f"runtime.seed={seed}"))
            try:
                config = compose_config([*words, *hydra_overrides])
                config = placed(config, runs_folder(folder, stage), group=f"{definition.name}/{stage}")
                check_job(config)
                found.append(
                    CandidateRun(
                        recipe=recipe, seed=seed, overrides=words, config=config, hydra_overrides=tuple(hydra_overrides)
                    )
                )
            except ConfigError as error:
                faults += [(" ".join(words_of(recipe)) or "its only run", fault) for fault in error.faults]
    told = merge_faults(list(dict.fromkeys(faults)), len(recipes), everywhere="every run")
    told += [] if faults else _same_runs(found)
    told += [] if faults or found[0].config.evaluation.full_at_end else [_NO_LOSS]
    if told:
        raise ConfigError(*(f"stages.{stage}: {fault}" for fault in told))
    check_jobs(describe_candidates(found))
    return found


def describe_candidates(candidates: Sequence[CandidateRun]) -> list[HydraJob]:
    """Compose the Hydra settings of a stage's runs; `hydra.job.num` is the index of the candidate."""
    return describe_jobs(
        (run.config, (*run.overrides, *run.hydra_overrides), num) for num, run in enumerate(candidates)
    )


_NO_LOSS = "evaluation.full_at_end=false leaves no loss to rank by; set evaluation.full_at_end=true"


def _last_of_each(words: tuple[str, ...]) -> tuple[str, ...]:
    """The words without those that a later one of the same key replaces; faulty ones stay, to be told."""
    request = read_overrides(words)
    kept = [*request.choices.values(), *request.values.values(), *request.hydra]
    return words if request.faults else (*split_folders(words)[0], *(override.text for override in kept))


def words_of(recipe: Mapping[str, Any]) -> list[str]:
    """A recipe as overrides; a choice of a group stays a word."""
    return [f"{k}={v}" if k in group_choices() else override(k, v) for k, v in recipe.items()]


def placed(config: RunConfig, runs: Path, *, group: str) -> RunConfig:
    """The configuration with its folder in the campaign's, which goes on with what is there, a cache found from
    anywhere, and in W&B the group of its stage unless it has one."""
    # For the type checker the schema's decorator hides that these are dataclasses.
    run = dataclasses.replace(cast("Any", config.run), output_dir=str(runs.absolute()), name=None, on_finished="skip")
    data = dataclasses.replace(cast("Any", config.data), cache_dir=str(Path(config.data.cache_dir).absolute()))
    group = config.logging.wandb.group or read_variable("group") or group
    wandb = dataclasses.replace(cast("Any", config.logging.wandb), group=group)
    logging = dataclasses.replace(cast("Any", config.logging), wandb=wandb)
    return dataclasses.replace(cast("Any", config), run=run, data=data, logging=logging)


def _same_runs(found: list[CandidateRun]) -> list[str]:
    first: dict[str, CandidateRun] = {}
    faults = []
    for candidate in found:
        former = first.setdefault(candidate.label, candidate)
        if former is not candidate:
            ways = " and ".join(" ".join(words_of(c.recipe)) for c in (former, candidate))
            faults.append(f"{ways} are the same run; leave one of them out")
    return faults
