"""Store the figures that callbacks log, as RUN/figures/LABEL-UPDATE-DIGEST.png.

Callbacks may save files of their own in that folder. A file counts as a logged figure only if its name has the digest
of its content, so no other file is ever replaced, removed, uploaded or exported.
"""

import hashlib
import re
import shutil
from pathlib import Path

from llama_c4.runtime.atomic_io import TEMP_SUFFIX, atomic_write, explain_write_errors, make_folder
from llama_c4.runtime.file_lookup import is_file, list_folder, read_bytes
from llama_c4.storage.metrics.records import IMAGE_SUFFIX, Record, iter_lines

FIGURES_FOLDER = "figures"
_MAX_LABEL_LENGTH = 100
_FIGURE_NAME = re.compile(r"[\w.-]+-(?P<update>\d{8,})-(?P<digest>[0-9a-f]{12})\.png")
_TEMP_NAME = re.compile(rf"\.{_FIGURE_NAME.pattern}{re.escape(TEMP_SUFFIX)}")


def save_figure(run_dir: Path, label: str, update: int, png: bytes) -> str:
    """Write a figure, and return its file name. Raises TrainingError if that fails."""
    path = run_dir / FIGURES_FOLDER / f"{_to_file_label(label)}-{update:08d}-{_hash(png)}.png"
    with explain_write_errors(path, needed_bytes=len(png)):
        make_folder(path.parent)
        with atomic_write(path) as file:
            file.write(png)
    return path.name


def select_figures(record: Record, run_dir: Path) -> dict[str, Path]:
    """Return KIND/FIELD → file for a record's figures, except for those that the user has removed or edited."""
    figures = {}
    for key, file_name in _get_file_names(record).items():
        path = run_dir.absolute() / FIGURES_FOLDER / Path(file_name).name
        if _is_logged_figure(path):
            figures[f"{record['kind']}/{key}"] = path
    return figures


def copy_figures(record: Record, run_dir: Path, folder: Path) -> Record:
    """Copy a record's figures to a folder, named after its present fields, and return it with these file names."""
    renamed = dict(record)
    for key, file_name in _get_file_names(record).items():
        path = run_dir / FIGURES_FOLDER / Path(file_name).name
        label = _to_file_label(f"{record['kind']}-{key.removesuffix(IMAGE_SUFFIX)}")
        update_and_digest = path.name.split("-")[-2:]
        new_name = "-".join([label, *update_and_digest])
        renamed[key] = {"file": new_name}
        if _is_logged_figure(path):
            folder.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(path, folder / new_name)
    return renamed


def remove_unused_figures(journal: Path, update: int) -> None:
    """Remove the figures from `update` on that neither metrics.jsonl nor a kept metrics.jsonl.old-N refers to.

    An earlier figure stays even if its record was lost, because training does not draw it again.
    """
    folder = journal.parent / FIGURES_FOLDER
    paths = list_folder(folder)
    if not paths or folder.is_symlink():  # several runs may share a linked folder
        return
    used_names: set[str] = set()
    for records_file in (journal, *list_folder(journal.parent, f"{journal.name}.old-*")):
        for record in iter_lines(records_file, []):
            used_names.update(_get_file_names(record).values())
    for path in paths:
        match = _FIGURE_NAME.fullmatch(path.name)
        is_unused = match is not None and int(match["update"]) >= update and path.name not in used_names
        if (is_unused and _is_logged_figure(path)) or _TEMP_NAME.fullmatch(path.name):
            with explain_write_errors(path):
                path.unlink()


def _to_file_label(label: str) -> str:
    return re.sub(r"[^\w.-]", "_", label, flags=re.ASCII)[:_MAX_LABEL_LENGTH]


def _get_file_names(record: Record) -> dict[str, str]:
    images = {key: value for key, value in record.items() if key.endswith(IMAGE_SUFFIX) and isinstance(value, dict)}
    return {key: image["file"] for key, image in images.items()}


def _is_logged_figure(path: Path) -> bool:
    match = _FIGURE_NAME.fullmatch(path.name)
    return match is not None and is_file(path) and _hash(read_bytes(path)) == match["digest"]


def _hash(png: bytes) -> str:
    return hashlib.sha256(png).hexdigest()[:12]
