"""Assign files to splits: by name, with the keywords of Hugging Face `datasets`, or as a dataset folder declares.

A dataset folder is a copy of a Hugging Face repository, or the output of `save_to_disk`.
"""

import json
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path, PurePath
from typing import Any

lazy import datasets
lazy from datasets.data_files import get_data_patterns, sanitize_patterns
lazy from datasets.load import dataset_module_factory

from llama_c4.config.errors import DataError
from llama_c4.data.sources.text_files import (
    check_links,
    find_broken_links,
    has_row_suffix,
    select_possible_folders,
    translate_read_errors,
)
from llama_c4.runtime.file_lookup import is_file

_SPLIT_KEYWORDS = {
    **dict.fromkeys(("train", "training"), "train"),
    **dict.fromkeys(("validation", "valid", "val", "dev", "heldout", "holdout"), "validation"),
    **dict.fromkeys(("test", "testing", "eval", "evaluation"), "test"),
}
AMBIGUOUS_NAME = "ambiguous name"
_DELIMITERS = re.compile(r"[-._ =0-9]+")
_METADATA_FILE = re.compile(
    r"(readme([-_]\w+)?|licen[cs]e|copying|notice|citation|changelog|requirements|(md5|sha256|check)sums)"
    r"(\.(md|txt|rst))?"
    r"|(dataset_infos?|dataset_dict|state|config|(dataset-)?metadata|stats|tokenizer(_config)?)\.json"
    r"|cache-[0-9a-f]{16}\w*\.arrow|.*\.(py|pyc|sh|ipynb|ya?ml|toml|cff|bib|lock|md5|sha256|png|jpe?g|gif|svg)",
    re.IGNORECASE,
)


@dataclass
class FileSelection[File: str | PurePath]:
    """The files of each split in reading order, and the skipped files with the reason for skipping each."""

    train: list[File] = field(default_factory=list)
    validation: list[File] = field(default_factory=list)
    skipped: dict[File, str] = field(default_factory=dict)

    def files(self, split: str) -> list[File]:
        """Return the files of a split. Without validation files, both splits are drawn from the training files."""
        if split == "train":
            return self.train
        return self.validation or self.train

    def replace_validation(self, files: Sequence[File]) -> None:
        """Use `files` for validation, and mark the previous validation files as skipped."""
        self.skipped |= dict.fromkeys(self.validation, "unused validation split")
        self.validation = list(files)
        for file in files:
            self.skipped.pop(file, None)

    def skip_others(self, files: Iterable[File], reason: str) -> None:
        """Mark files as skipped, unless they belong to a split or are already skipped."""
        assigned = {*self.train, *self.validation, *self.skipped}
        self.skipped |= {file: reason for file in files if file not in assigned}

    def check_links(self) -> None:
        """Raise DataError for a broken link in a split."""
        check_links(map(Path, [*self.train, *self.validation]))

    def check_skipped_folders(self) -> None:
        """Raise DataError if `select_by_name` skipped a broken link that may be a folder with files of a split."""
        unassigned = [Path(file) for file, reason in self.skipped.items() if reason == "in no split"]
        folder_suffixes = {Path(file).parent.suffix for file in self.train}
        check_links(select_possible_folders(unassigned, folder_suffixes))

    def skipped_names(self) -> dict[str, str]:
        """Map the relative name of each skipped file to the reason."""
        names = compute_relative_names([*self.train, *self.skipped])
        return {names[file]: reason for file, reason in self.skipped.items()}


def find_metadata_files(names: Mapping[Path, str]) -> list[Path]:
    """Return the documentation, metadata and scripts of a dataset folder.

    A folder counts as a dataset if it has JSON, parquet or Arrow files, a training split, or a dataset card. For any
    other folder, such as a collection of Markdown pages or source code, the result is empty, so these files remain in
    the corpus.

    Args:
        names: Path of each file → its name relative to the folder.
    """
    data_names = [name for path, name in names.items() if not _METADATA_FILE.fullmatch(path.name)]
    is_dataset = any(has_row_suffix(name) or infer_split(name) == "train" for name in data_names)
    for path, name in names.items():
        if name == "README.md":
            card = _read_front_matter(path.parent)
            if re.search(r"^(license|language|task_categories|dataset_info):", card, re.MULTILINE):
                is_dataset = True
    if not is_dataset:
        return []
    return [path for path in names if _METADATA_FILE.fullmatch(path.name)]


def read_saved_splits(folder: Path) -> dict[str, list[Path]] | None:
    """Return the Arrow files of each split that `save_to_disk` wrote; None if it did not write this folder."""

    def list_shards(dataset: Path) -> list[Path]:
        # Other Arrow files in the folder are cached results of `map`, `filter` or `shuffle`.
        state = json.loads((dataset / "state.json").read_bytes())
        return [dataset / file["filename"] for file in state["_data_files"]]

    index_file = folder / "dataset_dict.json"
    try:
        if is_file(index_file):
            splits = json.loads(index_file.read_bytes())["splits"]
            return {split: list_shards(folder / split) for split in splits}
        if is_file(folder / "state.json") and is_file(folder / "dataset_info.json"):
            return {"train": list_shards(folder)}
    except (FileNotFoundError, NotADirectoryError, ValueError, KeyError, TypeError) as error:
        raise DataError(f"{folder}: incomplete or corrupt save_to_disk folder ({error}). Save it again.") from None
    return None


