"""Apply `run.code_change` to a run whose user code differs from the code that it recorded. Does not import torch.

The code does not affect a run's folder name, so the same command finds its run after an edit. These checks keep it from
returning the old result, or from resuming the old checkpoint, as if nothing had changed.
"""

from __future__ import annotations

import socket
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from llama_c4.checkpoint.header import BUDGET_KEYS
from llama_c4.checkpoint.paths import CONFIG_FILE, list_checkpoints
from llama_c4.checkpoint.run_folder import ACCEPTED_KEY, LINEAGE_FILE, OLD_LABEL, RESULT_FILE, read_status
from llama_c4.config.compose import load_config
from llama_c4.config.errors import CheckpointError, ConfigError, UserError
from llama_c4.config.formatting import current_timestamp
from llama_c4.config.identity import list_recipe_differences, run_folder
from llama_c4.config.schema import RunConfig
from llama_c4.log import get_logger
from llama_c4.runtime.atomic_io import append_json_line, move_aside
from llama_c4.runtime.folder_lock import FolderLock
from llama_c4.runtime.user_code.record import (
    CODE_FOLDER,
    add_versions,
    find_changes,
    find_library_changes,
    read_copy,
    read_versions,
)
from llama_c4.runtime.user_code.snapshot import Snapshot, list_section_targets, take_snapshots

logger = get_logger(__name__)

ACCEPT_HINT = "add run.code_change=accept if the edit does not affect the results"
RESTART_HINT = "add run.code_change=restart to train again (the old folder is kept), or choose another run.output_dir"
_MAX_LISTED_RUNS = 3


def take_run_snapshots(config: RunConfig) -> dict[str, Snapshot]:
    """Collect a run's code. If its data class is not on this machine, take that from the token cache's record."""
    snapshots, cache_dir = take_snapshots(config), Path(config.data.cache_dir)
    if missing := {key for key, _ in list_section_targets("data", config.data)} - snapshots.keys():
        cached = read_versions(cache_dir)
        snapshots |= {key: read_copy(cache_dir, cached[key][-1]) for key in sorted(missing & cached.keys())}
    return snapshots


def needs_restart(config: RunConfig, folder: Path) -> bool:
    """Check whether a run must be trained again because its code has changed, without writing anything.

    Raises:
        CheckpointError: The code has changed, and `run.code_change` is `refuse`.
    """
    action, changes = _choose_action(config, folder, take_run_snapshots(config))
    if action == "refuse":
        raise CheckpointError(_describe_changes([folder], changes, RESTART_HINT))
    return action == "restart"


def resolve_code_changes(runs: Iterable[tuple[RunConfig, Path]], *, restart_hint: str | None = None) -> None:
    """Record accepted edits, and move aside the runs that restart. If any run is refused, nothing is written.

    Args:
        runs: Each run's config and folder.
        restart_hint: If the runs cannot be restarted, the alternative to suggest.
    Raises:
        CheckpointError: The code of a run has changed, and `run.code_change` does not allow that.
    """
    actions = []
    for config, folder in runs:
        snapshots = take_run_snapshots(config)
        actions.append((folder, snapshots, *_choose_action(config, folder, snapshots, restart_hint is None)))
    if refused := {folder: changes for folder, _, action, changes in actions if action == "refuse"}:
        changes = list(dict.fromkeys(change for changes in refused.values() for change in changes))
        raise CheckpointError(_describe_changes(list(refused), changes, restart_hint or RESTART_HINT))
    for folder, snapshots, action, changes in actions:
        if action == "accept":
            accept_changes(folder, snapshots, changes)
        elif action == "restart":
            with FolderLock(folder):
                logger.info(f"{folder}: the code has changed; moved the run to {move_aside(folder, label=OLD_LABEL)}")


def resolve_sweep_code_changes(configs: Iterable[RunConfig], *, restart_hint: str | None = None) -> None:
    """Call `resolve_code_changes` for runs in their configured folders."""
    resolve_code_changes(((config, run_folder(config)) for config in configs), restart_hint=restart_hint)


