"""A corpus of few documents gives validation their ends, accepted duplicates are kept, and any edit is noticed."""

import random
import shutil
from collections import Counter
from dataclasses import replace
from pathlib import Path

import pytest

from llama_c4.commands.main import main
from llama_c4.config.errors import CacheMismatchError, DataError
from llama_c4.data.cache import FIRST_MIXED_LAYOUT, TokenCache
from llama_c4.data.cache_match import compare_cache, find_source_changes
from llama_c4.data.sources.source import build_source
from llama_c4.results.runs.run_summary import merge_runs, read_run
from llama_c4.run.compose import compose_config
from tests.data.mixed_cache import configure, interrupt, prepare_cache, read_source, use_folder
from tests.data.small_corpus import shard_bytes
from tests.data.sorted_corpus import LETTERS, draw_texts, measure_shares, read_texts, write_file

TOY_RUN = """model=tiny model.num_layers=1 model.hidden_size=16 model.num_heads=1 model.intermediate_size=32
    model.context_length=32 model.vocab_size=260 runtime=cpu logger=none data=files data.files=in
    data.prepare_processes=1 training.batch_tokens=128 training.total_tokens=512 lr_schedule.warmup_steps=2
    evaluation.subset_blocks=8 evaluation.samples=0""".split()  # noqa: SIM905


@pytest.fixture(autouse=True)
def _workspace(tmp_path, monkeypatch):
    use_folder(tmp_path, monkeypatch)


def write_texts(count, *, paragraphs=20):
    """Write one plain text per source, and return the texts."""
    for index in range(count):
        write_file(Path(f"in/{index:02}.txt"), draw_texts(index, LETTERS[index % 4], count=paragraphs, words=20))
    return [path.read_text() for path in sorted(Path("in").iterdir())]


def write_sums(*, modulus=31, count=4000):
    """Write a task that is sampled with replacement, and return its documents."""
    rng = random.Random(0)
    pairs = [(rng.randrange(modulus), rng.randrange(modulus)) for _ in range(count)]
    sums = [f"{left}+{right}={(left + right) % modulus}" for left, right in pairs]
    write_file(Path("in/sums.jsonl"), sums)
    return sums


@pytest.mark.parametrize("count", [1, 4, 19])
@pytest.mark.parametrize("overrides", [[], ["data.validation_tokens=100000"], ["data.shuffle_documents=0"]])
def test_few_documents_each_give_their_end_to_validation(count, overrides):
    texts = write_texts(count)
    data = configure("files", *overrides)
    ends = [int(len(text) * 0.95) for text in texts]
    assert sorted(read_source(data, "train")) == sorted(text[:end] for text, end in zip(texts, ends, strict=True))
    assert sorted(read_source(data, "validation")) == sorted(text[end:] for text, end in zip(texts, ends, strict=True))


@pytest.mark.parametrize(("count", "every"), [(20, 20), (4, 4)])
def test_enough_documents_stay_whole(count, every):
    texts = write_texts(count)
    data = configure("files", f"data.holdout_every={every}")
    validation = read_source(data, "validation")
    assert len(validation) == 1
    assert sorted(validation + read_source(data, "train")) == sorted(texts)


def test_validation_files_leave_few_documents_whole():
    texts = write_texts(3)
    Path("in/02.txt").rename("in/valid.txt")
    data = configure("files")
    assert sorted(read_source(data, "train")) == sorted(texts[:2])
    assert read_source(data, "validation") == texts[2:]


def test_layout_2_holds_out_the_first_of_few_documents():
    texts = write_texts(4)
    assert read_source(configure("files"), "validation", FIRST_MIXED_LAYOUT) == texts[:1]


@pytest.mark.slow
def test_validation_samples_one_long_sorted_text():
    paragraphs = []
    for index, letters in enumerate(LETTERS):
        paragraphs += draw_texts(index, letters, count=2800, words=20)
    write_file(Path("in/book.txt"), paragraphs)
    text = Path("in/book.txt").read_text()
    assert 2**20 < len(text) < 1.2e6  # the size of Tiny Shakespeare
    train, validation = (read_source(configure("files"), split) for split in ("train", "validation"))
    assert Counter("".join(train + validation)) == Counter(text)
    assert len("".join(validation)) == pytest.approx(len(text) / 20, rel=0.01)
    assert measure_shares(validation) == pytest.approx([0.25] * 4, abs=0.07)  # a piece is a sixteenth


def test_separator_that_leaves_one_document_is_rejected():
    write_texts(1, paragraphs=2)
    with pytest.raises(DataError, match=r"data\.separator='---' did not split"):
        read_source(configure("files", "data.separator=---"), "train")
    assert len(read_source(configure("files", "data.separator=''"), "train")) == 2


