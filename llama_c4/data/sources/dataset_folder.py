"""Recognize the data files and splits of dataset folders: Hugging Face repositories and `save_to_disk` output."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from pathlib import Path

from llama_c4.config.errors import DataError
from llama_c4.data.sources.split_names import File, FileSelection, compute_relative_names, infer_split
from llama_c4.data.sources.text_files import has_row_suffix, translate_read_errors

_METADATA_FILE = re.compile(
    r"(readme([-_]\w+)?|licen[cs]e|copying|notice|citation|changelog|requirements|(md5|sha256|check)sums)"
    r"(\.(md|txt|rst))?"
    r"|(dataset_infos?|dataset_dict|state|config|(dataset-)?metadata|stats|tokenizer(_config)?)\.json"
    r"|cache-[0-9a-f]{16}\w*\.arrow|.*\.(py|pyc|sh|ipynb|ya?ml|toml|cff|bib|lock|md5|sha256|png|jpe?g|gif|svg)",
    re.IGNORECASE,
)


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
    cards = (_read_front_matter(path.parent) for path, name in names.items() if name == "README.md")
    is_dataset |= any(
        re.search(r"^(license|language|task_categories|dataset_info):", card, re.MULTILINE) for card in cards
    )
    return [path for path in names if _METADATA_FILE.fullmatch(path.name)] if is_dataset else []


def read_saved_splits(folder: Path) -> dict[str, list[Path]] | None:
    """Return the Arrow files of each split that `save_to_disk` wrote; None if it did not write this folder."""

    def list_shards(dataset: Path) -> list[Path]:
        # Other Arrow files in the folder are cached results of `map`, `filter` or `shuffle`.
        return [dataset / file["filename"] for file in json.loads((dataset / "state.json").read_bytes())["_data_files"]]

    try:
        if (index := folder / "dataset_dict.json").is_file():
            return {split: list_shards(folder / split) for split in json.loads(index.read_bytes())["splits"]}
        if (folder / "state.json").is_file() and (folder / "dataset_info.json").is_file():
            return {"train": list_shards(folder)}
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise DataError(f"{folder}: incomplete or corrupt save_to_disk folder ({error}). Save it again.") from None
    return None


def read_card_splits(folder: Path) -> dict[str, list[Path]] | None:
    """Return the files of each split of a dataset card's default configuration; None if no card declares any."""
    if not re.search(r"^configs:", _read_front_matter(folder), re.MULTILINE):
        return None
    import datasets

    root = folder.resolve()
    try:
        splits = datasets.load_dataset_builder(str(root)).config.data_files
        return {str(split): [folder / Path(file).relative_to(root) for file in splits[split]] for split in splits}
    except Exception as error:  # YAML, file system and configuration errors share no base class
        raise DataError(
            f"{folder / 'README.md'}: cannot resolve the dataset's files ({' '.join(str(error).split())[:300]}). "
            f"Use data=hub data.dataset={folder} data.dataset_config=NAME, or set data.files to a glob."
        ) from None


def _read_front_matter(folder: Path) -> str:
    card = folder / "README.md"
    with translate_read_errors(card):
        text = card.read_text("utf-8", "replace").lstrip() if card.is_file() else ""
    return text.partition("\n---")[0] if text.startswith("---") else ""


def select_declared(splits: Mapping[str, Sequence[File]], *, by_name: bool = True) -> FileSelection[File]:
    """Choose the training and validation files among the splits of a dataset.

    Args:
        splits: Files of each declared split.
        by_name: Accept aliases of split names, such as `valid`. Also remove files that are named as held-out data from
            the training split, where a broad glob may have put them.
    """
    selection, remaining = FileSelection[File](), dict(splits)
    for split, files in ("train", selection.train), ("validation", selection.validation):
        aliases = [name for name in remaining if by_name and infer_split(name) == split]
        for name in [split] if split in remaining else aliases:
            files.extend(remaining.pop(name))
    used = {*selection.train, *selection.validation}
    selection.skipped = {file: f"{name} split" for name in remaining for file in remaining[name] if file not in used}
    names = compute_relative_names([file for name in splits for file in splits[name]])
    inferred_splits = {file: infer_split(names[file]) for file in selection.train}
    held_out = {file: split for file, split in inferred_splits.items() if split in ("validation", "test")}
    if by_name and held_out and len(set(inferred_splits.values())) > 1:
        selection.train = [file for file in selection.train if file not in held_out]
        selection.validation = selection.validation or [file for file in held_out if held_out[file] == "validation"]
        selection.skipped |= {file: f"{held_out[file]} split" for file in held_out if file not in selection.validation}
    return selection
