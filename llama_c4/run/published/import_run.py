"""What commands take for a published run, or for a checkpoint in it, where they need a run folder or a state."""

from __future__ import annotations

import shutil
from collections.abc import Collection
from pathlib import Path
from typing import Literal

from llama_c4.checkpoint.paths import (
    CONFIG_FILE,
    EXPORT_FOLDER,
    SCALARS_FILE,
    STEP_NAME,
    UPDATES_FOLDER,
    WEIGHTS_FILE,
    final_path,
    state_files,
    steps_in,
)
from llama_c4.config.compose import load_config
from llama_c4.config.errors import CheckpointError, TrainingError
from llama_c4.config.identity import run_folder
from llama_c4.published.linked_folder import as_run_folder, is_foreign, is_published, link_run
from llama_c4.published.readers.files import RECORDS_FILE
from llama_c4.results.run_summary import run_folders
from llama_c4.run.data_checks import is_finished
from llama_c4.runtime.atomic_io import new_folder, write_failure

Updates = Collection[int] | Literal["all"] | None
"""The checkpoints that a command will read, by their update counts; None is the latest."""


def opened(path: Path, *, at: Updates = None, rebuild: int | None = None) -> Path:
    """Resolve a published run to its run folder of links, or a checkpoint in it to a checkpoint file.

    Other paths are returned unchanged. Weights that were published without a checkpoint of ours are converted, which
    copies them, so only the requested ones are.

    Args:
        path: A published run, a folder that holds exactly one, or a checkpoint in it.
        at: The checkpoints needed, if `path` is a run.
        rebuild: Instead of `at`, an update whose weights will be rebuilt from a checkpoint and stored updates.
    Raises:
        CheckpointError: The folder holds several runs, or a requested checkpoint is missing or corrupt.
        TrainingError: The run folder cannot be written.
    """
    run, step = _locate(path)
    if run is None:
        return path
    view = as_run_folder(run)
    weights = {n: file for folder, n in steps_in(run / EXPORT_FOLDER) if (file := folder / WEIGHTS_FILE).is_file()}
    _remove_stale_conversions(view, weights)
    available = [n for _, n in steps_in(run / EXPORT_FOLDER) if n in weights or (view / final_path(n)).exists()]
    needed = _select_checkpoints(run, available, at if step is None else [step], rebuild) if available else []
    if unconverted := {n: weights[n] for n in needed if not (view / final_path(n)).exists()}:
        from llama_c4.run.published.import_weights import write_states

        write_states(unconverted, view, published=run)
    return view if step is None else view / final_path(step)


def _locate(path: Path) -> tuple[Path | None, int | None]:
    """Find the published run that a path names, and the checkpoint's step if it names one."""
    if is_published(path):
        return path, None
    absolute = path.absolute()
    for folder in (absolute, *absolute.parents[:3]):
        if folder.name == EXPORT_FOLDER and is_published(folder.parent):
            names = map(STEP_NAME.fullmatch, absolute.relative_to(folder).parts)
            return folder.parent, next((int(name[1]) for name in names if name), None)
    return _only_run(path), None


def _remove_stale_conversions(view: Path, weights: dict[int, Path]) -> None:
    """Delete converted checkpoints whose source has changed; a conversion keeps its source's mtime.

    Checkpoints without a source are kept, because they cannot be recreated.
    """
    for step, source in weights.items():
        file = view / final_path(step)
        if file.is_file() and not file.is_symlink() and file.stat().st_mtime_ns != source.stat().st_mtime_ns:
            file.unlink(missing_ok=True)


def _select_checkpoints(run: Path, available: list[int], at: Updates, rebuild: int | None) -> list[int]:
    stored = {step for _, step in steps_in(run / UPDATES_FOLDER)}
    if rebuild is not None:
        reachable = [n for n in available if all(t in stored for t in range(min(n, rebuild), max(n, rebuild)))]
        return [min(reachable or available, key=lambda step: abs(step - rebuild))]
    if at is None:
        return [max(available)]
    if isinstance(at, str):
        return available
    if missing := [step for step in at if step not in available]:
        listed = ", ".join(map(str, available))
        raise CheckpointError(f"{run}: no checkpoint after update {missing[0]}; choose from {listed}")
    # A line probe needs the next update. If that is not stored, it is the difference from the next checkpoint.
    return [*at, *(step + 1 for step in at if step + 1 in available and step not in stored)]


def opened_weights(path: Path, *, at: Updates = None, rebuild: int | None = None) -> Path:
    """Resolve a path like `opened`, for a command that reads weights.

    Raises:
        CheckpointError: The published run has no weights.
    """
    place = opened(path, at=at, rebuild=rebuild)
    if place != path and place.is_dir() and not state_files(place):
        raise CheckpointError(f"{path}: a published run without weights; `llama-c4 report` shows its records")
    return place


def continued(path: Path) -> Path:
    """The run folder in which a published run goes on, made where there is none; any other path as it is.

    It has copies of the states and records, which grow, and links to the measurements.

    Args:
        path: As of `opened`.
    Raises:
        CheckpointError: Another program's state, or none; the folder of its name holds another run, or cannot be made.
    """
    published = path if is_published(path) else _only_run(path)
    if published is None:
        return path
    if is_foreign(published):
        raise CheckpointError(
            f"--resume={path}: the run of another program, of which only weights and records are read"
        )
    config = load_config(published, ["run.on_finished=skip"])
    place = run_folder(config)
    if place.exists():
        is_finished(config, place)
        return place
    try:
        with new_folder(place) as side:
            link_run(published.resolve(), side)
            for link in (*state_files(side), side / RECORDS_FILE, side / SCALARS_FILE):
                if link.is_symlink():
                    file = link.readlink()
                    link.unlink()
                    shutil.copyfile(file, link)
            if not state_files(side):
                raise CheckpointError(f"--resume={path}: was published without a state to go on from")
    except OSError as error:
        raise TrainingError(write_failure(place, error, needed_bytes=0)) from error
    print(f"{published} goes on in {place}", flush=True)
    return place


def _only_run(folder: Path) -> Path | None:
    """The published run in a folder that holds no other runs."""
    if not folder.is_dir() or (folder / CONFIG_FILE).is_file() or state_files(folder):
        return None
    found = list(run_folders(folder))
    if not found or not all(map(is_published, found)):
        return None
    if len(found) > 1:
        raise CheckpointError(f"{folder}: holds {len(found)} runs; name one, such as {found[0]}")
    return found[0]
