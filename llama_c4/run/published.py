"""What commands take for a published run, or for a checkpoint in it, where they need a run folder or a state."""

from __future__ import annotations

import shutil
from pathlib import Path

from llama_c4.checkpoint.places import (
    CONFIG_FILE,
    EXPORT_FOLDER,
    SCALARS_FILE,
    STEP_NAME,
    WEIGHTS_FILE,
    final_path,
    state_files,
    steps_in,
)
from llama_c4.config.compose import load_config
from llama_c4.config.errors import CheckpointError, TrainingError
from llama_c4.config.identity import run_folder
from llama_c4.report.foreign.files import RECORDS_FILE
from llama_c4.report.ledger import run_folders
from llama_c4.report.published import as_run_folder, is_foreign, is_published, link_run
from llama_c4.run.tokens import is_finished
from llama_c4.runtime.durable import new_folder, write_failure


def opened(path: Path) -> Path:
    """The run folder of links to a published run, or the state in it that belongs to a checkpoint; any other path as it
    is.

    Args:
        path: That of a published run, of a folder that holds one, or of a checkpoint or a file in it.
    Raises:
        CheckpointError: The folder holds several.
        TrainingError: The run folder cannot be written.
    """
    run = next((place for place in (path, *list(path.absolute().parents)[:4]) if is_published(place)), None)
    if run is None:
        run = _only_run(path)
    if run is None:
        return path
    view = as_run_folder(run)
    weights = {step: folder / WEIGHTS_FILE for folder, step in steps_in(run / EXPORT_FOLDER)}
    alone = {s: file for s, file in weights.items() if file.is_file() and not _holds(view / final_path(s), file)}
    if alone:
        from llama_c4.run.published_weights import write_states

        write_states(alone, view, of=None if is_foreign(run) else run)
    step = next((found for part in path.absolute().parts[::-1] if (found := STEP_NAME.fullmatch(part))), None)
    if step is None or run == path:
        return view
    return view / final_path(int(step[1]))


def _holds(state: Path, weights: Path) -> bool:
    """Whether a state was published itself, or made of these weights, whose time it has then."""
    return state.is_symlink() or (state.exists() and state.stat().st_mtime_ns == weights.stat().st_mtime_ns)


def opened_weights(path: Path) -> Path:
    """As `opened`, for those who read weights.

    Raises:
        CheckpointError: The run has none.
    """
    place = opened(path)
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
