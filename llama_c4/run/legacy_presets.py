"""Resume runs that an older llama_c4 release started with different presets (built-in config files).

The default run folder is named after the run's identity. If a preset has changed since a run started, the same command
would compose another config and train from scratch. This module finds the existing run and restores the old values.

A *superseded default* is an old default that differed from the method as its authors describe it, and has since been
corrected.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from functools import cache, lru_cache
from itertools import product
from pathlib import Path
from typing import Any, NamedTuple

from llama_c4.config.composition.hydra_compose import get_selected_choices, merge_defaults
from llama_c4.config.composition.hydra_node import RUN_DIRS, SWEEP_DIRS, UNSET_DIR
from llama_c4.config.conf_files import CONTROL_GROUP
from llama_c4.config.errors import ConfigError, UserError, raise_if_disk_failure
from llama_c4.config.identity import (
    list_job_folders,
    list_recipe_differences,
    recipe_identity,
    run_folder,
    select_settings,
)
from llama_c4.config.overrides.aliases import read_override_key
from llama_c4.config.overrides.parser import read_overrides
from llama_c4.config.schema import RunConfig
from llama_c4.config.stored import load_config
from llama_c4.log import get_logger
from llama_c4.run.compose import compose_config
from llama_c4.run.packed_budget import BUDGET_KEY, PRESET_BUDGET, TOKENS_PER_PARAMETER, find_wrong_budget
from llama_c4.runtime.distributed.torchrun_env import warn_once
from llama_c4.runtime.file_lookup import exists
from llama_c4.storage.checkpoint.paths import CONFIG_FILE
from llama_c4.storage.checkpoint.run_folder import read_status

logger = get_logger(__name__)

_DEMO_OVERRIDES = (
    "model.init_std=0.02",
    "lr_schedule.warmup_steps=20",
    "training.total_tokens=2621440",
    "training.epoch_tokens=524288",
    "training.batch_tokens=8192",
)
LEGACY_PRESETS = {
    "experiment=demo": _DEMO_OVERRIDES,
    "experiment=demo_packed": _DEMO_OVERRIDES,
    "sweep=full_batch": ("model.init_std=0.02", "optim.lr=0.005"),
    "sweep=full_batch_budget": ("model.init_std=0.02",),
    "lr_schedule=full_batch": ("lr_schedule.min_lr_ratio=0.3", "lr_schedule.counts=targets"),
    "optim=anvil": ("optim.version=2",),
}
"""Config group choice → overrides that restore the values it had in the first release."""
_OLD_NORMUON_DECAY = "optim.decay_version=1"
_OLD_PACKED_TOPOLOGY = "topology=packed4_awc"
_WRONG_BUDGET = "the token budget of another model size (preset.packed_total_tokens)"
CORRECTED_OVERRIDES = {
    _OLD_NORMUON_DECAY: "optim.decay_version=2",
    _OLD_PACKED_TOPOLOGY: "topology=packed4_awc_reciprocal",
    PRESET_BUDGET: f"training.tokens_per_parameter={TOKENS_PER_PARAMETER}",
}
"""Override that restores a superseded default → override that selects the corrected behavior."""
_PLAN_FILE = "stages/sweep/plan.json"
_RECORD_PATTERN = ".sweep-*.json"
"""Where older releases have listed the runs of a submitted sweep, and of an unfinished sweep without a queue."""
_UNUSABLE_FILE_ERRORS = (FileNotFoundError, PermissionError, ValueError, KeyError, TypeError, AttributeError)
"""Another sweep's private or corrupt file must not block a command."""


class _Recipe(NamedTuple):
    """A run's recipe without its seeds, and whether an override gave its budget in tokens."""

    settings: dict[str, Any]
    is_budget_given: bool


class EarlierRuns:
    """Scans of the output directories. The jobs of a sweep share one instance, so that each scan happens once."""

    def __init__(self) -> None:
        self.read_recipes = cache(_read_recipes)
        self.read_planned_configs = cache(_read_planned_configs)
        self.read_sweep_records = cache(_read_sweep_records)


def apply_legacy_presets(config: RunConfig, overrides: Sequence[str]) -> RunConfig:
    """Return the config of a run that an older release started with these overrides, or `config` if none exists."""
    if unset_overrides := keep_legacy_directories([overrides], is_sweep=False):
        overrides = [*overrides, *unset_overrides]
        config = compose_config(overrides)
    legacy_config = find_legacy_run(config, overrides, EarlierRuns())
    if legacy_config is None:
        return config
    warn_uncorrected(list_uncorrected_defaults(legacy_config, overrides))
    return legacy_config