@pytest.mark.slow
@pytest.mark.parametrize(("count", "holdout"), [(4, "the last 5% of each document"), (20, "one of every 20 documents")])
def test_summary_lists_shared_files_under_neither_split(count, holdout):
    write_texts(count, paragraphs=3)
    data = configure("files")
    lines, warnings = build_source(data).summarize(prepare_cache(data))
    assert not warnings
    assert not any(".txt" in line for line in lines if line.startswith(("train:", "validation:")))
    assert any(line.startswith(f"source of both splits: {count} files") for line in lines)
    assert any(line.endswith(holdout) for line in lines)


@pytest.mark.slow
@pytest.mark.parametrize("source", ["files", "hub"])
def test_accepted_duplicates_are_kept_and_a_mismatch_is_rejected(source):
    sums = write_sums()
    data = configure(source)
    with pytest.raises(DataError, match=r"data\.max_duplicates=1\b"):
        prepare_cache(data)

    kept = prepare_cache(data, max_duplicates=1.0)
    train, validation = read_texts(kept)
    assert Counter(train + validation) == Counter(sums)
    assert not compare_cache(kept, compose_config(["data.cache_dir=cache"]).data, vocab_size=257)
    assert "max_duplicates" in "".join(compare_cache(kept, data, vocab_size=257))
    with pytest.raises(CacheMismatchError, match="max_duplicates"):
        prepare_cache(data)


@pytest.mark.slow
def test_limits_below_1_share_a_cache_that_skips_duplicates():
    write_sums(count=400)
    data = configure("files")
    cache = prepare_cache(data)
    train, validation = read_texts(cache)
    assert cache.manifest["splits"]["train"]["duplicates"]["skipped"]
    assert set(train).isdisjoint(validation)
    assert prepare_cache(data, max_duplicates=0.9).identity == cache.identity
    with pytest.raises(CacheMismatchError, match="max_duplicates"):
        prepare_cache(data, max_duplicates=1.0)


def test_copies_of_documents_after_the_end_of_validation_stay_in_training():
    write_sums(count=400)
    data = configure("files", "data.validation_tokens=40", "data.max_duplicates=0.9")
    train, validation = read_texts(prepare_cache(data))
    unused = set(read_source(data, "validation")) - set(validation)  # the reader runs ahead of the writer
    expected = [text for text in read_source(data, "train") if text not in validation]
    assert unused.intersection(expected)
    assert Counter(train) == Counter(expected)


@pytest.mark.slow
def test_cache_that_keeps_duplicates_resumes_and_extends():
    write_sums()
    data = configure("files", "data.max_duplicates=1")
    expected = shard_bytes(prepare_cache(data, cache_dir="whole"))
    interrupt(data)
    assert shard_bytes(prepare_cache(data)) == expected
    assert not prepare_cache(data, cache_dir="extended", train_tokens=10_000).train.complete
    assert shard_bytes(prepare_cache(data, cache_dir="extended")) == expected


@pytest.mark.slow
def test_layout_2_skips_accepted_duplicates_also_when_extended():
    write_sums(count=1500)
    data = configure("files", "data.max_duplicates=1")
    prepare_cache(data, FIRST_MIXED_LAYOUT, train_tokens=1000)
    cache = prepare_cache(data)
    train, validation = read_texts(cache)
    assert cache.train.complete
    assert set(train).isdisjoint(validation)
    for limit in (0.5, 1.0):
        assert not compare_cache(cache, replace(data, max_duplicates=limit), vocab_size=257)


@pytest.mark.slow
def test_runs_on_kept_duplicates_are_rebuilt_and_not_pooled():
    write_sums(count=400)
    for seed, (name, limit) in enumerate([("skipped", 0.5), ("kept", 1), ("kept2", 1)]):
        overrides = [*TOY_RUN, f"data.cache_dir=cache{limit}", f"data.max_duplicates={limit}"]
        assert main(["prepare", *overrides]) == 0
        assert main(["train", *overrides, f"run.name={name}", f"runtime.seed={seed}"]) == 0
    skipped, kept, kept2 = merge_runs(read_run(Path("outputs", name)) for name in ("skipped", "kept", "kept2"))
    assert skipped.recipe != kept.recipe == kept2.recipe
    assert main(["runs", "outputs"]) == 0

    shutil.rmtree("cache1")
    assert main(["prepare", "--config-path", "outputs/kept"]) == 0
    assert TokenCache.open("cache1").identity == kept.environment["cache_identity"]


@pytest.mark.slow
def test_edit_among_many_files_is_noticed():
    Path("in").mkdir()
    for index in range(1001):
        Path(f"in/{index}.txt").write_text(f"document {index}")
    data = configure("files")
    cache = prepare_cache(data)
    Path("in/7.txt").touch()
    assert not find_source_changes(cache, data)
    Path("in/700.txt").write_text("DOCUMENT 700")
    (change,) = find_source_changes(cache, data)
    assert "700.txt" in change
