"""Resolve a published run, or a checkpoint in it, to the run folder or checkpoint file that commands expect.

A published run is a folder in the dataset layout of `results.published.layout`, written by `llama-c4 export --as
dataset` or by another program. Commands read it through a run folder of symbolic links, which
`results.published.linked_folder` creates.
"""

import shutil
from collections.abc import Collection
from pathlib import Path
from typing import Literal

from llama_c4.config.errors import CheckpointError
from llama_c4.config.identity import run_folder
from llama_c4.config.stored import load_config
from llama_c4.log import get_logger
from llama_c4.results.published.linked_folder import (
    as_run_folder,
    get_linked_folder,
    is_foreign,
    is_published,
    is_tiny_llm_run,
    link_run,
)
from llama_c4.results.published.readers import tiny_llm
from llama_c4.results.published.readers.foreign_run import RECORDS_FILE
from llama_c4.results.runs.run_summary import find_run_folders
from llama_c4.run.state import inspect_run, raise_if_refused
from llama_c4.runtime.atomic_io import atomic_folder, explain_write_errors
from llama_c4.storage.checkpoint.paths import (
    CHECKPOINTS_FOLDER,
    CONFIG_FILE,
    FINAL_FILE,
    SCALARS_FILE,
    STEP_NAME,
    UPDATES_FOLDER,
    WEIGHTS_FILE,
    get_final_path,
    list_checkpoints,
    list_steps,
)
lazy from llama_c4.run.published.import_weights import convert_tiny_llm_checkpoint, convert_to_checkpoints

logger = get_logger(__name__)

Updates = Collection[int] | Literal["all"] | None
"""The checkpoints that a command will read, by their update counts; None is the latest."""


def resolve_published_run(path: Path, *, at: Updates = None, rebuild: int | None = None) -> Path:
    """Resolve a published run to its run folder of links, or a checkpoint in it to a checkpoint file.

    Other paths are returned unchanged. Weights that were published without a llama_c4 checkpoint must be converted.
    That copies them, so only the requested checkpoints are converted.

    Args:
        path: A published run, a folder that holds exactly one, or a checkpoint in a published run.
        at: The checkpoints to make available, if `path` is a run.
        rebuild: An update whose weights the caller will rebuild from a checkpoint and the stored parameter updates. If
            given, the nearest suitable checkpoint is made available instead of `at`.
    Raises:
        CheckpointError: The folder holds several runs, or a requested checkpoint is missing or corrupt.
        TrainingError: The run folder cannot be written.
    """
    run, step = _locate(path)
    file = (run or path) / FINAL_FILE if path.is_dir() else path
    if _is_tiny_llm_checkpoint(file):
        converted = _import_tiny_llm(file)
        return converted.parent if path.is_dir() else converted
    if run is None:
        return path

    linked_folder = as_run_folder(run)
    weight_files = {}
    available = []
    for folder, update in list_steps(run / CHECKPOINTS_FOLDER):
        source = folder / WEIGHTS_FILE
        file = linked_folder / get_final_path(update)
        if source.is_file():
            weight_files[update] = source
            # Delete a conversion whose source has changed. One without a source stays, because it cannot be recreated.
            if file.is_file() and not file.is_symlink() and file.stat().st_mtime_ns != source.stat().st_mtime_ns:
                file.unlink(missing_ok=True)
        if update in weight_files or file.exists():
            available.append(update)
    requested = at if step is None else [step]
    selected = _select_checkpoints(run, available, requested, rebuild) if available else []

    unconverted = {}
    for update in selected:
        if not (linked_folder / get_final_path(update)).exists():
            unconverted[update] = weight_files[update]
    if unconverted:
        convert_to_checkpoints(unconverted, linked_folder, published=run)
    return linked_folder if step is None else linked_folder / get_final_path(step)


def _is_tiny_llm_checkpoint(path: Path) -> bool:
    """Check whether a path is a checkpoint of tiny-llm. In its run folder, a corrupt file counts too."""
    if not path.is_file():
        return False
    return tiny_llm.is_checkpoint(path) or (path.suffix == ".pt" and is_tiny_llm_run(path.parent))


def _import_tiny_llm(source: Path) -> Path:
    """Convert a checkpoint of tiny-llm to a file of the same name in a linked folder, unless that is up to date."""
    is_in_run = is_tiny_llm_run(source.parent)
    folder = as_run_folder(source.parent) if is_in_run else get_linked_folder(source.resolve())
    converted = folder / source.name
    if not converted.is_file() or converted.stat().st_mtime_ns != source.stat().st_mtime_ns:
        convert_tiny_llm_checkpoint(source, converted)
    return converted


