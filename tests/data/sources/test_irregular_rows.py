"""Mixed corpora whose rows are not all alike: null texts, lists of lines, and columns that only some files have."""

import gzip
import json
from collections import Counter
from collections.abc import Container, Iterator, Sequence
from pathlib import Path
from typing import Any

import pyarrow
import pytest
from pyarrow import parquet

from llama_c4.config.errors import DataError
from llama_c4.data.cache import FIRST_MIXED_LAYOUT, MIXED_LAYOUT
from llama_c4.data.sources.mixing import Mixer
from llama_c4.data.sources.source import build_source
from tests.data.mixed_cache import configure, prepare_cache, read_source, use_folder
from tests.data.sorted_corpus import write_file
from tests.data.sources.hub_server import connect


@pytest.fixture(autouse=True)
def _workspace(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    use_folder(tmp_path, monkeypatch)
    Path("in").mkdir()
    with connect(tmp_path / "in"):
        yield


def write_rows(name: str, rows: Sequence[dict[str, Any]]) -> None:
    if name.endswith(".parquet"):
        parquet.write_table(pyarrow.Table.from_pylist(rows), f"in/{name}", row_group_size=200)
    elif name.endswith(".json"):
        Path("in", name).write_text(json.dumps(rows, indent=1))
    else:  # short lines are padded, so that a null text does not move the other rows
        Path("in", name).write_text("".join(json.dumps(row).ljust(30) + "\n" for row in rows))


def write_null_rows(suffix: str, null_rows: Container[int]) -> list[str]:
    """Write 30,000 training rows, and return their texts."""
    texts = [None if index in null_rows else f"document {index}" for index in range(30_000)]
    write_rows(f"train.{suffix}", [{"text": text} for text in texts])
    write_file(Path(f"in/validation.{suffix}"), ["held out"])
    return [text for text in texts if text is not None]


NULL_ROW_CASES = pytest.mark.parametrize(
    ("source", "suffix", "layout"),
    [
        ("files", "jsonl", FIRST_MIXED_LAYOUT),
        ("files", "jsonl", MIXED_LAYOUT),
        ("hub", "parquet", MIXED_LAYOUT),
        ("remote", "parquet", MIXED_LAYOUT),
    ],
)


@pytest.mark.slow
@NULL_ROW_CASES
def test_null_rows_within_the_limit_are_skipped_even_if_they_come_first(source: str, suffix: str, layout: int) -> None:
    write_null_rows(suffix, ())
    data = configure(source)
    rows = [int(text.split()[1]) for text in read_source(data, "train", layout)]
    early_rows = [row for row in rows if row > 15_000][:150]  # 0.5%, none of which is early in the file
    texts = write_null_rows(suffix, set(early_rows))
    with connect(Path("in").absolute()):  # a new commit
        assert Counter(read_source(data, "train", layout)) == Counter(texts)


@pytest.mark.slow
@NULL_ROW_CASES
def test_null_rows_above_the_limit_are_refused_at_their_row(source: str, suffix: str, layout: int) -> None:
    write_null_rows(suffix, range(24_400, 24_730))  # 1.1%
    with pytest.raises(DataError, match=rf"train.{suffix}: 330 of 30,?000 rows.* row 24,?401"):
        read_source(configure(source), "train", layout)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("source", "suffix"),
    [("files", "json"), ("files", "jsonl"), ("files", "parquet"), ("hub", "jsonl"), ("remote", "parquet")],
)
def test_list_of_lines_is_one_document(source: str, suffix: str) -> None:
    poems = [[f"Poem {index},", "", f"山水 {index}."] for index in range(100)]
    write_rows(f"train.{suffix}", [{"lines": poem} for poem in poems])
    data = configure(source, "data.text_field=lines")
    documents = read_source(data, "train") + read_source(data, "validation")
    assert Counter(documents) == Counter("\n".join(poem) for poem in poems)


def test_list_of_numbers_is_refused() -> None:
    write_rows("train.jsonl", [{"text": [1, 2, index]} for index in range(50)])
    with pytest.raises(DataError, match=r"train.jsonl: 50 of 50 rows"):
        read_source(configure("files"), "train")