def read_card_splits(folder: Path) -> dict[str, list[Path]] | None:
    """Return the files of each split of a dataset card's default configuration; None if no card declares any."""
    if not re.search(r"^configs:", _read_front_matter(folder), re.MULTILINE):
        return None

    root = folder.resolve()
    try:
        config = datasets.load_dataset_builder(str(root)).config
        splits = list_files_with_broken_links(root, config)
        files_by_split = {}
        for split in splits:
            files_by_split[split] = [folder / Path(file).relative_to(root) for file in splits[split]]
        return files_by_split
    except Exception as error:  # YAML, file system and configuration errors share no base class
        reason = " ".join(str(error).split())[:300]
        raise DataError(
            f"{folder / 'README.md'}: cannot resolve the dataset's files ({reason}). "
            f"Use data=hub data.dataset={folder} data.dataset_config=NAME, or set data.files to a glob."
        ) from None


def list_files_with_broken_links(folder: Path, config: Any, data_files: Any = None) -> dict[str, list[str]]:
    """List the files of each split of a local dataset, with the broken links that `datasets` silently omits from it.

    Args:
        folder: The dataset's resolved folder.
        config: The `BuilderConfig` that `datasets` has loaded from it.
        data_files: The patterns that were passed to `datasets` in place of the configuration's, if any.
    """
    splits = {str(split): list(files) for split, files in config.data_files.items()}
    if not find_broken_links(folder, "**"):
        return splits

    if data_files is None:  # the loaded configuration no longer has its patterns
        declared = dataset_module_factory(str(folder)).builder_configs_parameters.metadata_configs or {}
        data_files = declared.get(config.name, {}).get("data_files")
        folder = folder / (config.data_dir or "")
    links: list[tuple[str, Path]] = []
    if data_files is None:  # `datasets` infers the splits from the files that exist, so a whole split may be lost
        data_files = get_data_patterns(str(folder))
        for link in find_broken_links(folder, "**"):
            named_split = infer_split(str(link.relative_to(folder)))
            if named_split is not None and named_split not in splits:
                links.append((named_split, link))
    for split, patterns in sanitize_patterns(data_files).items():
        for pattern in patterns:
            links += [(split, link) for link in find_broken_links(folder, pattern)]

    # `datasets` reads only the files of one format, even if a pattern matches others.
    suffixes: set[str] = set()
    for files in splits.values():
        for file in files:
            suffixes.update(Path(file).suffixes)
    for split, link in links:
        has_format = has_row_suffix(link.name) or not suffixes.isdisjoint(link.suffixes)
        may_hold_data = has_format or bool(select_possible_folders([link], ()))
        if may_hold_data and not _METADATA_FILE.fullmatch(link.name):
            splits.setdefault(split, []).append(str(link))
    return splits


def _read_front_matter(folder: Path) -> str:
    """Read the YAML block at the start of the folder's README.md; empty if there is none."""
    card = folder / "README.md"
    with translate_read_errors(card):
        text = card.read_text("utf-8", "replace").lstrip() if is_file(card) else ""
    return text.partition("\n---")[0] if text.startswith("---") else ""


def select_declared[File: str | PurePath](
    splits: Mapping[str, Sequence[File]], *, by_name: bool = True
) -> FileSelection[File]:
    """Choose the training and validation files among the splits of a dataset.

    Args:
        splits: Files of each declared split.
        by_name: Accept aliases of split names, such as `valid`. Also remove files that are named as held-out data from
            the training split, where a broad glob may have put them.
    """
    selection = FileSelection[File]()
    remaining = dict(splits)
    for split, files in ("train", selection.train), ("validation", selection.validation):
        if split in remaining:
            files.extend(remaining.pop(split))
        elif by_name:
            aliases = [name for name in remaining if infer_split(name) == split]
            for alias in aliases:
                files.extend(remaining.pop(alias))

    used = {*selection.train, *selection.validation}
    for name, other_files in remaining.items():
        for file in other_files:
            if file not in used:
                selection.skipped[file] = f"{name} split"

    all_files = [file for split_files in splits.values() for file in split_files]
    names = compute_relative_names(all_files)
    if by_name:
        _move_held_out_files(selection, names)
    return selection


