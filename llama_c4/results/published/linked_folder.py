"""Open a published run as a run folder of symbolic links, so that all commands can read it.

A published run is a dataset export (see `results/published/layout.py`) or the run folder of another program, which
`published/readers/` translates. Commands store their results in the linked folder; the published folder is never
modified. Does not import torch.
"""

import hashlib
import os
import shutil
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from llama_c4.config.yaml_io import write_tree
from llama_c4.results.published.readers.foreign_run import (
    ENVIRONMENT_FILE,
    RECORDS_FILE,
    RESULT_FILE,
    SETTINGS_FILE,
    ForeignRun,
    RunFiles,
)
from llama_c4.results.published.readers.tiny_llm import RESOLVED_FILE
from llama_c4.runtime.atomic_io import explain_write_errors, format_strict_json
from llama_c4.runtime.user_code.record import CODE_FOLDER
from llama_c4.storage.checkpoint.json_records import CONVENTIONS_FILE, ORIGIN_FILE
from llama_c4.storage.checkpoint.paths import (
    ANALYSIS_FOLDER,
    CHECKPOINTS_FOLDER,
    CONFIG_FILE,
    FINAL_FILE,
    PROBE_SET_PATTERN,
    PUBLISHED_ANALYSES,
    SCALARS_FILE,
    STATE_FILE,
    STATUS_FILE,
    STEP_FOLDERS,
    TOKENIZER_FILE,
    TOKENIZER_INFO_FILE,
    UNITS_FILE,
    UPDATES_FOLDER,
    WEIGHTS_FILE,
    get_final_path,
    list_steps,
)
from llama_c4.storage.metrics.figures import FIGURES_FOLDER
from llama_c4.storage.metrics.records import read_json, to_line
lazy from llama_c4.results.published.readers import generic, nanogpt_fullbatch, tiny_llm

LINKED_FOLDERS_DIR = Path("outputs", "caches", "published")
_MAX_ERRORS = 5


def is_published(folder: Path) -> bool:
    """Check whether a folder holds a dataset export of a run or another program's run, even if incomplete."""
    has_status = (folder / STATUS_FILE).is_file()
    if (folder / CONFIG_FILE).exists() and (has_status or not (folder / SETTINGS_FILE).exists()):
        return False  # a llama_c4 run folder: an export has config.json, and no status file
    if has_status and {"state", "run_id"} <= read_json(folder / STATUS_FILE, []).keys():
        return False  # a llama_c4 run folder whose config.yaml is missing
    if (folder / RESOLVED_FILE).is_file() and (has_status or (folder / RESULT_FILE).is_file()):
        return True  # a run of tiny-llm
    return (folder / RECORDS_FILE).is_file() or any((folder / CHECKPOINTS_FOLDER).glob(f"step_*/{WEIGHTS_FILE}"))


def is_foreign(folder: Path) -> bool:
    """Check whether a published run was written by a program other than llama_c4."""
    return not (folder / CONFIG_FILE).is_file()


def is_tiny_llm_run(folder: Path) -> bool:
    """Check whether a folder holds a run of tiny-llm."""
    has_config = (folder / RESOLVED_FILE).is_file()
    return has_config and is_published(folder) and is_foreign(folder) and tiny_llm.matches(RunFiles(folder))


def get_linked_folder(published: Path) -> Path:
    """Return the folder for everything derived from a published run or weights file, given its absolute path.

    Another run at the same path, or other weights of tiny-llm, get another folder, so that no stored result is stale.
    """
    key = os.fsencode(published)
    with suppress(FileNotFoundError, NotADirectoryError), (published / RECORDS_FILE).open("rb") as records:
        key += records.readline()
    with suppress(FileNotFoundError):
        weights = (published / FINAL_FILE if published.is_dir() else published).stat()
        key += f"{weights.st_size} {weights.st_mtime_ns}".encode()
    digest = hashlib.sha256(key).hexdigest()[:12]
    return LINKED_FOLDERS_DIR / f"{published.name}-{digest}"


def as_run_folder(published: Path) -> Path:
    """Create or update the folder of links to a published run, and return its path.

    Raises:
        TrainingError: The folder cannot be written.
    """
    published = published.resolve()
    linked_folder = get_linked_folder(published)
    with explain_write_errors(linked_folder):
        link_run(published, linked_folder)
    return linked_folder


