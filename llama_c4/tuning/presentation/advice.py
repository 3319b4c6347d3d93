"""State what a study has left untuned, and the command that tunes more, with its cost."""

import os
import shlex
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import combinations, count
from pathlib import Path
from statistics import fmean

from llama_c4.config.conf_files import split_config_dirs
from llama_c4.config.errors import UserError
from llama_c4.config.formatting import quote_path
from llama_c4.config.overrides.parser import split_override
from llama_c4.launch.campaign.definition import load_definition
from llama_c4.launch.campaign.paths import DEFINITION_FILE
from llama_c4.launch.campaign.schema import CampaignDefinition
from llama_c4.launch.settings.launcher_config import LAUNCHER_GROUP
from llama_c4.results.descriptions import join_words
from llama_c4.results.stats.multiple_comparisons import EXTENDED_CONFIDENCE
from llama_c4.run.hydra.settings import is_job_setting
from llama_c4.storage.checkpoint.paths import REPEAT_SCRIPT, is_exported_study
from llama_c4.tuning.arm_settings import is_beta, list_main_keys, list_part_keys, name_kinds
from llama_c4.tuning.cost_range import format_run_range, format_time_range
from llama_c4.tuning.deeper_study import (
    DEEPER_STUDY,
    DeeperStudy,
    explain_unsearchable,
    format_deeper_study,
    is_edited,
    list_hydra_overrides,
    list_missing_arms,
    list_superseding_keys,
    locate_deeper_study,
    plan_deeper_study,
    read_deeper_study,
    sketch_tuning,
)
from llama_c4.tuning.planner import LONG_FACTOR, Remaining, Tuning, list_remaining, plan_study
from llama_c4.tuning.presentation.continuation import Advice, describe_continuation
from llama_c4.tuning.presentation.tables import FOLDER_PLACEHOLDER, Names, describe_stage
from llama_c4.tuning.results import TuningResults, read_runs
from llama_c4.tuning.storage import ComposedStudy


def list_advice(
    results: TuningResults, names: Names, *, is_brief: bool = False, hides_folder: bool = False
) -> list[Advice]:
    """Describe what could reverse a study's verdicts, and how to find out. Any command comes last.

    Args:
        is_brief: Omit the settings that no command would tune.
        hides_folder: Call the study's folder STUDY, for a report that others read.
    """
    folder = FOLDER_PLACEHOLDER if hides_folder else results.study.folder
    is_export = is_exported_study(results.study.folder)
    repetition = Advice("To continue from this export, first repeat it:", f"sh {quote_path(folder / REPEAT_SCRIPT)}")
    advice = describe_continuation(results, names, folder)
    if any(part.command for part in advice):  # a deeper study would start from poor settings
        return [*advice[:-1], repetition] if is_export else advice
    deeper = plan_deeper_study(results)
    if deeper is None:
        return advice

    untuned = "" if is_brief else "; ".join(_list_untuned(results, deeper, names))
    if not deeper.new_keys:
        if untuned:
            advice.append(Advice(f"Among the untuned settings that can reverse a verdict: {untuned}."))
        return advice
    if untuned and not _has_edited_file(results.study):
        advice.append(Advice(f"Among the settings that even the deeper study leaves untuned: {untuned}."))
    advice.append(Advice(f"Tuning the {join_words(name_kinds(deeper.new_keys))} can reverse a verdict."))
    advice.append(repetition if is_export else _offer_deeper_study(results, deeper, hides_folder=hides_folder))
    return advice


def _has_edited_file(study: ComposedStudy) -> bool:
    stored = read_deeper_study(study.folder)
    return stored is not None and is_edited(stored)


