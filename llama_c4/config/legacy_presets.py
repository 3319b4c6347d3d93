"""Presets that changed between releases: a command resumes its existing run with the values it started with."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Any

from llama_c4.config.compose import compose_config, get_selected_choices, load_config
from llama_c4.config.composition.hydra_compose import merge_defaults
from llama_c4.config.composition.hydra_node import RUN_DIRS, SWEEP_DIRS, UNSET_DIR
from llama_c4.config.errors import ConfigError
from llama_c4.config.identity import recipe_differences, recipe_identity, run_folder, select_settings
from llama_c4.config.overrides.parser import read_overrides
from llama_c4.config.schema import FullBatchConfig, RunConfig
from llama_c4.log import get_logger

logger = get_logger(__name__)

_DEMO = (
    "model.init_std=0.02",
    "lr_schedule.warmup_steps=20",
    "training.total_tokens=2621440",
    "training.epoch_tokens=524288",
    "training.batch_tokens=8192",
)
LEGACY_PRESETS = {
    "experiment=demo": _DEMO,
    "experiment=demo_packed": _DEMO,
    "sweep=full_batch": ("model.init_std=0.02", "optim.lr=0.005"),
    "sweep=full_batch_budget": ("model.init_std=0.02",),
    "lr_schedule=full_batch": ("lr_schedule.min_lr_ratio=0.3", "lr_schedule.counts=targets"),
    "optim=anvil": ("optim.version=2",),
}
"""Choice of a config group → its values in the first release, where they have changed since."""
_NORMUON = "optim.decay_version=1"
_SMALL_BATCH = "topology=packed4_awc"
CORRECTIONS = {_NORMUON: "optim.decay_version=2", _SMALL_BATCH: "topology=packed4_awc_reciprocal"}
"""Override that restores an incorrect default of earlier releases → override for the published behavior."""


def apply_legacy_presets(config: RunConfig, overrides: Sequence[str]) -> RunConfig:
    """Return the configuration of an existing run that an earlier release started with this command, or `config`."""
    if unset := keep_legacy_directories([overrides], is_sweep=False):
        overrides = [*overrides, *unset]
        config = compose_config(overrides)
    legacy = find_legacy_run(config, overrides)
    warn_uncorrected(uncorrected_defaults(legacy, overrides) if legacy else ())
    return legacy or config


def keep_legacy_directories(jobs: Sequence[Sequence[str]], *, is_sweep: bool) -> list[str]:
    """Return overrides that unset a file's `hydra.*.dir`, if a job was started by a version that ignored that key."""
    keys = SWEEP_DIRS if is_sweep else RUN_DIRS
    unset = [f"{key}={UNSET_DIR}" for key in keys]
    for overrides in jobs:
        request = read_overrides(overrides)
        with suppress(ConfigError):  # the caller reports invalid jobs
            files = merge_defaults(request)[0].files
            is_in_file = any(file.settings.get(key, UNSET_DIR) != UNSET_DIR for file in files for key in keys)
            if not is_in_file or any(override.key in keys for override in request.hydra):
                continue
            config = compose_config([*overrides, *unset], job_num=0 if is_sweep else None)
            folder = run_folder(config)
            if (has_run(config) and _started_without_hydra_dirs(folder)) or (
                is_sweep and _was_submitted_earlier(folder)
            ):
                logger.warning(
                    f"keeping {folder}, which was started by a version that ignored {keys[0]}. "
                    f"Set {keys[0]} on the command line to train there from scratch."
                )
                return unset
    return []


def _was_submitted_earlier(folder: Path) -> bool:
    """Check whether a version before 0.3, whose manifests have no `gres`, submitted a run that may not have started."""
    for manifest in folder.parent.glob("sweeps/*/manifest.jsonl"):
        with suppress(OSError, ValueError, KeyError):
            if "gres" not in json.loads(manifest.read_text().partition("\n")[0])["resources"]:
                runs = json.loads((manifest.parent / "stages/sweep/plan.json").read_text())["runs"]
                if any(Path(run["run"]).name == folder.name for run in runs):
                    return True
    return False


def _started_without_hydra_dirs(folder: Path) -> bool:
    try:
        first_attempt = json.loads((folder / "lineage.jsonl").read_text().partition("\n")[0])
        return first_attempt["code_version"].startswith(("0.1.", "0.2."))
    except (OSError, ValueError, KeyError):
        return False


