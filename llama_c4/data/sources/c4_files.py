"""English C4 from local files: gzip JSON-lines under the hub's names, or whatever a glob finds."""

from __future__ import annotations

import re
from collections.abc import Generator
from pathlib import Path

from llama_c4.config.errors import DataError
from llama_c4.data.sources.documents import Document, Reading, SourceFile
from llama_c4.data.sources.split_names import FileSelection, relative_names, select_by_name
from llama_c4.data.sources.text_files import TextForm, check_file, documents_of_files, find_files, readable

_HUB_NAME = re.compile(r"c4-(train|validation)\.(\d+)-of-(\d+)\.json\.gz")


class C4Files:
    """The document source over local files.

    Args:
        train: Files of the training split, in reading order.
        validation: Files of the validation split, in reading order.
        skipped: Reason why each other file is not read.
    """

    def __init__(self, *, train: list[Path], validation: list[Path], skipped: dict[Path, str] | None = None) -> None:
        self._paths = {"train": train, "validation": validation}
        self.selection = FileSelection(train, validation, skipped or {})

    def settings(self) -> dict[str, object]:
        return {"kind": "c4_files"}

    def files(self, split: str) -> list[SourceFile] | None:
        return [SourceFile(path.name, path.stat().st_size, path=path) for path in self._paths[split]]

    def documents(self, split: str, reading: Reading) -> Generator[Document, None, None]:
        """Documents in file and line order; see `documents_of_files`."""
        yield from documents_of_files([(path.name, path) for path in self._paths[split]], reading, TextForm())


@readable("data.files")
def find_c4_files(files: str | None, validation_files: str | None, *, legacy: bool = False) -> C4Files:
    """Find the files of both splits.

    A folder gives its `c4-train.*-of-*.json.gz` and `c4-validation.*-of-*.json.gz` (or those of its subfolder `en`) and
    nothing else, in the order of their numbers, whatever the directory listing says. A glob gives the training files
    that it finds, numbers in names compared as numbers; the validation files are found by their own glob or beside
    them, and are never training files. Unless `legacy` is set, other files named as held-out data are skipped.

    Raises:
        DataError: Nothing is found for a split, two files carry one number, or one cannot be read.
    """
    if files is None:
        raise DataError("data.files=null: name the folder (or a glob) of the json.gz files, data.files=/path/to/en")
    folder = Path(files).expanduser()
    if folder.is_dir():
        if not _hub_files(folder, "train") and (folder / "en").is_dir():
            folder = folder / "en"
        train, beside = _hub_files(folder, "train"), folder
    else:
        train = find_files(files)
        beside = train[0].parent if train else Path()
    validation = find_files(validation_files) if validation_files is not None else _hub_files(beside, "validation")
    found, train = train, [path for path in train if path.resolve() not in {v.resolve() for v in validation}]
    selection = FileSelection(train) if legacy else select_by_name(relative_names(train), explicit=True)
    selection.replace_validation(validation)
    train = selection.train
    if folder.is_dir():
        selection.skip_others(sorted(path for path in folder.glob("[!.]*") if path.is_file()), "in no split")
    if found and not train:
        raise DataError(f"data.files={files}: holds the validation files alone; name training files in data.files")
    if not train:
        raise DataError(f"data.files={files}: no training files there (c4-train.*-of-*.json.gz in a folder, or a glob)")
    if not validation:
        asked = f"data.validation_files={validation_files}" if validation_files else f"{beside}"
        raise DataError(f"{asked}: no validation files there; set data.validation_files to a glob of held-out files")
    for path in (*train, *validation):
        check_file(path, TextForm())
    return C4Files(train=train, validation=validation, skipped=selection.skipped)


def _hub_files(folder: Path, split: str) -> list[Path]:
    found: dict[int, Path] = {}
    for path in folder.iterdir():
        match = _HUB_NAME.fullmatch(path.name)
        if match is None or match[1] != split:
            continue
        other = found.setdefault(int(match[2]), path)
        if other is not path:
            raise DataError(f"data.files={folder}: {other.name} and {path.name} carry one number; keep one of them")
    return [found[number] for number in sorted(found)]