@pytest.mark.slow
@pytest.mark.parametrize("suffix", ["parquet", "jsonl"])
def test_later_remote_files_may_have_another_unused_column(suffix: str) -> None:
    texts = []
    for index, other_columns in enumerate([{"id": 1}, {"id": 2, "url": "a"}, {"id": "b"}, {}]):
        file_texts = [f"document {row} of file {index}" for row in range(40)]
        write_rows(f"train-{index}.{suffix}", [{"text": text, **other_columns} for text in file_texts])
        texts += file_texts
    # A dataset card declares the columns of the first file.
    features = "  features:\n  - {name: text, dtype: string}\n  - {name: id, dtype: int64}\n"
    Path("in/README.md").write_text(f"---\ndataset_info:\n{features}---\n")
    data = configure("remote")
    assert Counter(read_source(data, "train") + read_source(data, "validation")) == Counter(texts)


@pytest.mark.slow
@pytest.mark.parametrize("source", ["hub", "remote"])
def test_error_for_a_dataset_of_one_small_text_names_the_source_that_reads_it(source: str) -> None:
    write_file(Path("in/input.txt"), ["One line,\nanother.", "A second verse."] * 50)
    with pytest.raises(DataError, match="data=files"):
        prepare_cache(configure(source))


@pytest.mark.slow
@pytest.mark.parametrize("source", ["hub", "remote"])
@pytest.mark.parametrize("suffix", ["txt", "txt.gz"])
def test_a_dataset_of_few_small_texts_is_rejected_unless_they_are_enough(source: str, suffix: str) -> None:
    for index in range(4):
        text = f"Text {index}.\n".encode() * 50
        Path(f"in/train-{index}.{suffix}").write_bytes(text if suffix == "txt" else gzip.compress(text))
    with pytest.raises(DataError, match="data=files"):
        read_source(configure(source), "train")
    assert len(read_source(configure(source, "data.holdout_every=4"), "validation")) >= 1


@pytest.mark.slow
def test_few_texts_with_a_validation_file_or_a_long_text_are_accepted() -> None:
    write_file(Path("in/train-0.txt"), ["A short text."])
    write_file(Path("in/validation.txt"), ["A held-out text."])
    assert read_source(configure("hub"), "train") == ["A short text."]
    Path("in/validation.txt").unlink()
    write_file(Path("in/train-1.txt"), [f"Paragraph {index}." for index in range(100_000)])
    assert len(read_source(configure("hub"), "train")) > 20


@pytest.mark.slow
def test_a_small_text_that_its_card_splits_into_paragraphs_is_accepted() -> None:
    write_file(Path("in/train.txt"), [f"Paragraph {index}." for index in range(100)])
    card = "---\nconfigs:\n- config_name: default\n  data_files: train.txt\n  sample_by: paragraph\n---\n"
    Path("in/README.md").write_text(card)
    assert len(read_source(configure("hub"), "train")) == 95


@pytest.mark.slow
@pytest.mark.parametrize("source", ["files", "hub", "remote"])
def test_a_json_array_may_hold_bare_texts(source: str) -> None:
    texts = [f"Document {index}." for index in range(100)]
    Path("in/train.json").write_text(json.dumps(texts, indent=1))
    data = configure(source)
    assert sorted(read_source(data, "train") + read_source(data, "validation")) == sorted(texts)


@pytest.mark.slow
@pytest.mark.parametrize(("suffix", "num_own_lanes"), [("json", 0), ("jsonl", 40), ("parquet", 40)])
def test_large_json_arrays_on_the_hub_share_lanes(suffix, num_own_lanes, monkeypatch) -> None:
    monkeypatch.setattr("llama_c4.data.sources.file_blocks._MAX_HELD_BYTES", 100)
    for index in range(40):
        write_file(Path(f"in/train-{index:02}.{suffix}"), [f"Document {index:02} {row}." for row in range(9)])
    source = build_source(configure("remote"))
    blocks = source._list_blocks("train", Mixer(source.spool, "text", MIXED_LAYOUT, keeps_order=False))
    assert sum(block.needs_own_lane for block in blocks) == num_own_lanes
