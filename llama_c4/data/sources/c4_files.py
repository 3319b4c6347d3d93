"""Read English C4 from local gzipped JSON Lines files, selected by their Hub names or by a glob."""

import re
from collections.abc import Generator
from functools import cached_property
from pathlib import Path
from typing import Any, final

from llama_c4.config.errors import DataError
from llama_c4.config.schema import C4FilesConfig
from llama_c4.data.sources.dataset_folder import FileSelection, compute_relative_names, select_by_name
from llama_c4.data.sources.documents import Document, ReadProgress, SourceFile
from llama_c4.data.sources.text import TextSource
from llama_c4.data.sources.text_files import (
    TextFormat,
    check_file,
    check_links,
    find_files,
    read_documents,
    translate_read_errors,
)
from llama_c4.runtime.file_lookup import is_dir

_HUB_NAME = re.compile(r"c4-(train|validation)\.(\d+)-of-(\d+)\.json\.gz")


@final
class C4FilesSource(TextSource[C4FilesConfig]):
    """Local C4 files, which are listed on first use."""

    def settings(self) -> dict[str, object]:
        return {}

    def documents(self, split: str, read_progress: ReadProgress) -> Generator[Document]:
        """Yield the documents of a split in file and line order."""
        files = [(path.name, path) for path in self._selection.files(split)]
        yield from read_documents(files, read_progress, TextFormat())

    def files(self, split: str) -> list[SourceFile]:
        return [SourceFile(path.name, path.stat().st_size, path=path) for path in self._selection.files(split)]

    def files_ignoring_names(self, split: str) -> list[SourceFile]:
        selection = find_c4_files(self.data.files, self.data.validation_files, by_name=False)
        return [SourceFile(path.name, path.stat().st_size, path=path) for path in selection.files(split)]

    @property
    def location(self) -> str | None:
        return self.data.files

    @cached_property
    def _selection(self) -> FileSelection[Path]:
        return find_c4_files(self.data.files, self.data.validation_files)

    def _describe_inputs(self, splits: dict[str, Any]) -> dict[str, Any]:
        return {"skipped_files": self._selection.skipped_names()}


SOURCE = C4FilesSource


@translate_read_errors("data.files")
def find_c4_files(files: str | None, validation_files: str | None, *, by_name: bool = True) -> FileSelection[Path]:
    """Find the files of both splits. Validation files are never used for training.

    Args:
        files: A folder or a glob. In a folder (or its subfolder `en`), only `c4-train.*-of-*.json.gz` and
            `c4-validation.*-of-*.json.gz` are used, sorted by shard number. A glob selects the training files, in
            natural sort order.
        validation_files: The validation files; None looks for them in the folder of the training files.
        by_name: Skip training files whose names suggest a validation or test split.
    Raises:
        DataError: A split has no files, two files have the same shard number, or a file cannot be read.
    """
    if files is None:
        raise DataError("data.files=null: expected a folder or glob of json.gz files, such as data.files=/path/to/en.")

    folder = Path(files).expanduser()
    if is_dir(folder):
        if not _list_hub_files(folder, "train"):
            check_links([folder / "en"])
            if is_dir(folder / "en"):
                folder = folder / "en"
        matches = _list_hub_files(folder, "train")
        validation_folder = folder
    else:
        matches = find_files(files)
        validation_folder = matches[0].parent if matches else Path()
    if validation_files is not None:
        validation = find_files(validation_files)
    else:
        validation = _list_hub_files(validation_folder, "validation")

    held_out = {path.resolve() for path in validation}
    candidates = [path for path in matches if path.resolve() not in held_out]
    if by_name:
        selection = select_by_name(compute_relative_names(candidates), explicit=True)
        selection.check_skipped_folders()
    else:
        selection = FileSelection(train=candidates)
    selection.replace_validation(validation)
    if is_dir(folder):
        visible_files = sorted(path for path in folder.glob("[!.]*") if path.is_file())
        selection.skip_others(visible_files, "in no split")

    selection.check_links()
    if matches and not selection.train:
        raise DataError(f"data.files={files} contains only validation files. Set data.files to the training files.")
    if not selection.train:
        raise DataError(f"data.files={files}: no training files found. Expected c4-train.*-of-*.json.gz or a glob.")
    if not validation:
        location = f"data.validation_files={validation_files}" if validation_files else f"{validation_folder}"
        raise DataError(
            f"{location}: no validation files found. Set data.validation_files to a glob of held-out files."
        )
    for path in (*selection.train, *validation):
        check_file(path, TextFormat())
    return FileSelection(selection.train, validation, selection.skipped)


def _list_hub_files(folder: Path, split: str) -> list[Path]:
    by_number: dict[int, Path] = {}
    for path in folder.iterdir():
        match = _HUB_NAME.fullmatch(path.name)
        if match is None or match[1] != split:
            continue
        shard_number = int(match[2])
        other = by_number.setdefault(shard_number, path)
        if other is not path:
            raise DataError(
                f"data.files={folder}: {other.name} and {path.name} have the same shard number. Remove one."
            )
    return [by_number[number] for number in sorted(by_number)]