def keep_legacy_directories(jobs: Sequence[Sequence[str]], *, is_sweep: bool) -> list[str]:
    """Keep existing runs in the folders where an older release put them.

    Older releases ignored `hydra.run.dir` and `hydra.sweep.dir` in config files.

    Args:
        jobs: The overrides of each job.
        is_sweep: Whether the jobs belong to a sweep.

    Returns:
        Overrides that unset those keys if such a release started any of the jobs, or else an empty list.
    """
    keys = SWEEP_DIRS if is_sweep else RUN_DIRS
    unset_overrides = [f"{key}={UNSET_DIR}" for key in keys]
    for overrides in jobs:
        request = read_overrides(overrides)
        with suppress(ConfigError):  # the caller reports invalid jobs
            files = merge_defaults(request)[0].files
            is_in_file = any(file.settings.get(key, UNSET_DIR) != UNSET_DIR for file in files for key in keys)
            if not is_in_file or any(override.key in keys for override in request.hydra):
                continue
            config = compose_config([*overrides, *unset_overrides], job_num=0 if is_sweep else None)
            folder = run_folder(config)
            was_started = has_run(config) and _started_without_hydra_dirs(folder)
            if was_started or (is_sweep and _was_submitted_by_old_version(folder)):
                logger.warning(
                    f"keeping {folder}, which was started by a version that ignored {keys[0]}. "
                    f"Set {keys[0]} on the command line to train there from scratch."
                )
                return unset_overrides
    return []


def _was_submitted_by_old_version(folder: Path) -> bool:
    """Check whether a version before 0.3 submitted this run in a sweep. The run may still be queued.

    The sweep manifests of those versions are recognized by their lack of the SLURM resource `gres`.
    """
    for manifest in folder.parent.glob("sweeps/*/manifest.jsonl"):
        with suppress(*_UNUSABLE_FILE_ERRORS):
            first_line = manifest.read_text().partition("\n")[0]
            if "gres" in json.loads(first_line)["resources"]:
                continue
            plan_file = manifest.parent / _PLAN_FILE
            runs = json.loads(plan_file.read_text())["runs"]
            if any(Path(run["run"]).name == folder.name for run in runs):
                return True
    return False


def _started_without_hydra_dirs(folder: Path) -> bool:
    try:
        first_line = (folder / "lineage.jsonl").read_text().partition("\n")[0]
        first_attempt = json.loads(first_line)
        return first_attempt["code_version"].startswith(("0.1.", "0.2."))
    except (OSError, ValueError, KeyError) as error:
        raise_if_disk_failure(error, folder)
        return False


def find_legacy_run(
    config: RunConfig,
    overrides: Sequence[str],
    earlier_runs: EarlierRuns,
    *,
    label: str = "",
    job_num: int | None = None,
) -> RunConfig | None:
    """Find the configuration of a run that an earlier release started with the same overrides, apart from the seeds.

    Args:
        config: The configuration that the current release composes from the overrides.
        overrides: The command's overrides.
        label: The label of a sweep's job, which may be part of its folder's name.
        job_num: `hydra.job.num` for a job of a sweep.
    """
    superseded = list_superseded_defaults(config, overrides)
    is_small_full_batch = config.trainer.is_full_batch and config.training.micro_batch_size < 4
    if is_small_full_batch and get_selected_choices(overrides)["runtime"] == "cpu":
        # runtime=cpu used to raise the micro-batch size to 4, and that size is part of a full-batch run's recipe.
        superseded.append("training.micro_batch_size=4")

    # Try the values of each earlier release. All but the first had only superseded defaults.
    candidates = []
    if PRESET_BUDGET in superseded and len(superseded) > 1:  # it outlasted the others
        candidates.append([PRESET_BUDGET])
    if first_release_overrides := list_legacy_overrides(overrides):
        candidates.append([*first_release_overrides, *superseded])
    if superseded:
        candidates.append(superseded)

    for defaults in candidates:
        try:
            legacy_config = compose_config([*defaults, *overrides], job_num=job_num)
        except ConfigError:  # these overrides were invalid with the earlier defaults
            continue

        if legacy_config == config:
            continue
        if set(defaults) <= CORRECTED_OVERRIDES.keys():  # `warn_uncorrected` reports superseded defaults once
            if keeps_superseded_default(legacy_config, config, earlier_runs, label=label):
                return legacy_config
        elif has_run(legacy_config, label=label):
            changes = "; ".join(list_recipe_differences(legacy_config, config))
            logger.warning(
                f"{run_folder(legacy_config)} was started with an earlier preset and keeps its values ({changes})"
            )
            return legacy_config
    return None