def find_legacy_run(
    config: RunConfig, overrides: Sequence[str], *, suffix: str = "", job_num: int | None = None
) -> RunConfig | None:
    """Find the configuration of a run that an earlier release started with the same overrides, apart from the seeds.

    Args:
        config: The configuration that this release composes from the overrides.
        overrides: The command's overrides.
        suffix: Text that a sweep may have appended to the generated run name.
        job_num: `hydra.job.num` for a job of a sweep.
    """
    recent = superseded_defaults(config, overrides)
    is_small_full_batch = isinstance(config.trainer, FullBatchConfig) and config.training.micro_batch_size < 4
    if is_small_full_batch and get_selected_choices(overrides)["runtime"] == "cpu":
        recent.append("training.micro_batch_size=4")  # runtime=cpu used to raise it, and it is part of this recipe
    for defaults in filter(None, dict.fromkeys([(*list_legacy_overrides(overrides), *recent), tuple(recent)])):
        try:
            legacy = compose_config([*defaults, *overrides], job_num=job_num)
        except ConfigError:  # these overrides were invalid with the earlier defaults
            continue
        if legacy != config and has_run(legacy, suffix=suffix):
            if set(defaults) - CORRECTIONS.keys():  # `warn_uncorrected` reports the corrections, once per sweep
                changes = "; ".join(recipe_differences(legacy, config))
                logger.warning(f"{run_folder(legacy)} keeps the earlier preset that it started with ({changes})")
            return legacy
        # A new seed must not split an existing recipe in two, for example in a `trial` loop.
        is_correction = set(defaults) <= CORRECTIONS.keys()
        if (
            is_correction
            and _has_other_seed(legacy)
            and not (_has_other_seed(config) or has_run(config, suffix=suffix))
        ):
            return legacy
    return None


def _has_other_seed(config: RunConfig) -> bool:
    """Check whether another folder in `run.output_dir` has a run that differs at most in its seeds."""
    folder, recipe = run_folder(config), _drop_seeds(config)
    paths = (path for path in folder.parent.glob("*/config.yaml") if path.parent != folder)
    return any(_read_recipe(path.absolute(), path.stat().st_mtime_ns) == recipe for path in paths)


@lru_cache(maxsize=16384)  # every job of a sweep looks at the same folders
def _read_recipe(path: Path, mtime_ns: int) -> dict[str, Any] | None:
    try:
        return _drop_seeds(load_config(path))
    except ConfigError:
        return None


def _drop_seeds(config: RunConfig) -> dict[str, Any]:
    return select_settings(config, "recipe") | {"runtime.seed": None, "runtime.data_seed": None}


def has_run(config: RunConfig, *, suffix: str = "") -> bool:
    """Check whether a run of this recipe exists, other than a finished one that is to be restarted."""
    folder = run_folder(config)
    for path in {folder, folder if config.run.name else Path(f"{folder}{suffix}")}:
        try:
            is_finished = json.loads((path / "status.json").read_text())["state"] == "finished"
            if recipe_identity(load_config(path)) == recipe_identity(config):
                return not (is_finished and config.run.on_finished == "restart")
        except (ConfigError, OSError, ValueError, KeyError):  # a corrupt folder is reported when it is claimed
            continue
    return False


def superseded_defaults(config: RunConfig, overrides: Sequence[str]) -> list[str]:
    """List the keys of `CORRECTIONS` that apply to a command; overrides that the user gave take precedence."""
    applies = {
        _NORMUON: config.optim.name == "normuon",  # also through a custom file that extends optim=normuon
        _SMALL_BATCH: get_selected_choices(overrides)["topology"] == "packed4_awc_reciprocal",
    }
    given = {override.key for override in read_overrides(overrides).task}
    return [default for default in CORRECTIONS if applies[default] and default.partition("=")[0] not in given]


def uncorrected_defaults(config: RunConfig, overrides: Sequence[str]) -> list[str]:
    """List the superseded defaults that a resumed configuration still uses."""
    is_used = {
        _NORMUON: getattr(config.optim, "decay_version", None) == 1,
        _SMALL_BATCH: config.topology.name == "one_peer_exponential",
    }
    return [default for default in superseded_defaults(config, overrides) if is_used[default]]


def with_defaults(
    config: RunConfig, overrides: Sequence[str], defaults: Collection[str], *, job_num: int | None = None
) -> RunConfig:
    """Recompose a command with each superseded default in `defaults` that applies to it."""
    applied = [default for default in superseded_defaults(config, overrides) if default in defaults]
    return compose_config([*applied, *overrides], job_num=job_num) if applied else config


def warn_uncorrected(defaults: Iterable[str]) -> None:
    """Warn that superseded defaults stay in effect."""
    for default in sorted(defaults):
        logger.warning(
            f"keeping {default}, with which existing runs of this command started. It differs from the "
            f"published method; add {CORRECTIONS[default]} to train new runs with the correction."
        )


def list_legacy_overrides(overrides: Sequence[str]) -> list[str]:
    """List the overrides that restore the first release's values of the selected presets."""
    choices = [f"{group}={choice}" for group, choice in get_selected_choices(overrides).items()]
    return [override for choice in choices for override in LEGACY_PRESETS.get(choice, ())]