def _move_held_out_files[File: str | PurePath](selection: FileSelection[File], names: Mapping[File, str]) -> None:
    """Remove files such as val.txt and test.txt from the training split, unless all its names indicate one split.

    The validation files among them become the validation split if that is empty. The others are skipped.
    """
    inferred_splits = {file: infer_split(names[file]) for file in selection.train}
    held_out = {file: split for file, split in inferred_splits.items() if split in ("validation", "test")}
    has_mixed_names = len(set(inferred_splits.values())) > 1
    if not held_out or not has_mixed_names:
        return

    selection.train = [file for file in selection.train if file not in held_out]
    if not selection.validation:
        selection.validation = [file for file in held_out if held_out[file] == "validation"]
    for file in held_out:
        if file not in selection.validation:
            selection.skipped[file] = f"{held_out[file]} split"


def infer_split(name: str) -> str | None:
    """Return the split that a relative path is named after: `train`, `validation`, `test` or None.

    A path component that consists only of a keyword takes precedence over a component that merely contains one, so
    `train/blood_test.txt` is training data. Otherwise the last keyword wins, so `training_data/wiki.valid.txt` is
    validation data.
    """
    exact, partial = None, None
    for component in PurePath(name.lower()).parts:
        words = [word.removesuffix("set") for word in _DELIMITERS.split(component)]
        splits = [_SPLIT_KEYWORDS[word] for word in words if word in _SPLIT_KEYWORDS]
        if splits:
            partial = splits[-1]
            if _is_bare_keyword(component):
                exact = partial
    return exact or partial


def compute_relative_names[File: str | PurePath](files: Sequence[File]) -> dict[File, str]:
    """Map each path or URL to its name relative to the deepest folder that contains all of them.

    `corpus/train/a.txt` and `corpus/val.txt` get the names `train/a.txt` and `val.txt`.
    """
    parts = [PurePath(file).parts for file in files]
    folders = [path[:-1] for path in parts]
    depth = 0
    for names in zip(*folders, strict=False):
        if len(set(names)) > 1:
            break
        depth += 1
    return {file: "/".join(path[depth:]) for file, path in zip(files, parts, strict=True)}


def _is_bare_keyword(name: str) -> bool:
    """Check whether a component of the path has only split keywords and numbers, like `val-00001-of-00002.jsonl`."""
    for component in PurePath(name.lower()).parts:
        stem = component.partition(".")[0]
        words = set(_DELIMITERS.split(stem)) - {"", "of"}
        if words and words.issubset(_SPLIT_KEYWORDS):
            return True
    return False


def _match_counterparts[File: str | PurePath](names: dict[File, str]) -> dict[File, str]:
    """Find split keywords in names that are otherwise equal, such as `TinyTrain.txt` and `TinyValid.txt`."""
    groups: dict[tuple[str, str], dict[File, str]] = {}
    for file, name in names.items():
        name_without_digits = re.sub(r"\d+", "", name.lower())
        for keyword, split in _SPLIT_KEYWORDS.items():
            prefix, match, suffix = name_without_digits.rpartition(keyword)
            if match:
                groups.setdefault((prefix, suffix), {})[file] = split

    split_by_file: dict[File, str] = {}
    for group in groups.values():
        group_splits = set(group.values())
        if "train" in group_splits and len(group_splits) > 1:
            split_by_file.update(group)
    return split_by_file


def select_by_name[File: str | PurePath](names: dict[File, str], *, explicit: bool) -> FileSelection[File]:
    """Assign files to splits by name. Test files are skipped.

    A file without a split keyword in its name is normally training data. It is skipped if the corpus is already split,
    meaning that at least half of the files have a keyword and there are both training and held-out files. For example,
    an `input.txt` next to `train.txt` and `val.txt` usually contains the validation text.

    Args:
        names: Relative name of each file, in reading order.
        explicit: Whether the user selected the files by name or glob, rather than by folder. If so, and if their names
            all indicate the same split, they are all used for training.
    """
    splits = {file: infer_split(name) for file, name in names.items()}
    names_without_split = {file: name for file, name in names.items() if splits[file] is None}
    splits |= _match_counterparts(names_without_split)
    if explicit and len(set(splits.values())) == 1:
        return FileSelection(train=list(names))

    inferred_splits = [split for split in splits.values() if split is not None]
    # A keyword is deliberate if it is a whole name (val.txt) or has a counterpart (wiki.train.txt, wiki.valid.txt).
    deliberate = {file for file, name in names.items() if _is_bare_keyword(name)}
    deliberate.update(_match_counterparts(names))
    has_training_split = any(splits[file] == "train" for file in deliberate)
    keywords_are_common = 2 * len(inferred_splits) >= len(names)
    is_presplit = has_training_split and len(set(inferred_splits)) > 1 and keywords_are_common
    keywords_are_rare = 10 * len(inferred_splits) < len(names)

    selection = FileSelection[File]()
    for file, split in splits.items():
        if split in ("validation", "test") and keywords_are_rare and file not in deliberate:
            selection.skipped[file] = AMBIGUOUS_NAME  # Val_Kilmer.txt must not become the whole validation split
        elif split == "validation":
            selection.validation.append(file)
        elif split == "test":
            selection.skipped[file] = "test split"
        elif split is None and is_presplit:
            selection.skipped[file] = "in no split"
        else:
            selection.train.append(file)
    return selection