def _locate(path: Path) -> tuple[Path | None, int | None]:
    """Find the published run that a path refers to and, if the path is a checkpoint, that checkpoint's step."""
    if is_published(path):
        return path, None
    absolute = path.absolute()
    for folder in (absolute, *absolute.parents[:3]):
        if folder.name == CHECKPOINTS_FOLDER and is_published(folder.parent):
            for part in absolute.relative_to(folder).parts:
                if match := STEP_NAME.fullmatch(part):
                    return folder.parent, int(match[1])
            return folder.parent, None
    return _find_single_run(path), None


def _select_checkpoints(run: Path, available: list[int], at: Updates, rebuild: int | None) -> list[int]:
    """Select the update counts of the checkpoints that a command needs; see `resolve_published_run`."""
    stored_updates = {step for _, step in list_steps(run / UPDATES_FOLDER)}
    if rebuild is not None:
        # Take the nearest checkpoint, preferring those from which the stored updates lead to `rebuild` without a gap.
        reachable = []
        for step in available:
            updates_between = range(min(step, rebuild), max(step, rebuild))
            if all(update in stored_updates for update in updates_between):
                reachable.append(step)
        candidates = reachable or available
        return [min(candidates, key=lambda step: abs(step - rebuild))]

    if at is None:
        return [max(available)]
    if isinstance(at, str):  # "all"
        return available
    if missing := [step for step in at if step not in available]:
        listed = ", ".join(map(str, available))
        raise CheckpointError(f"{run} has no checkpoint after update {missing[0]}; choose from {listed}")
    # Measuring the loss along the next parameter update needs that update. If it is not stored, also select the next
    # checkpoint, so that the update can be computed as the difference between the two.
    next_steps = [step + 1 for step in at if step + 1 in available and step not in stored_updates]
    return [*at, *next_steps]


def resolve_weights_path(path: Path, *, at: Updates = None, rebuild: int | None = None) -> Path:
    """Resolve a path like `resolve_published_run`, for a command that reads weights.

    Raises:
        CheckpointError: The published run has no weights.
    """
    resolved = resolve_published_run(path, at=at, rebuild=rebuild)
    if resolved != path and resolved.is_dir() and not list_checkpoints(resolved):
        if other_files := sorted(filter(_is_tiny_llm_checkpoint, path.glob("*.pt"))):
            raise CheckpointError(f"{path} has no {FINAL_FILE}. Name another checkpoint, such as {other_files[-1]}.")
        raise CheckpointError(f"{path} contains metrics but no weights. To view them, run `llama-c4 report` on it.")
    return resolved


def resolve_resume_folder(path: Path) -> Path:
    """Return the run folder in which a published run resumes, creating it if necessary.

    The folder has copies of the checkpoints and records, which training modifies, and links to the measurements.

    Args:
        path: A published run or a folder that holds exactly one. Other paths are returned unchanged.
    Raises:
        CheckpointError: The run was trained by another program or has no checkpoint, or its run folder holds another
            run or cannot be created.
    """
    published = path if is_published(path) else _find_single_run(path)
    is_foreign_run = published is not None and is_foreign(published)
    if is_foreign_run or _is_tiny_llm_checkpoint(path) or _is_tiny_llm_checkpoint(path / FINAL_FILE):
        raise CheckpointError(
            f"--resume={path}: cannot resume another program's run, because its optimizer state is not supported. To "
            f"start a new run from its weights, use training.init_from={path}"
        )
    if published is None:
        return path

    config = load_config(published, ["run.on_finished=skip"])
    folder = run_folder(config)
    if folder.exists():
        raise_if_refused(inspect_run(config, folder))  # it may hold another run
        return folder

    with explain_write_errors(folder), atomic_folder(folder) as temp_folder:
        link_run(published.resolve(), temp_folder)
        for link in (*list_checkpoints(temp_folder), temp_folder / RECORDS_FILE, temp_folder / SCALARS_FILE):
            if link.is_symlink():
                file = link.readlink()
                link.unlink()
                shutil.copyfile(file, link)
        if not list_checkpoints(temp_folder):
            raise CheckpointError(f"--resume={path}: the run was published without a checkpoint to resume from")
    logger.info(f"resuming {published} in {folder}")
    return folder


def _find_single_run(folder: Path) -> Path | None:
    """Return the only published run in a folder, or None if the folder holds no runs or holds unpublished runs."""
    if not folder.is_dir() or (folder / CONFIG_FILE).is_file() or list_checkpoints(folder):
        return None
    runs = list(find_run_folders(folder))
    if not runs or not all(map(is_published, runs)):
        return None
    if len(runs) > 1:
        raise CheckpointError(f"{folder} contains {len(runs)} runs; choose one, such as {runs[0]}")
    return runs[0]
