"""Convert search.json and cluster.json of a study of version 0.9 to today's contents, without writing.

That version derived a fixed job graph from the definition, with a selection job after every round of a search.
stages/STAGE/candidates.json has each arm's start, and the runs that differ from it in one respect, with their configs.
For the record of its runs, see storage/study_migration.py.
"""

from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from llama_c4.config.yaml_io import read_text, read_tree
from llama_c4.launch.campaign.paths import COMPARISON_FILE, PRESETS_FOLDER, REPORT_FILE
from llama_c4.launch.campaign.plans import PlannedRun, read_candidates
from llama_c4.launch.campaign.schema import SELECTION_JOB_PREFIX
from llama_c4.launch.manifest import list_submitted_arrays, read_manifest
from llama_c4.launch.stored_jobs import load_job
from llama_c4.results.ladder_search import Axis
from llama_c4.results.runs.run_summary import SEED_KEY
from llama_c4.runtime.atomic_io import move_aside
from llama_c4.storage.metrics import records
from llama_c4.storage.study_migration import CONFIDENCE, select_searched_settings
from llama_c4.tuning.planner import Role, Tuning
from llama_c4.tuning.templates import LONG_CHANGE, Change, Template, diff_trees, name_change, name_group
lazy from llama_c4.storage.checkpoint.run_folder import OLD_LABEL


def convert_search(folder: Path, stored: Mapping[str, Any]) -> dict[str, Any]:
    """Convert search.json, and add the templates from the stored candidates."""
    stages = {}
    for size in stored["sizes"]:
        candidates = read_candidates(folder, size["stage"])
        axes = {}
        templates = {}
        for arm in stored["arms"]:
            runs = [run for run in candidates if run.recipe["arm"] == arm["name"]]
            axes[arm["name"]] = arm["axes"]
            templates[arm["name"]] = asdict(_build_template(folder, runs, arm["notes"]))
        stages[size["stage"]] = {**size, "axes": axes, "confidence": CONFIDENCE, "templates": templates}
    return {"has_legacy_rule": True, "stages": stages}


def restore_bounds(axis: Axis, bounds: tuple[float | None, float | None]) -> Axis:
    """Give an axis the bounds in campaign.yaml if they explain its values. Version 0.9 has stored only the values."""
    if any(axis.bounds):
        return axis
    lowest = axis.values[0]
    highest = axis.values[-1]
    low = bounds[0] or lowest
    high = bounds[1] or highest
    # Other settings have invalid values, so their bounds may be far beyond the stored ones.
    are_wider = axis.is_rate and (low < lowest / 2 or high > 2 * highest)
    if are_wider or low > lowest or high < highest:
        return axis
    return replace(axis, bounds=bounds)


def _build_template(folder: Path, runs: Sequence[PlannedRun], notes: Sequence[str]) -> Template:
    start, *others = runs
    start_tree = read_tree(folder / start.config)
    start_names = _list_change_names(start)
    changes = dict.fromkeys(start_names, Change([], {}))
    for run in others:
        (name,) = set(_list_change_names(run)) - set(start_names)
        overrides = [text for text in run.overrides if text not in start.overrides]
        changes[name] = Change(overrides, diff_trees(start_tree, read_tree(folder / run.config)))
    return Template(
        config=read_text(folder / start.config),
        overrides=start.overrides,
        changes=changes,
        hydra_settings=load_job(folder / start.config).settings,
        notes=notes,
    )


def _list_change_names(run: PlannedRun) -> list[str]:
    names = [name_change(*pair) for pair in select_searched_settings(run.recipe).items()]
    names.append(name_change(SEED_KEY, run.seed))
    if "long" in run.recipe:
        names.append(LONG_CHANGE)
    return names


def _list_rounds(tuning: Tuning) -> dict[str, tuple[str, Role]]:
    """Return the name of each round → its stage and role."""
    rounds: dict[str, tuple[str, Role]] = {}
    for stage in tuning.stages:
        rounds[stage] = (stage, "tuning")
        for number in range(2, tuning.count_rounds(stage) + 1):
            rounds[f"{stage}@{number}"] = (stage, "tuning")
        rounds[name_group(stage, "confirm")] = (stage, "confirm")
        rounds[name_group(stage, "long")] = (stage, "long")
    return rounds


def convert_queue(folder: Path, tuning: Tuning, launcher: str) -> dict[str, Any]:
    """Build the contents of cluster.json from the submitted arrays, so that queued jobs get their runs."""
    known_rounds = _list_rounds(tuning)
    rounds = []
    search_rounds: list[str] = []
    for array in list_submitted_arrays(read_manifest(folder)):
        entry = {"name": array.name, "num_jobs": array.num_jobs}
        if array.name.startswith((SELECTION_JOB_PREFIX, "@")):
            rounds.append({**entry, "stage": None, "role": None, "after": list(array.after)})
            continue
        stage, role = known_rounds[array.name]
        rounds.append({**entry, "stage": stage, "role": role, "after": list(search_rounds)})
        if role == "tuning":
            search_rounds.append(array.name)
    first_run = read_candidates(folder, tuning.ladder[0])[0]
    runs_dir = Path(read_tree(folder / first_run.config)["run"]["output_dir"])  # STUDY/runs/STAGE
    return {"on": launcher, "folder": str(runs_dir.parents[1]), "hydra_overrides": [], "rounds": rounds}


def keep_unconverted_results(folder: Path) -> None:
    """Rename the final results of version 0.9. They are its only record of the losses of deleted runs on new seeds."""
    stored = records.read_json(folder / COMPARISON_FILE, [])
    if stored.get("finished") and "varied_with_size" not in stored:
        for name in (REPORT_FILE, PRESETS_FOLDER, COMPARISON_FILE):
            if (folder / name).exists():
                move_aside(folder / name, label=OLD_LABEL)
