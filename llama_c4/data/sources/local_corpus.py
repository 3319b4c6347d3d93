"""Read local texts from a folder, file or glob, and assign them to the training and validation splits."""

from __future__ import annotations

from collections.abc import Generator
from functools import cached_property
from pathlib import Path

from llama_c4.config.errors import DataError
from llama_c4.config.schema import FilesConfig
from llama_c4.config.validation.exclusive_keys import is_evaluation_only
from llama_c4.data.sources.dataset_folder import (
    FileSelection,
    compute_relative_names,
    find_metadata_files,
    read_card_splits,
    read_saved_splits,
    select_by_name,
    select_declared,
)
from llama_c4.data.sources.documents import Document, ReadProgress, SourceFile, select_split_documents
from llama_c4.data.sources.text_files import TextFormat, check_file, find_files, read_documents
from llama_c4.data.sources.utf8 import find_character_start


class FilesCorpus:
    """A document source over local files, which are listed on first use.

    Args:
        data: Location and format of the files.
        legacy: Select and split files as older llama_c4 versions did; see `provenance.is_legacy`.
    """

    def __init__(self, data: FilesConfig, *, legacy: bool = False) -> None:
        self._data = data
        self._by_name = data.split_by_name and not legacy
        self._format = TextFormat(field=data.text_field, plain=True, separator=data.separator, legacy=legacy)

    def settings(self) -> dict[str, object]:
        held_out = {"holdout_every": self._data.holdout_every} if self._data.validation_files is None else {}
        return {"kind": "files", "text_field": self._format.field, "separator": self._format.separator, **held_out}

    def files(self, split: str) -> list[SourceFile] | None:
        return [SourceFile(name, path.stat().st_size, path=path) for name, path in self._list_named_files(split)]

    def documents(self, split: str, read_progress: ReadProgress) -> Generator[Document, None, None]:
        """Yield the documents of a split, reading the files in natural sort order."""
        documents = read_documents(self._list_named_files(split), read_progress, self._format)
        if self.selection.validation:
            yield from documents
        elif self._data.holdout_fraction is None:
            yield from select_split_documents(documents, split, read_progress, holdout_every=self._data.holdout_every)
        else:
            for text, snapshot in documents:
                end = find_character_start(text, int(len(text) * (1 - self._data.holdout_fraction)))
                yield Document(text[:end] if split == "train" else text[end:], snapshot)

    @cached_property
    def selection(self) -> FileSelection[Path]:
        """The files of each split. If there are no validation files, both splits are drawn from the training files."""
        data, validation = self._data, FileSelection[Path]()
        if data.validation_files is not None:
            validation = self._select("data.validation_files", data.validation_files, held_out=None)
        selection = FileSelection[Path]()
        if not is_evaluation_only(data):
            selection = self._select("data.files", data.files or "", {path.resolve() for path in validation.validation})
        if data.validation_files is not None:
            train = {path.resolve() for path in selection.train}
            selection.skipped |= {
                path: reason for path, reason in validation.skipped.items() if path.resolve() not in train
            }
            selection.replace_validation(validation.validation)
        if not selection.train and not is_evaluation_only(data):
            raise DataError(
                f"data.files={data.files} has no training split, only validation or test files or other splits. "
                "Set data.files to the training files or their folder."
            )
        if selection.validation and data.holdout_fraction is not None:
            raise DataError(
                f"data.holdout_fraction={data.holdout_fraction}: no holdout is needed, because "
                f"{selection.validation[0]} is validation data. Remove the setting, or select only training files."
            )
        for path in (*selection.train, *selection.validation):
            check_file(path, self._format)
        return selection

    def _select(self, key: str, location: str, held_out: set[Path] | None) -> FileSelection[Path]:
        """Assign the files that one setting selects to splits.

        Args:
            key: `data.files` or `data.validation_files`, for messages.
            location: The value of that setting.
            held_out: For `data.files`, the resolved paths of the validation files, which are excluded. None for
                `data.validation_files`.
        """
        files, folder = find_files(location), Path(location).expanduser()
        if not files:
            raise DataError(f"{key}={location}: no files found. Expected a non-empty folder, a file or a glob.")
        names = {
            path: name for path, name in compute_relative_names(files).items() if path.resolve() not in (held_out or ())
        }
        may_be_dataset_folder = self._by_name and folder.is_dir()
        declared = (read_saved_splits(folder) or read_card_splits(folder)) if may_be_dataset_folder else None
        metadata_files = dict.fromkeys(find_metadata_files(names) if may_be_dataset_folder else [], "side file")
        names = {path: name for path, name in names.items() if path not in metadata_files}
        if declared:
            selection = select_declared(declared)
            selection.train = [path for path in selection.train if path.resolve() not in (held_out or ())]
            if held_out is None:
                selection.train, selection.validation = [], selection.validation or selection.train
        elif held_out is None:
            selection = FileSelection(validation=list(names))
        elif self._by_name:
            selection = select_by_name(names, explicit=not folder.is_dir())
        else:
            selection = FileSelection(train=list(names))
        if held_out is None and not selection.validation:
            raise DataError(f"{key}={location} has no validation split. Select the files with a glob.")
        selection.skip_others(metadata_files, "side file")
        selection.skip_others(names, "in no split")
        return selection

    def _list_named_files(self, split: str) -> list[tuple[str, Path]]:
        return [(name, path) for path, name in compute_relative_names(self.selection.files(split)).items()]