def keeps_superseded_default(
    legacy_config: RunConfig, config: RunConfig, earlier_runs: EarlierRuns, *, label: str = ""
) -> bool:
    """Check whether stored work needs a command's `legacy_config` instead of its current `config`."""
    current_run = _find_run(config, label)
    if current_run is not None and current_run.run.overrides == config.run.overrides:  # this command has started it
        return False
    legacy_run = _find_run(legacy_config, label)
    if legacy_run is not None and _matches(_describe_recipe(legacy_run), _describe_recipe(legacy_config)):
        return True
    if _is_queued(legacy_config, config, earlier_runs, label):
        return True
    if current_run is not None:
        return False
    # If other seeds were trained with the old default, a new seed uses it too, so that the runs remain comparable.
    return _has_other_seed(legacy_config, earlier_runs) and not _has_other_seed(config, earlier_runs)


def _is_queued(legacy_config: RunConfig, config: RunConfig, earlier_runs: EarlierRuns, label: str) -> bool:
    """Check whether a sweep has planned the run of `legacy_config`, but has not started it."""
    folders = list_job_folders(legacy_config, label)
    if any(exists(folder / CONFIG_FILE) for folder in folders):
        return False

    output_dir = Path(legacy_config.run.output_dir)
    recipe = _describe_recipe(legacy_config)
    planned_configs = earlier_runs.read_planned_configs(output_dir)
    for folder in folders:
        for path in planned_configs.get(folder.name, ()):
            with suppress(*_UNUSABLE_FILE_ERRORS):
                stored = _read_recipe(path.absolute(), path.stat().st_mtime_ns, legacy_config.training.total_tokens)
                if _matches(stored, recipe):
                    return True

    # A sweep without a queue records only each run's folder and size, one of which must distinguish the two configs.
    has_own_folder = folders[0] != run_folder(config)
    old_budget = {legacy_config.training.total_tokens} - {config.training.total_tokens}
    for parent in (output_dir, output_dir.parent):
        names = [str(folder.relative_to(parent)) for folder in folders]
        for sweep, name in product(earlier_runs.read_sweep_records(parent), names):
            with suppress(*_UNUSABLE_FILE_ERRORS):
                tokens, _ = sweep["runs"][name]
                is_given = bool(old_budget) and BUDGET_KEY in map(read_override_key, sweep["overrides"])
                if (has_own_folder or tokens in old_budget) and not is_given:
                    return True
    return False


def _read_planned_configs(output_dir: Path) -> dict[str, list[Path]]:
    """Map each run name to the config files that submitted sweeps have planned for it."""
    paths_by_name = defaultdict(list)
    for plan_file in output_dir.glob(f"sweeps/*/{_PLAN_FILE}"):
        with suppress(*_UNUSABLE_FILE_ERRORS):
            for run in json.loads(plan_file.read_text())["runs"]:
                paths_by_name[Path(run["run"]).name].append(plan_file.parents[2] / run["config"])
    return paths_by_name


def _read_sweep_records(folder: Path) -> list[Any]:
    records = []
    for path in folder.glob(_RECORD_PATTERN):
        with suppress(*_UNUSABLE_FILE_ERRORS):
            records.append(json.loads(path.read_text()))
    return records


def _has_other_seed(config: RunConfig, earlier_runs: EarlierRuns) -> bool:
    """Check whether another folder in `run.output_dir` has a run that differs at most in its seeds."""
    folder = run_folder(config)
    recipe = _describe_recipe(config)
    stored_recipes = earlier_runs.read_recipes(folder.parent, config.training.total_tokens)
    return any(_matches(stored, recipe) and other != folder for other, stored in stored_recipes.items())


def _read_recipes(output_dir: Path, total_tokens: int | None) -> dict[Path, _Recipe]:
    """Return run folder → recipe for the runs that may have a budget."""
    recipes = {}
    for path in output_dir.glob(f"*/{CONFIG_FILE}"):
        if recipe := _read_recipe(path.absolute(), path.stat().st_mtime_ns, total_tokens):
            recipes[path.parent] = recipe
    return recipes


def _matches(stored: _Recipe | None, wanted: _Recipe) -> bool:
    """Compare two recipes. A budget that the user gave is not an old default, even if it has the same value."""
    if stored is None or stored.settings != wanted.settings:
        return False
    return wanted.is_budget_given or not stored.is_budget_given


@lru_cache(maxsize=16384)  # a program may compose many runs, one at a time
def _read_recipe(path: Path, mtime_ns: int, total_tokens: int | None) -> _Recipe | None:
    """Read a config's recipe. Parsing takes milliseconds, so skip a file that cannot have the wanted budget."""
    with suppress(OSError):  # `load_config` distinguishes the causes
        if total_tokens is not None and str(total_tokens).encode() not in path.read_bytes():
            return None
    try:
        return _describe_recipe(load_config(path))
    except ConfigError:
        return None