def _offer_deeper_study(results: TuningResults, deeper: DeeperStudy, *, hides_folder: bool) -> Advice:
    study = results.study
    if hides_folder:
        file = locate_deeper_study(FOLDER_PLACEHOLDER)
        folder = Path(f"{FOLDER_PLACEHOLDER}-{DEEPER_STUDY}")
        missing_arms = None
    else:
        file = locate_deeper_study(study.folder)
        folder, missing_arms = _choose_folder(study, deeper)
    arguments = ["llama-c4 tune", quote_path(file), "--folder", quote_path(folder)]
    command = " ".join([*arguments, *map(shlex.quote, _list_launcher_arguments(study))])

    if _has_edited_file(study):
        text = f"Run your edited {file.name} (--dry-run shows the cost; delete it for a new one):"
        return Advice(text, command)
    if read_deeper_study(study.folder) != format_deeper_study(study, deeper):
        return Advice(
            "For the deeper study that does so, run `llama-c4 report` on the whole study in a writable folder."
        )
    if missing_arms == []:  # the file would undo any corrections of the deeper study
        search = load_definition(folder / DEFINITION_FILE).search
        assert search is not None
        text = "Show or continue the deeper study:"
        if keys := [key for key in search.keys if key in deeper.defining_keys]:
            problem = f"The started deeper study searches {join_words(keys)}, by which its arms are defined"
            text = f"{problem}. To compare them, run {file.name} with a new --folder. {text}"
        return Advice(text, f"llama-c4 tune --folder {quote_path(folder)}")

    if missing_arms is not None:
        started = load_definition(folder / DEFINITION_FILE)
        superseding_keys = list_superseding_keys(deeper.keys, deeper.settings, started)
        deeper = replace(deeper, keys=[key for key in deeper.keys if key not in superseding_keys])
    tuning = sketch_tuning(study.tuning, deeper)
    remaining = list_remaining(tuning, plan_study(tuning, {}))
    if missing_arms is None:
        cost = _describe_cost(results, tuning, remaining)
        pronoun = "it" if len(deeper.new_keys) == 1 else "them"
        return Advice(f"Tune {pronoun} in a deeper study {_describe_scope(results, deeper)} ({cost}):", command)
    further_seeds = _list_further_seeds(tuning, started)
    remaining = [work for work in remaining if work.arm in missing_arms]
    cost = _describe_cost(results, tuning, [*remaining, *further_seeds])
    text = f"Add {join_words(missing_arms)} to the deeper study ({cost})"
    if further_seeds:
        text += f". That also adds this study's further seeds, so finished CIs become {EXTENDED_CONFIDENCE:.0%}"
    return Advice(f"{text}:", command)


def _list_further_seeds(tuning: Tuning, started: CampaignDefinition) -> list[Remaining]:
    """List the runs on the seeds that the deeper study's file has, and that the arms of a started one lack."""
    (stage,) = tuning.stages
    remaining = []
    for arm, started_seeds in started.list_arms(stage).items():
        num_seeds = len(set(tuning.search.seeds) - set(started_seeds))
        if num_seeds and arm in tuning.definition.arms:
            most = num_seeds * (1 + tuning.count_ties(stage, arm))
            remaining.append(Remaining(stage, arm, "confirm", num_seeds, [most]))
    return remaining


def _choose_folder(study: ComposedStudy, deeper: DeeperStudy) -> tuple[Path, list[str] | None]:
    """Choose a folder next to the study, or else in the working directory, that is new or has its deeper study.

    Returns:
        The folder, and the arms that its study lacks; None if it is new.
    """
    own = study.folder if study.folder.name not in ("", "..") else study.folder.resolve()
    parent = own.parent if os.access(own.parent, os.W_OK) else Path()
    for number in count(1):
        suffix = DEEPER_STUDY if number == 1 else f"{DEEPER_STUDY}-{number}"
        folder = parent / f"{own.name}-{suffix}"
        if not folder.exists():
            break
        with suppress(UserError, OSError):  # it holds something else
            stored = load_definition(folder / DEFINITION_FILE)
            if (missing_arms := list_missing_arms(study, deeper, stored)) is not None:
                return folder, missing_arms
    return folder, None


def _list_launcher_arguments(study: ComposedStudy) -> list[str]:
    """List the arguments that select the study's launcher, which its file cannot do."""
    choices = [text for text in list_hydra_overrides(study) if not is_job_setting(split_override(text).key)]
    if all(split_override(text).key == LAUNCHER_GROUP for text in choices):
        return choices
    config_dirs = split_config_dirs(study.tuning.definition.overrides)[0]  # they identify a custom config group
    return [*config_dirs, *choices]


