"""A document with much of a small corpus is in both splits, and every other corpus keeps the cache of layout 3."""

import json
from collections import Counter
from pathlib import Path

import pytest

from llama_c4.config.errors import DataError
from llama_c4.data.cache import MIXED_LAYOUT
from llama_c4.data.sources.source import build_source
from tests.data.mixed_cache import configure, interrupt, prepare_cache, read_source, use_folder
from tests.data.small_corpus import shard_bytes
from tests.data.sorted_corpus import LETTERS, draw_texts, measure_shares, read_texts, write_file
from tests.data.sources.hub_server import connect

SPLITS = ("train", "validation")
ORDERS = [[], ["data.validation_tokens=100000"], ["data.shuffle_documents=0"]]


@pytest.fixture(autouse=True)
def _workspace(tmp_path, monkeypatch):
    use_folder(tmp_path, monkeypatch)


def draw_corpus(large_bytes, *, count=24, small_bytes=1000, position=0):
    """Draw small texts of one size, and a large one with its own letters."""
    texts = [text[:small_bytes] for text in draw_texts(0, LETTERS[1], count=count, words=small_bytes // 2)]
    (pattern,) = draw_texts(1, LETTERS[0], count=1, words=1000)
    large = (pattern * (large_bytes // len(pattern) + 1))[: large_bytes - 1] + "a"
    texts = [text[:-1] + "g" for text in texts]
    texts.insert(position, large)
    return texts


def write_texts(texts):
    for index, text in enumerate(texts):
        write_file(Path(f"in/{index:02}.txt"), [text])


def read_splits(data, **options):
    return [read_source(data, split, **options) for split in SPLITS]


@pytest.mark.parametrize("overrides", ORDERS, ids=str)
@pytest.mark.parametrize("position", [0, 7, 24])
def test_dominant_file_has_its_share_of_both_splits(position, overrides):
    texts = draw_corpus(16_000, position=position)
    write_texts(texts)
    train, validation = read_splits(configure("files", *overrides))
    assert sorted(train) == sorted(text[: len(text) * 19 // 20] for text in texts)
    assert sorted(validation) == sorted(text[len(text) * 19 // 20 :] for text in texts)


@pytest.mark.parametrize("overrides", ORDERS, ids=str)
def test_small_rows_stay_whole_next_to_a_dominant_one(overrides):
    large, *small = draw_corpus(20_000, count=600, small_bytes=50)
    write_file(Path("in/rows.jsonl"), [large, *small])
    train, validation = read_splits(configure("files", *overrides))
    assert Counter(train + validation) == Counter([large[:19_000], large[19_000:], *small])
    assert large[:19_000] in train and large[19_000:] in validation
    assert len(validation) == pytest.approx(30, abs=15)  # three standard deviations


def test_copies_of_a_small_document_are_held_out_like_other_documents():
    write_file(Path("in/rows.jsonl"), [*draw_corpus(5000, count=0), *["a footer"] * 200])
    assert [texts.count("a footer") for texts in read_splits(configure("files"))] == [190, 10]


def test_book_that_is_cut_into_few_pieces_has_its_share_of_both_splits():
    write_texts(draw_corpus(1_100_000, small_bytes=7000, position=1))
    for split_texts in read_splits(configure("files")):
        book_bytes = sum(len(text) for text in split_texts if "a" in text)
        assert book_bytes / sum(map(len, split_texts)) == pytest.approx(1_100_000 / 1_268_000, abs=0.001)


@pytest.mark.parametrize(
    ("large_bytes", "count", "overrides", "is_uneven"),
    [
        (1000, 24, [], False),  # equally large files
        (3000, 27, [], False),  # exactly a tenth
        (3001, 27, [], True),
        (16_000, 19, [], True),
        (16_000, 18, [], False),  # few documents give their ends in layout 3
        (16_000, 0, [], False),
        (6000, 24, ["data.holdout_every=10"], False),  # twice the share of validation
        (6001, 24, ["data.holdout_every=10"], True),
        (16_000, 24, ["data.holdout_fraction=0.1"], False),
        (16_000, 24, ["data.validation_files=in/03.txt"], False),
    ],
    ids=str,
)
def test_only_an_uneven_corpus_gets_layout_4(large_bytes, count, overrides, is_uneven):
    write_texts(draw_corpus(large_bytes, count=count))
    data = configure("files", *overrides)
    assert build_source(data)._describe_layout() == {"layout": 4 if is_uneven else 3}
    assert (read_splits(data) != read_splits(data, layout=MIXED_LAYOUT)) == is_uneven


@pytest.mark.parametrize(("limit", "layout"), [(40_000, 4), (39_999, 3), (17_000, 3)])
def test_large_corpus_is_never_uneven(limit, layout, monkeypatch):
    monkeypatch.setattr("llama_c4.data.sources.files.MAX_UNEVEN_BYTES", limit)
    monkeypatch.setattr("llama_c4.data.sources.uneven.MAX_UNEVEN_BYTES", limit)
    write_texts(draw_corpus(16_000))
    assert build_source(configure("files"))._describe_layout() == {"layout": layout}


def test_even_corpus_keeps_its_manifest_and_its_interrupted_preparation():
    write_texts(draw_corpus(1000))
    data = configure("files")
    expected = prepare_cache(data, MIXED_LAYOUT, cache_dir="expected")
    interrupt(data, MIXED_LAYOUT)
    first_shard = next(Path("cache.partial").glob("train-00000*"))
    written_ns = first_shard.stat().st_mtime_ns
    assert prepare_cache(data).manifest == expected.manifest
    assert Path("cache", first_shard.name).stat().st_mtime_ns == written_ns


def test_uneven_cache_records_its_layout_and_a_stored_one_keeps_layout_3():
    write_texts(draw_corpus(16_000))
    data = configure("files")
    interrupt(data, MIXED_LAYOUT)
    cache = prepare_cache(data)
    assert cache.layout == 4
    assert [measure_shares(texts)[0] for texts in read_texts(cache)] == pytest.approx([0.4, 0.4], abs=0.01)
    lines, warnings = build_source(data).summarize(cache)
    assert any("5% of each large document" in line for line in lines) and not warnings

    prepare_cache(data, MIXED_LAYOUT, cache_dir="stored", train_tokens=1000)
    stored = prepare_cache(data, cache_dir="stored")
    assert stored.layout == 3
    assert measure_shares(read_texts(stored)[0])[0] == 0


@pytest.mark.slow
@pytest.mark.parametrize("packing", ["null", "64000"])
def test_uneven_cache_is_resumed_and_extended(packing):
    write_texts(draw_corpus(16_000))
    data = configure("files", f"data.longest_document={packing}")
    expected = prepare_cache(data, cache_dir="expected")
    assert expected.layout == 4
    interrupt(data, train_tokens=20_000)
    prepare_cache(data, train_tokens=20_000)
    assert shard_bytes(prepare_cache(data)) == shard_bytes(expected)


@pytest.mark.parametrize(("source", "suffix"), [("hub", "txt"), ("hub", "jsonl"), ("remote", "parquet")])
def test_hub_rejects_a_dominant_document_in_a_new_cache(source, suffix):
    texts = draw_corpus(16_000)
    if suffix == "txt":
        write_texts(texts)
    else:
        write_file(Path(f"in/train.{suffix}"), texts)
    with connect(Path("in").absolute()):
        with pytest.raises(DataError, match=r"40% .* data=files"):
            read_source(configure(source), "validation")
        assert read_source(configure(source), "validation", MIXED_LAYOUT)


@pytest.mark.parametrize(("large_bytes", "has_validation"), [(1000, False), (1_100_000, False), (16_000, True)])
def test_hub_accepts_an_even_corpus_a_text_that_is_cut_and_a_validation_split(large_bytes, has_validation):
    write_file(Path("in/train.jsonl"), draw_corpus(large_bytes))
    if has_validation:
        Path("in/validation.jsonl").write_text(json.dumps({"text": "held out"}))
    data = configure("hub")
    assert read_splits(data) == read_splits(data, layout=MIXED_LAYOUT)
