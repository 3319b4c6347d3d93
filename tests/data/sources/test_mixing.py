"""Every stretch of training, the validation split and the tokenizer's text are samples of a sorted corpus."""

import gzip
import itertools
import json
import random
import shutil
import tracemalloc
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import datasets
import pyarrow
import pytest
from pyarrow import ipc, parquet

from llama_c4.config.errors import DataError
from llama_c4.data.cache import FIRST_MIXED_LAYOUT, IN_ORDER_LAYOUT, MIXED_LAYOUT
from llama_c4.data.cache_match import find_source_changes
from llama_c4.data.preparation.prepare import prepare
from llama_c4.data.sources.disk_share import count_text_bytes, estimate_disk_share
from llama_c4.data.sources.documents import ReadProgress
from llama_c4.data.sources.source import build_source
from tests.data.mixed_cache import configure, interrupt, prepare_cache, read_source, use_folder
from tests.data.small_corpus import shard_bytes
from tests.data.sorted_corpus import LETTERS, draw_texts, measure_shares, read_texts, write_file
from tests.data.sources.hub_server import connect

SHARDS_PER_SOURCE = {"file per source": (1, 1), "shards": (3, 20), "many files": (40, 70)}
DRAWN_CASES = [
    *itertools.product(["files", "hub"], ["file per source", "shards", "one file"]),
    ("files", "compressed file"),
    ("files", "alternating"),
    ("remote", "compressed file"),
    ("remote", "many files"),
    pytest.param("hub", "compressed file", marks=pytest.mark.release),
    pytest.param("hub", "alternating", marks=pytest.mark.release),
    pytest.param("remote", "file per source", marks=pytest.mark.release),
    pytest.param("remote", "one file", marks=pytest.mark.release),
    pytest.param("remote", "alternating", marks=pytest.mark.release),
]
both_sources = pytest.mark.parametrize("source", ["files", "hub"])