def _describe_scope(results: TuningResults, deeper: DeeperStudy) -> str:
    scope = f"at {describe_stage(results, deeper.stage)}"
    if omitted := [arm for arm in results.tuning.definition.arms if arm not in deeper.starts]:
        scope += f", without {join_words(omitted)}"
    return scope


def _describe_cost(results: TuningResults, tuning: Tuning, remaining: Sequence[Remaining]) -> str:
    """Format the range of some work in the deeper study, and its time by the first study's runs of that size."""
    cost = f"{format_run_range(tuning, remaining)} runs"
    hours = []
    is_gpu = False
    for work in remaining:
        runs = read_runs(results.ledger, results.plan.select_runs(work.stage, work.arm, "confirm"))
        times = [run.result["elapsed_seconds"] for run in runs if run.result.get("elapsed_seconds")]
        if not times:
            return cost
        run_hours = fmean(times) / 3600
        if work.role == "long":
            run_hours *= LONG_FACTOR
        environment = runs[0].environment
        if (environment.get("hardware") or {}).get("gpu"):
            is_gpu = True
            run_hours *= environment.get("processes") or 1
        hours.append(run_hours)
    return f"{cost}, {format_time_range(tuning, remaining, hours, is_gpu=is_gpu)}"


def _list_untuned(results: TuningResults, deeper: DeeperStudy, names: Names) -> list[str]:
    """List the influential settings that not even the deeper study searches, with any reason."""
    untuned = []
    if "training.batch_tokens" not in deeper.keys:
        untuned.append("batch size")
    if not any(key.startswith("lr_schedule.warmup") for key in deeper.keys):
        untuned.append("warm-up")

    omitted_keys: list[str] = []
    for settings in deeper.settings.values():
        omitted_keys += [key for key in list_main_keys(settings) if key not in (*deeper.keys, *omitted_keys)]
    for key in omitted_keys:
        if obstacle := explain_unsearchable(deeper.settings, key):
            arm, value = obstacle
            untuned.append(f"{key} (a search cannot start from {value}, as in {names[arm]})")
        else:
            untuned.append(f"{key} ({_explain_defining_key(deeper, key)})")

    for arm, settings in deeper.settings.items():
        zero_keys = [key for key in deeper.keys if settings.get(key) == 0]
        untuned += [f"{names[arm]}'s {key} (a search cannot start from 0)" for key in zero_keys]
        untuned += _list_untuned_parts(names[arm], settings, deeper.keys)
        if results.study.templates[deeper.stage, arm].start.optim.custom_class is not None:
            untuned.append(_describe_other_arguments(names[arm], settings))
    return untuned


def _explain_defining_key(deeper: DeeperStudy, key: str) -> str:
    """Give the reason why a setting stays fixed, which may define two arms only together with others."""
    for first, second in combinations(deeper.settings.values(), 2):
        differing = [other for other in deeper.defining_keys if first.get(other) != second.get(other)]
        if differing == [key]:
            return "arms differ in nothing else"
    return "one of the settings that define the arms"


def _list_untuned_parts(name: str, settings: Collection[str], keys: Sequence[str]) -> list[str]:
    """List the unsearched betas and decays that an arm has for only some parameters."""
    part_keys = [key for key in list_part_keys(settings) if key not in keys]
    if not part_keys:
        return []
    parts = dict.fromkeys(_name_part(key) for key in part_keys)
    return [f"the {join_words(name_kinds(part_keys))} of {name}'s {join_words(list(parts))}"]


def _describe_other_arguments(name: str, settings: Collection[str]) -> str:
    """Name what a custom optimizer may have beyond the searched settings. Only its author knows which ones matter."""
    if any(map(is_beta, settings)):
        return f"any other settings of {name}'s class"
    return f"any betas, momentum or other settings of {name}'s class"


def _name_part(key: str) -> str:
    """Name the parameters that a key applies to: `embedding` for `optim.embedding.beta1`."""
    _, section, name, *_ = key.split(".")
    return f"group {name}" if section == "groups" else section