def _describe_recipe(config: RunConfig) -> _Recipe:
    settings = select_settings(config, "recipe") | {"runtime.seed": None, "runtime.data_seed": None}
    return _Recipe(settings, is_budget_given=BUDGET_KEY in config.run.overrides)


def has_run(config: RunConfig, *, label: str = "") -> bool:
    """Check whether a run of this recipe exists. A finished run does not count with `run.on_finished=restart`.

    Args:
        config: The run's configuration.
        label: The label of a sweep's job, which may be part of its folder's name.
    """
    return _find_run(config, label) is not None


def _find_run(config: RunConfig, label: str) -> RunConfig | None:
    """Return the stored config of the run that `has_run` looks for."""
    for path in list_job_folders(config, label):
        try:
            is_finished = read_status(path)["state"] == "finished"
            stored = load_config(path / CONFIG_FILE)
            if recipe_identity(stored) == recipe_identity(config):
                return None if is_finished and config.run.on_finished == "restart" else stored
        except UserError:  # a corrupt folder is reported when the run starts
            continue
    return None


def list_superseded_defaults(config: RunConfig, overrides: Sequence[str]) -> list[str]:
    """List the old defaults (keys of `CORRECTED_OVERRIDES`) that apply to a command, except for keys that it sets."""
    request = read_overrides(overrides)
    if request.saved_config:  # it sets every key
        return []
    applies = {
        _OLD_NORMUON_DECAY: config.optim.name == "normuon",  # also through a custom file that extends optim=normuon
        _OLD_PACKED_TOPOLOGY: get_selected_choices(overrides)["topology"] == "packed4_awc_reciprocal",
        PRESET_BUDGET: find_wrong_budget(config, overrides) is not None,
    }
    overridden = {override.key for override in request.task}
    superseded = []
    for default in CORRECTED_OVERRIDES:
        key = default.partition("=")[0]
        if applies[default] and key not in overridden:
            superseded.append(default)
    return superseded


def list_uncorrected_defaults(config: RunConfig, overrides: Sequence[str]) -> list[str]:
    """List the superseded defaults that a resumed configuration still uses."""
    is_used = {
        _OLD_NORMUON_DECAY: getattr(config.optim, "decay_version", None) == 1,
        _OLD_PACKED_TOPOLOGY: config.topology.name == "one_peer_exponential",
        PRESET_BUDGET: has_wrong_budget(config, overrides),
    }
    return [default for default in list_superseded_defaults(config, overrides) if is_used[default]]


def has_wrong_budget(config: RunConfig, overrides: Sequence[str]) -> bool:
    """Check whether a stored run of a command has the default budget of another model size."""
    wrong_budget = find_wrong_budget(config, overrides)
    if wrong_budget is None or config.training.total_tokens is None:
        return False
    is_scaled = get_selected_choices(overrides)[CONTROL_GROUP] != "none"
    return is_scaled or config.training.total_tokens == wrong_budget


def keep_stored_budget(stored: RunConfig, overrides: Sequence[str], folder: Path) -> list[str]:
    """Return the override, if any, with which a run of a campaign or study keeps a wrong budget, and warn of it."""
    if not has_wrong_budget(stored, overrides):
        return []
    warn_once(
        f"keeping {_WRONG_BUDGET}, because {folder} was started with it. To train with {TOKENS_PER_PARAMETER} tokens "
        "per parameter, choose another --folder."
    )
    return [PRESET_BUDGET]


def recompose_with_defaults(
    config: RunConfig, overrides: Sequence[str], defaults: Collection[str], *, job_num: int | None = None
) -> RunConfig:
    """Recompose a command with each superseded default in `defaults` that applies to it."""
    applied = [default for default in list_superseded_defaults(config, overrides) if default in defaults]
    return compose_config([*applied, *overrides], job_num=job_num) if applied else config


def warn_uncorrected(defaults: Iterable[str]) -> None:
    """Warn that superseded defaults stay in effect."""
    for default in sorted(defaults):
        name = _WRONG_BUDGET if default == PRESET_BUDGET else default
        warn_once(
            f"keeping {name}, because existing runs of this command were started with it. It differs from the "
            f"published method; add {CORRECTED_OVERRIDES[default]} to train new runs with the correction."
        )


def list_legacy_overrides(overrides: Sequence[str]) -> list[str]:
    """List the overrides that restore the first release's values of the selected presets."""
    legacy_overrides: list[str] = []
    for group, choice in get_selected_choices(overrides).items():
        legacy_overrides += LEGACY_PRESETS.get(f"{group}={choice}", ())
    return legacy_overrides