def link_run(published: Path, folder: Path) -> None:
    """Fill a run folder with links to the files of a published run.

    Args:
        published: Absolute path of the published run.
        folder: The run folder to create or update.
    Raises:
        OSError: A link or file cannot be written.
    """
    links = _list_step_links(published, UPDATES_FOLDER) if is_foreign(published) else _list_links(published)
    tokenizer_links = []
    for name in (TOKENIZER_FILE, TOKENIZER_INFO_FILE):
        if (published / name).is_file():
            tokenizer_links.append((Path(name), published / name))
    for link, file in (*links, *tokenizer_links):
        (folder / link).parent.mkdir(parents=True, exist_ok=True)
        with suppress(FileExistsError):
            (folder / link).symlink_to(file)

    if is_foreign(published):
        _translate(published, folder)
        return
    result = read_json(published / RESULT_FILE, [])
    status = {"state": result.get("status", "published"), "run_id": result.get("run_id", folder.name), "message": ""}
    _write_atomically(folder / STATUS_FILE, format_strict_json(status).encode(), published=published)


def _list_links(published: Path) -> Iterator[tuple[Path, Path]]:
    """Yield (path within the run folder, published file) pairs."""
    for name in (CONFIG_FILE, RECORDS_FILE, RESULT_FILE, ORIGIN_FILE, CONVENTIONS_FILE, SCALARS_FILE, UNITS_FILE):
        if (published / name).is_file():
            yield Path(name), published / name
    code_files = filter(Path.is_file, (published / CODE_FOLDER).rglob("*"))
    probe_sets = (published / SCALARS_FILE).parent.glob(PROBE_SET_PATTERN)
    figures = (published / FIGURES_FOLDER).glob("*.png")
    for file in (*code_files, *probe_sets, *figures):
        yield file.relative_to(published), file
    yield from _list_step_links(published, *STEP_FOLDERS)
    for folder, step in list_steps(published / CHECKPOINTS_FOLDER):
        if (checkpoint := folder / "resume_state" / STATE_FILE).is_file():
            yield get_final_path(step), checkpoint
    for folder, step in list_steps(published / PUBLISHED_ANALYSES):
        for file in folder.iterdir():
            yield ANALYSIS_FOLDER / f"update_{step:08d}" / file.name, file


def _list_step_links(published: Path, *folders: Path) -> Iterator[tuple[Path, Path]]:
    for folder in folders:
        for file, step in list_steps(published / folder):
            yield folder / f"update_{step + 1:08d}{file.suffix}", file


def _write_atomically(file: Path, content: bytes, *, published: Path) -> None:
    """Write a small file atomically, with the modification time of the published run's metrics file."""
    file.parent.mkdir(parents=True, exist_ok=True)
    temporary = file.with_name(f".{file.name}.{os.getpid()}")
    temporary.write_bytes(content)
    with suppress(FileNotFoundError):
        shutil.copystat(published / RECORDS_FILE, temporary)
    temporary.replace(file)


def read_foreign_run(files: RunFiles) -> ForeignRun:
    """Translate a run with the reader for its format. Corrupt input is skipped and listed in `files.errors`."""
    if nanogpt_fullbatch.matches(files):
        return nanogpt_fullbatch.read(files)
    if tiny_llm.matches(files):
        return tiny_llm.read(files)
    return generic.read(files)


def _translate(published: Path, folder: Path) -> None:
    """Write the files of a run folder from another program's run."""
    files = RunFiles(published)
    run = read_foreign_run(files)
    settings = dict(run.settings)
    if "runtime.seed" not in settings or all(key.startswith(("run.", "runtime.")) for key in settings):
        # Runs can be grouped as seeds of one recipe only if both the seed and the settings are known.
        # Otherwise, add a setting that is unique to this folder, so that the run is not grouped with others.
        settings["folder"] = "/".join(published.parts[-2:])

    errors = list(dict.fromkeys(files.errors))
    if len(errors) > _MAX_ERRORS:
        errors[_MAX_ERRORS:] = [f"{published}: {len(errors) - _MAX_ERRORS} more errors"]
    assumed = "; ".join(run.assumptions)
    status = {
        "state": run.state,
        "run_id": folder.name,
        "message": f"{run.message}. Assumed: {assumed}" if assumed else run.message,
        "lr": run.lr,
        "total_targets": run.total_targets,
        "assumptions": assumed,
        "read_errors": errors,
    }
    final = next((record for record in run.records if record["kind"] == "final_validation"), None)
    result = {} if final is None else {**final, **run.totals, "status": run.state}

    _write_atomically(folder / CONFIG_FILE, write_tree(settings).encode(), published=published)
    for name, records in (
        (RECORDS_FILE, run.records),
        (SCALARS_FILE, run.dynamics),
        (ENVIRONMENT_FILE, [run.environment]),
        (RESULT_FILE, [result]),
        (STATUS_FILE, [status]),
    ):
        content = b"".join(to_line(record) for record in records)
        _write_atomically(folder / name, content, published=published)