def _choose_action(
    config: RunConfig, folder: Path, snapshots: Mapping[str, Snapshot], can_restart: bool = True
) -> tuple[str | None, list[str]]:
    """Return `refuse`, `accept`, `restart`, or None if there is nothing to do, and the changes."""
    if not snapshots or not (folder / CONFIG_FILE).is_file():
        return None, []
    versions, policy = read_versions(folder), config.run.code_change
    changes = find_changes(versions, snapshots)
    if policy == "accept":  # a run from before code was recorded adopts the current code
        unrecorded = {key: s for key, s in snapshots.items() if key not in versions and s.affects_training and s.digest}
        changes += [f"{key}._target_={snapshot.target}: not recorded" for key, snapshot in unrecorded.items()]
    if not changes:
        return None, []
    try:
        state, differences = read_status(folder)["state"], list_recipe_differences(load_config(folder), config)
    except UserError:  # reported when the folder is claimed, like a different recipe
        return None, []
    if any(not config.training.extend or entry.split(":")[0] not in BUDGET_KEYS for entry in differences):
        return None, []
    if state == "finished" and config.run.on_finished == "restart":
        return None, []
    if not _has_output(folder):
        if state != "diverged":
            return None, []
        # Sweeps keep a divergence as the run's result, but the edit may have fixed it, and no checkpoint is lost.
        policy = "restart" if policy == "refuse" else policy
    return "refuse" if policy == "restart" and not can_restart else policy, changes


def _has_output(folder: Path) -> bool:
    return (folder / RESULT_FILE).exists() or bool(list_checkpoints(folder))


def _describe_changes(folders: Sequence[Path], changes: Sequence[str], restart_hint: str) -> str:
    names = ", ".join(map(str, folders[:_MAX_LISTED_RUNS]))
    names += f" and {len(folders) - _MAX_LISTED_RUNS} more" if len(folders) > _MAX_LISTED_RUNS else ""
    listed = "".join(f"\n  {change}" for change in changes)
    return (
        f"{names}: the code has changed since training started:{listed}\n"
        f"Restore it (see {folders[0] / CODE_FOLDER}), {ACCEPT_HINT}, {restart_hint}."
    )


def accept_changes(folder: Path, snapshots: Mapping[str, Snapshot], changes: Sequence[str]) -> None:
    """Record that new code gives the same results as a run's code. Raises TrainingError if writing fails."""
    add_versions(folder, snapshots)
    if (folder / LINEAGE_FILE).exists():
        line = {"time": current_timestamp(), "host": socket.gethostname(), ACCEPTED_KEY: list(changes)}
        append_json_line(folder / LINEAGE_FILE, line | {"user_code": get_digests(snapshots)})
    logger.info(f"{folder}: accepted the code change ({'; '.join(changes)})")


def record_run_code(config: RunConfig, folder: Path) -> dict[str, str]:
    """Record the code of a run that is about to train in its claimed folder, and return `get_digests` of it.

    Raises:
        CheckpointError: The code has changed since `resolve_code_changes` was called.
    """
    snapshots = take_run_snapshots(config)
    is_resumed = _has_output(folder)
    if is_resumed:
        versions = read_versions(folder)
        if changes := find_changes(versions, snapshots):
            raise CheckpointError(_describe_changes([folder], changes, RESTART_HINT))
        if upgrades := find_library_changes(versions, snapshots):
            logger.warning(f"{folder}: resuming with other library versions: {', '.join(upgrades)}")
        # A run that recorded no code may have started with other code. Only run.code_change=accept vouches for it.
        snapshots = {key: s for key, s in snapshots.items() if key in versions or not s.affects_training}
    add_versions(folder, snapshots, replace=not is_resumed)
    if importers := {name for s in snapshots.values() if s.affects_training for name in s.unbounded_importers}:
        logger.warning(
            f"{', '.join(sorted(importers))}: an import by a computed name could load any module, but edits are "
            f"detected only in the files in {folder / CODE_FOLDER}. Start the name with a package, as in "
            'import_module(f"models.{name}"), to track all modules of that package.'
        )
    return get_digests(snapshots)


def get_digests(snapshots: Mapping[str, Snapshot]) -> dict[str, str]:
    """Map each target's key to the digest of its code, omitting targets without a digest, such as torch's classes."""
    return {key: snapshot.digest for key, snapshot in snapshots.items() if snapshot.digest}


def check_same_code(config: RunConfig, expected: Mapping[str, str], *, reason: str) -> None:
    """Raise ConfigError if a run's code differs from the code that another process has seen.

    Args:
        expected: Import path → digest, from `list_training_digests`.
        reason: The end of the message: since when the code has changed, and the fix.
    """
    current = list_training_digests([config])
    if changed := [target for target, digest in current.items() if expected.get(target, digest) != digest]:
        raise ConfigError(f"the code of {', '.join(changed)} has changed since {reason}")


def list_training_digests(configs: Iterable[RunConfig]) -> dict[str, str]:
    """Map the import path of each target that affects the training of these runs to the digest of its code."""
    snapshots = (snapshot for config in configs for snapshot in take_snapshots(config).values())
    return {snapshot.target: snapshot.digest for snapshot in snapshots if snapshot.affects_training}
