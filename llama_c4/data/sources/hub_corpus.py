"""Read any Hugging Face dataset with a text column, holding out part of it if it has no validation split."""

from __future__ import annotations

import contextlib
import hashlib
import os
import time
from collections.abc import Callable, Generator
from functools import cached_property
from pathlib import Path
from typing import Any

from llama_c4.config.errors import DataError
from llama_c4.config.schema import HubConfig
from llama_c4.data.sources.dataset_folder import (
    FileSelection,
    compute_relative_names,
    find_metadata_files,
    read_saved_splits,
    select_declared,
)
from llama_c4.data.sources.documents import Document, ReadProgress, SourceFile, parse_documents, select_split_documents
from llama_c4.data.sources.hub_streaming import stream_rows
from llama_c4.data.sources.text_files import find_files, translate_read_errors

_MIN_HASHED_BYTES = 1 << 30


class HubCorpus:
    """A document source over a streamed dataset.

    Args:
        data: The dataset's name, files and text field.
        sleep: Waits for the given number of seconds between retries.
        legacy: Select files as older llama_c4 versions did; see `provenance.is_legacy`.
    Attributes:
        folder: The dataset's local folder; None if it is on the Hub.
    """

    def __init__(self, data: HubConfig, *, sleep: Callable[[float], None] = time.sleep, legacy: bool = False) -> None:
        self._data = data
        self._sleep = sleep
        self._legacy = legacy
        folder = Path(data.dataset).expanduser()
        self.folder = folder.resolve() if folder.is_dir() else None

    def settings(self) -> dict[str, object]:
        data = self._data
        names = ("dataset", "dataset_config", "dataset_files", "text_field", "holdout_every")
        # Without a revision, the key is omitted, so that the config matches a token cache built from any commit.
        commit = {} if data.revision is None else {"revision": data.revision}
        return {"kind": "hub", **{name: getattr(data, name) for name in names}, **commit}

    def files(self, split: str) -> list[SourceFile] | None:
        return None

    def documents(self, split: str, read_progress: ReadProgress) -> Generator[Document, None, None]:
        """Yield the documents of a split in file order. See `stream_rows` for errors."""
        data = self._data
        name = f"{data.dataset} ({data.dataset_config or 'default'}, {split}, revision {data.revision})"
        with contextlib.closing(stream_rows(lambda: self._open(split), name, self._sleep)) as rows:
            documents = parse_documents(rows, split, read_progress, text_field=data.text_field)
            if data.holdout_every is None:
                yield from documents
            else:
                yield from select_split_documents(documents, split, read_progress, holdout_every=data.holdout_every)

    @cached_property
    def selection(self) -> FileSelection[str]:
        """The paths or URLs of each split. For a local folder, files that `datasets` ignores are listed as skipped."""
        # Wrap the file listing in a one-row stream, to reuse the retries and error messages of `stream_rows`.
        (splits,) = stream_rows(lambda: [self._load_builder().config.data_files], self._data.dataset, self._sleep)
        selection = self._select(splits)
        if self.folder is not None:
            files = find_files(str(self.folder))
            selection.skip_others(map(str, find_metadata_files(compute_relative_names(files))), "side file")
            selection.skip_others(map(str, files), "in no split (see data.dataset_files)")
        return selection

    def list_local_files(self, split: str) -> list[SourceFile]:
        """List the files of a split of a local dataset, with names relative to its folder."""
        paths = [Path(file) for file in self.selection.files(split)]
        return [
            SourceFile(os.path.relpath(path, self.folder), path.stat().st_size, path=path)
            for path in paths
            if path.is_file()
        ]

    def describe_files(self, split: str, *, text_bytes: int | None) -> list[dict[str, Any]]:
        """Describe the files of a split for `provenance.json`, which records how a token cache was prepared.

        Args:
            split: `train` or `validation`.
            text_bytes: Bytes of text in the cache; None if the split was read to its end. A local dataset can hold
                terabytes, so files far beyond the part that was read are not hashed.
        """
        if self.folder is None:
            return [{"name": name} for name in compute_relative_names(self.selection.files(split)).values()]
        records, preceding_bytes = list[dict[str, Any]](), 0
        for file in self.list_local_files(split):
            digest = None
            if text_bytes is None or preceding_bytes < _MIN_HASHED_BYTES + 4 * text_bytes:
                with translate_read_errors(file.name), (self.folder / file.name).open("rb") as content:
                    digest = hashlib.file_digest(content, "sha256").hexdigest()
            records.append({"name": file.name, "bytes": file.num_bytes, "sha256": digest})
            preceding_bytes += file.num_bytes
        return records

    def _load_builder(self) -> Any:
        import datasets

        data = self._data
        files: str | dict[str, list[str]] | None = data.dataset_files
        if self.folder and files is None and not self._legacy and (saved := read_saved_splits(self.folder)):
            files = {
                split: [os.path.relpath(path, self.folder) for path in saved[split]] for split in saved if saved[split]
            }
        return datasets.load_dataset_builder(
            str(self.folder or data.dataset), data.dataset_config, data_files=files, revision=data.revision
        )

    def _select(self, splits: Any) -> FileSelection[str]:
        """Choose the files of each split.

        Validation uses the dataset's validation split if it has one, and otherwise its last training file. With
        `data.holdout_every`, no validation files are chosen, because documents are held out from the training files.
        """
        data = self._data
        declared = {str(split): list(files) for split, files in splits.items()}
        selection = select_declared(declared, by_name=data.split_by_name and not self._legacy)
        if not selection.train:
            raise DataError(
                f"data.dataset={data.dataset} has no training files (splits: {', '.join(declared)}). "
                "Select them with data.dataset_files=GLOB."
            )
        if data.holdout_every is not None:
            selection.replace_validation([])
        elif not selection.validation:
            if len(selection.train) < 2:
                raise DataError(
                    f"data.dataset={data.dataset} has no validation split and only one file. Hold out one document "
                    "in a hundred with data.holdout_every=100."
                )
            selection.validation = [selection.train.pop()]
        return selection

    def _open(self, split: str) -> Any:
        from datasets.data_files import DataFilesDict, DataFilesList

        builder = self._load_builder()
        declared = builder.config.data_files
        selection, metadata = self._select(declared), next(iter(declared.values())).origin_metadata
        builder.config.data_files = DataFilesDict(
            {name: DataFilesList(selection.files(name), metadata) for name in ("train", "validation")}
        )
        return builder.as_streaming_dataset(split=split)
