"""Texts of one's own, from a folder, a file or a glob; a part is held out where no validation files are named."""

from __future__ import annotations

import os
from collections.abc import Generator
from functools import cached_property
from pathlib import Path

from llama_c4.config.errors import DataError
from llama_c4.config.schema import FilesConfig
from llama_c4.data.documents import Document, Reading, SourceFile, part_of
from llama_c4.data.local_files import TextForm, check_file, documents_of_files, find_files
from llama_c4.data.split_names import relative_names, select_by_name


class FilesCorpus:
    """The document source over such files, which are looked for when they are needed.

    Args:
        data: Names them and says how the texts stand in them.
    """

    def __init__(self, data: FilesConfig) -> None:
        self._data = data
        self._form = TextForm(field=data.text_field, plain=True, separator=data.separator)

    def settings(self) -> dict[str, object]:
        held_out = {"holdout_every": self._data.holdout_every} if self._data.validation_files is None else {}
        return {"kind": "files", "text_field": self._form.field, "separator": self._form.separator, **held_out}

    def files(self, split: str) -> list[SourceFile] | None:
        return [SourceFile(name, path.stat().st_size, path=path) for name, path in self._named[split]]

    def documents(self, split: str, reading: Reading) -> Generator[Document, None, None]:
        """Documents in the order of the files' names, numbers compared as numbers; see `documents_of_files`."""
        documents = documents_of_files(self._named[split], reading, self._form)
        if self._named["train"] == self._named["validation"]:
            yield from part_of(documents, split, reading, holdout_every=self._data.holdout_every)
        else:
            yield from documents

    @cached_property
    def _named(self) -> dict[str, list[tuple[str, Path]]]:
        """Split → name and place of its files; DataError where there are none, or one that holds no texts."""
        files = _found("data.files", self._data.files)
        explicit = self._data.validation_files
        validation = [] if explicit is None else _found("data.validation_files", explicit)
        held_out = {path.resolve() for path in validation}
        names = {path: name for path, name in relative_names(files).items() if path.resolve() not in held_out}
        selection = select_by_name(names, explicit=not Path(self._data.files or "").expanduser().is_dir())
        if not selection.train:
            raise DataError(
                f"data.files={self._data.files}: contains only validation or test files. Add training files."
            )
        train, validation = self._checked(selection.train), validation or selection.validation
        return {"train": train, "validation": self._checked(validation) if validation else train}

    def _checked(self, files: list[Path]) -> list[tuple[str, Path]]:
        for path in files:
            check_file(path, self._form)
        folder = os.path.commonpath([path.parent for path in files])
        return [(path.relative_to(folder).as_posix(), path) for path in files]


def _found(key: str, place: str | None) -> list[Path]:
    found = find_files(place or "")
    if not found:
        raise DataError(f"{key}={place}: no files there; name a folder that holds some, a file or a glob")
    return found