@pytest.fixture(autouse=True)
def _workspace(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    use_folder(tmp_path, monkeypatch)
    with connect(tmp_path / "in"):
        yield


def write_sources(suffix: str = "jsonl", count: int = 200) -> None:
    for index, letters in enumerate(LETTERS):
        write_file(Path(f"in/train-{index}.{suffix}"), draw_texts(index, letters, count=count, words=20))


def draw_sources(rng: random.Random, *, alternate: bool) -> list[list[str]]:
    """Draw two to four sources that differ in size and in the length of their documents."""
    num_sources = rng.choice([2, 4]) if alternate else rng.randint(2, 4)  # a divisor of the holdout's stride is worst
    sources = []
    for letters in LETTERS[:num_sources]:
        words = rng.randint(10, 30)
        count = 8000 // num_sources if alternate else rng.randint(20_000, 80_000) // words
        sources.append(draw_texts(rng.getrandbits(32), letters, count=count, words=words))
    return sources


def draw_corpus(rng: random.Random, arrangement: str, source: str) -> list[str]:
    """Write a corpus in drawn formats, and return its documents."""
    suffixes = ["jsonl", "jsonl.gz", "json", "parquet"]
    if source != "remote":
        suffixes.append("arrow")
    suffix = "jsonl.gz" if arrangement == "compressed file" else rng.choice(suffixes)
    sources = draw_sources(rng, alternate=arrangement == "alternating")
    groups = zip(*sources, strict=True) if arrangement == "alternating" else sources
    corpus = list(itertools.chain.from_iterable(groups))
    if arrangement not in SHARDS_PER_SOURCE:
        write_file(Path(f"in/train.{suffix}"), corpus)
        return corpus

    for index, texts in enumerate(sources):
        if source == "files":  # `datasets` reads only one format
            suffix = rng.choice(suffixes)
        num_shards = rng.randint(*SHARDS_PER_SOURCE[arrangement])
        for shard in range(num_shards):
            start = shard * len(texts) // num_shards
            end = (shard + 1) * len(texts) // num_shards
            write_file(Path(f"in/train-{index}-{shard:02}.{suffix}"), texts[start:end])
    return corpus


@pytest.mark.slow
@pytest.mark.parametrize(("source", "arrangement"), DRAWN_CASES)
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.release) for seed in range(1, 6))])
def test_sorted_corpus_is_sampled_evenly_and_reproducibly(seed: int, arrangement: str, source: str) -> None:
    rng = random.Random(f"{seed} {arrangement} {source}")
    corpus = draw_corpus(rng, arrangement, source)
    validation_tokens = rng.choice([None, 10_000])
    data = replace(configure(source), validation_tokens=validation_tokens)
    cache = prepare_cache(data)

    train, validation = read_texts(cache)
    held_out = read_source(data, "validation")  # the cache may need only some of them
    assert Counter(train + held_out) == Counter(corpus)
    assert Counter(validation) <= Counter(held_out)
    assert validation_tokens is not None or len(validation) == len(held_out)
    assert len(train) == pytest.approx(0.95 * len(corpus), rel=0.01)
    text = "".join(train)
    tenths = [text[index * len(text) // 10 : (index + 1) * len(text) // 10] for index in range(10)]
    for sample in (*tenths, "".join(held_out)):
        assert measure_shares([sample]) == pytest.approx(measure_shares(corpus), abs=0.1)
    # 10,000 tokens are a random sample of about 50 documents, whose shares have a standard deviation of about 0.05.
    assert measure_shares(validation) == pytest.approx(measure_shares(corpus), abs=0.2)

    data = replace(data, cache_dir="in steps")
    interrupt(data, train_tokens=100_000)
    part = prepare_cache(data, train_tokens=100_000)  # each of up to 80 lanes can lag by a held-out document
    assert measure_shares(read_texts(part)[0]) == pytest.approx(measure_shares(corpus), abs=0.1)
    assert shard_bytes(prepare_cache(data, prepare_processes=2)) == shard_bytes(cache)


@both_sources
def test_both_splits_have_every_source(source: str) -> None:
    write_sources()
    data = configure(source)
    for sample in (read_source(data, "train")[:80], read_source(data, "validation")):
        assert measure_shares(sample) == pytest.approx([0.25] * 4, abs=0.1)


@pytest.mark.parametrize("suffix", ["parquet", "arrow"])
def test_table_with_one_group_is_mixed(suffix: str) -> None:
    texts = [text for letters in LETTERS for text in draw_texts(0, letters, count=701, words=20)]
    write_file(Path("in/val.jsonl"), ["held out"])
    table = pyarrow.table({"text": texts})
    if suffix == "parquet":
        parquet.write_table(table, "in/train.parquet")
    else:
        with ipc.new_file("in/train.arrow", table.schema) as writer:
            writer.write_table(table)
    train = read_source(configure("files"), "train")
    assert sorted(train) == sorted(texts)
    for sample in (train[:200], train[-200:]):
        assert measure_shares(sample) == pytest.approx([0.25] * 4, abs=0.1)


@pytest.mark.parametrize(("source", "suffix"), [("files", "jsonl.gz"), ("files", "json"), ("hub", "csv")])
def test_each_of_twenty_undivided_files_is_read_from_the_start(source: str, suffix: str) -> None:
    for index in range(20):
        texts = [f"{index} {text}" for text in draw_texts(index, LETTERS[0], count=200, words=20)]
        write_file(Path(f"in/train-{index}.{suffix}"), texts)
    data = configure(source, "data.validation_tokens=1000")
    for split in ("train", "validation"):
        assert len({text.split()[0] for text in read_source(data, split)[:60]}) == 20


@pytest.mark.parametrize("suffix", ["csv", "csv.gz"])
def test_file_with_a_large_unused_column_lasts_as_long_as_the_others(suffix: str) -> None:
    Path("in").mkdir()
    for index, markup in enumerate(["x", "x" * 900]):
        lines = [f"{index} {text},{markup}" for text in draw_texts(index, LETTERS[0], count=500, words=20)]
        content = "\n".join(["text,html", *lines]).encode()
        Path(f"in/train-{index}.{suffix}").write_bytes(gzip.compress(content) if "gz" in suffix else content)
    sources = [int(text.split()[0]) for text in read_source(configure("hub"), "train")]
    for sample in (sources[:100], sources[-100:]):
        assert sum(sample) / 100 == pytest.approx(0.5, abs=0.1)


def test_rows_with_timestamps_add_up_to_the_size_of_their_file(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(datasets.config, "HF_UPDATE_DOWNLOAD_COUNTS", False)
    rows = [{"text": text, "date": "2021-03-04T05:06:07Z"} for text in draw_texts(0, LETTERS[0], count=500, words=10)]
    path = Path("train.jsonl")
    size = path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    with path.open("rb") as file:
        share = estimate_disk_share(file, path.name, size)
    streamed = datasets.load_dataset("json", data_files=str(path), streaming=True, split="train")
    assert share.per_text_byte * sum(map(count_text_bytes, streamed)) == pytest.approx(size, rel=0.03)


def test_files_of_one_document_are_mixed() -> None:
    for index in range(40):
        write_file(Path(f"in/train-{index}.txt"), draw_texts(index, LETTERS[index // 10], count=100, words=20))
    write_file(Path("in/val.txt"), ["held out"])
    assert measure_shares(read_source(configure("files"), "train")[:12]) == pytest.approx([0.25] * 4, abs=0.1)


@pytest.mark.slow
def test_long_texts_are_held_once() -> None:
    text = "hello world\n\n" * 100_000
    for index in range(8):
        write_file(Path(f"in/train-{index}.txt"), [text])
    write_file(Path("in/val.txt"), ["held out"])
    documents = build_source(configure("files")).documents("train", ReadProgress(0))
    tracemalloc.start()
    try:
        next(documents)
        held_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
        documents.close()
    assert held_bytes < 1.3 * 8 * len(text)


def test_tokenizer_is_trained_on_every_source(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("llama_c4.data.tokenization.text_pieces.SAMPLE_BYTES", 8000)
    write_sources()
    prepare(configure("files"), vocab_size=340, context_length=16, train_tokens_needed=None, progress=False)
    merges = json.loads(Path("cache/tokenizer.json").read_text())["model"]["merges"]
    assert min(measure_shares(["".join(merge) for merge in merges])) > 0.1


@pytest.mark.parametrize("holdout", ["data.holdout_every=10", "data.holdout_fraction=0.1"])
def test_long_texts_are_cut_and_mixed(holdout: str) -> None:
    for index, letters in enumerate(LETTERS[:2]):
        write_file(Path(f"in/{index}.txt"), draw_texts(index, letters, count=60, words=5000))
    data = configure("files", holdout)
    train, validation = read_source(data, "train"), read_source(data, "validation")
    assert measure_shares(train[:10]) == pytest.approx([0.5, 0.5, 0, 0], abs=0.11)
    assert measure_shares(validation) == pytest.approx([0.5, 0.5, 0, 0], abs=0.11)
    assert sum(map(len, train + validation)) == sum(path.stat().st_size for path in Path("in").iterdir())


def test_document_below_a_megabyte_stays_whole() -> None:
    text = "word\n" * 199_999 + "end"
    write_file(Path("in/train.txt"), [text])
    write_file(Path("in/val.txt"), ["held out"])
    assert read_source(configure("files"), "train") == [text]


@pytest.mark.parametrize(
    ("separator", "joint"),
    [("", "\n\n"), ("", "\r\n\r\n\r\n"), (r"\n", "\r\n"), ("---", "\n---\n"), ("<s>", "<s>"), ("<s>", " <s>\n")],
)
def test_blocks_have_the_documents_of_the_whole_file(separator: str, joint: str) -> None:
    texts = draw_texts(0, "abcé漢", count=400, words=20)
    Path("in").mkdir()
    Path("in/a.txt").write_bytes(joint.join(texts).encode("utf-8-sig"))
    data = replace(configure("files"), separator=separator)
    train = read_source(data, "train")
    validation = read_source(data, "validation")
    assert [texts.index(text) // 20 for text in validation] == list(range(20))
    assert sorted(train + validation) == sorted(texts)
    assert max(map(texts.index, train[:19])) > 200


@both_sources
def test_no_shuffling_keeps_the_order(source: str) -> None:
    texts = draw_texts(0, LETTERS[0], count=400, words=20)
    write_file(Path("in/train.jsonl"), texts)
    data = configure(source, "data.shuffle_documents=0")
    validation = read_source(data, "validation")
    assert [texts.index(text) // 20 for text in validation] == list(range(20))
    assert read_source(data, "train") == [text for text in texts if text not in validation]


@pytest.mark.parametrize(
    ("source", "suffix"), [("files", "jsonl.gz"), ("hub", "csv"), ("remote", "jsonl.gz"), ("remote", "csv")]
)
@pytest.mark.slow
def test_one_sorted_file_that_cannot_be_divided_is_sampled(source: str, suffix: str) -> None:
    texts = [text for letters in LETTERS for text in draw_texts(0, letters, count=500, words=10)]
    write_file(Path(f"in/train.{suffix}"), texts)
    data = configure(source, "data.validation_tokens=1000")
    train, validation = read_source(data, "train"), read_source(data, "validation")
    assert Counter(train + validation) == Counter(texts)
    for sample in (train[:100], train[-100:], validation[:50]):
        assert measure_shares(sample) == pytest.approx([0.25] * 4, abs=0.15)


def test_sorted_text_whose_blank_lines_contain_a_space_is_sampled() -> None:
    texts = [text for letters in LETTERS for text in draw_texts(0, letters, count=300, words=10)]
    write_file(Path("in/train.txt"), ["\n \n".join(texts)])
    data = replace(configure("files"), separator=r"\n\n")
    train = read_source(data, "train")
    assert Counter(train + read_source(data, "validation")) == Counter(texts)
    assert measure_shares(train[:100]) == pytest.approx([0.25] * 4, abs=0.1)


@pytest.mark.slow
@both_sources
@pytest.mark.parametrize("num_sources", [4, 5])
@pytest.mark.parametrize("overrides", [[], ["data.validation_tokens=100000"], ["data.shuffle_documents=0"]], ids=str)
def test_validation_has_each_of_the_sources_that_alternate(source: str, num_sources: int, overrides: list[str]) -> None:
    write_file(Path("in/train.jsonl"), [f"{index % num_sources} {index}" for index in range(8000)])
    validation = read_source(configure(source, *overrides), "validation")
    counts = Counter(int(text.split()[0]) for text in validation)
    shares = [counts[index] / len(validation) for index in range(num_sources)]
    assert shares == pytest.approx([1 / num_sources] * num_sources, abs=0.08)  # over 3 standard deviations of 400 draws


@pytest.mark.slow
def test_small_sources_among_a_thousand_remote_files_appear_from_the_start() -> None:
    file_counts = [330, 40, 150, 40, 215, 40, 194]
    for index, count in enumerate(file_counts):
        first = Path(f"in/train-{index}-000.jsonl")
        write_file(first, [f"{index} {row}" for row in range(200)])
        for number in range(1, count):
            shutil.copy(first, f"in/train-{index}-{number:03}.jsonl")
    with closing(build_source(configure("remote")).documents("train", ReadProgress(0))) as documents:
        counts = Counter(int(document.text.split()[0]) for document in itertools.islice(documents, 2000))
    shares = [counts[index] / 2000 for index in range(7)]
    assert shares == pytest.approx([count / 1009 for count in file_counts], abs=1 / 64)


def test_bad_row_is_located_in_its_file() -> None:
    write_sources()
    write_file(Path("in/val.jsonl"), ["held out"])
    with Path("in/train-2.jsonl").open("a") as file:
        file.write("{}\n" * 5)
    with pytest.raises(DataError, match=r"train-2.jsonl: 5 of 205 rows.* row 201"):
        read_source(configure("files"), "train")


def test_local_hub_text_keeps_its_line_breaks() -> None:
    write_file(Path("in/train.txt"), ["One line,\nanother.", "A second verse."])
    write_file(Path("in/validation.txt"), ["held out"])
    assert read_source(configure("hub"), "train") == ["One line,\nanother.\n\nA second verse."]


@both_sources
def test_validation_documents_are_skipped_and_counted(source: str) -> None:
    texts = draw_texts(0, LETTERS[0], count=322, words=20)
    write_file(Path("in/train.jsonl"), texts[:300] + texts[:5])
    write_file(Path("in/validation.jsonl"), texts[:18] + texts[300:])
    data = configure(source)
    with pytest.raises(DataError, match=r"data.max_duplicates=0.3: .* 18 validation"):
        prepare_cache(data, max_duplicates=0.3)
    interrupt(data)
    cache = prepare_cache(data)
    assert sorted(read_texts(cache)[0]) == sorted(texts[18:300])
    duplicates = cache.manifest["splits"]["train"]["duplicates"]
    assert (duplicates["skipped"], duplicates["validation"]) == (23, 18)


@both_sources
@pytest.mark.parametrize("layout", [IN_ORDER_LAYOUT, FIRST_MIXED_LAYOUT, MIXED_LAYOUT])
def test_edited_and_added_files_are_found(source: str, layout: int, monkeypatch: pytest.MonkeyPatch) -> None:
    write_sources(count=30)
    corpus_bytes = sum(path.stat().st_size for path in Path("in").iterdir())
    monkeypatch.setattr("llama_c4.data.cache_differences._MAX_HASHED_BYTES", corpus_bytes)
    data = configure(source)
    cache = prepare_cache(data, layout)
    assert find_source_changes(cache, data) == []

    edited = Path("in/train-0.jsonl")
    edited.write_text(edited.read_text().replace("a", "b"))
    assert "train-0.jsonl" in find_source_changes(cache, data)[0]
    shutil.copy(edited, "in/train-00.jsonl")
    assert "train-00.jsonl" in find_source_changes(cache, data)[0]


@pytest.mark.slow
def test_copy_of_a_long_validation_text_is_found() -> None:
    for name in ("train", "val"):
        write_file(Path(f"in/{name}.txt"), draw_texts(0, LETTERS[0], count=50, words=5000))
    with pytest.raises(DataError, match=r"data.max_duplicates=0.5: .*100.0%"):
        prepare_cache(configure("files", "data.shard_tokens=4000000"))


@pytest.mark.slow
def test_mixed_cache_keeps_its_validation_split_and_its_files() -> None:
    write_sources()
    data = configure("files", "data.validation_tokens=1000")
    prepare_cache(data, train_tokens=20_000)
    with pytest.raises(DataError, match=r"data.validation_tokens=2000: .*data.validation_tokens=1000"):
        prepare_cache(data, validation_tokens=2000)
    extended = prepare_cache(data, train_tokens=40_000, validation_tokens=500)
    assert shard_bytes(extended) == shard_bytes(prepare_cache(data, train_tokens=40_000, cache_dir="at once"))
    shutil.copy("in/train-0.jsonl", "in/train-9.jsonl")
    with pytest.raises(DataError, match=r"train-9.jsonl"):
        prepare_cache(data)


@pytest.mark.slow
@both_sources
@pytest.mark.parametrize("packing", ["null", "64"])
@pytest.mark.parametrize("layout", [IN_ORDER_LAYOUT, FIRST_MIXED_LAYOUT])
def test_existing_or_half_prepared_cache_keeps_its_layout(source: str, packing: str, layout: int) -> None:
    write_sources()
    data = configure(source, f"data.longest_document={packing}")
    expected = prepare_cache(data, layout, cache_dir="expected")
    assert expected.manifest.get("layout") == (None if layout == IN_ORDER_LAYOUT else layout)
    interrupt(data, layout, train_tokens=30_000)
    shutil.copytree("cache.partial", "other.partial")
    prepare_cache(data, train_tokens=30_000)
    assert shard_bytes(prepare_cache(data)) == shard_bytes(expected)
    assert prepare_cache(data, cache_dir="other", shuffle_seed=1).layout == MIXED_LAYOUT
