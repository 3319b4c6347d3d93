"""Prepare folders that other tools wrote, and check the splits and the report."""

import gzip
import json
import os
import pickle
import random
import re
import shlex
from collections.abc import Iterable
from pathlib import Path

import datasets
import numpy as np
import pyarrow
import pytest
from pyarrow import ipc

from llama_c4.config.errors import ConfigError, DataError
from llama_c4.data.cache import PROVENANCE_FILE, TokenCache, read_provenance
from llama_c4.data.cache_match import check_cache, find_source_changes
from llama_c4.data.preparation import overlap as overlap_module
from llama_c4.data.preparation.partial_cache import WorkingFolder
from llama_c4.data.sources.dataset_folder import FileSelection
from llama_c4.data.sources.files import FilesSource
from llama_c4.data.token_files import read_vocab_size, write_token_file
from llama_c4.data.tokenization.tokenizer import load_cached_tokenizer
from llama_c4.run.checks.data import open_run_inputs
from llama_c4.run.compose import compose_config
from llama_c4.run.preparation import run_preparation
from tests.data.small_corpus import documents_of

Capture = pytest.CaptureFixture[str]
BASE = [
    "model=tiny",
    "model.vocab_size=260",
    "model.context_length=16",
    "data.prepare_processes=1",
    "logging.progress=off",
]
FILES = ("data=files", "data.files=in", "data.shuffle_documents=0")
HUB = ("data=hub", "data.dataset=./in", "data.shuffle_documents=0")
TOKENS = ("data=tokens", "data.files=in")
both_sources = pytest.mark.parametrize("source", [FILES, HUB], ids=["files", "hub"])


@pytest.fixture(autouse=True)
def _workspace(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(datasets.config, "HF_DATASETS_CACHE", str(tmp_path / "hf"))
    Path("in").mkdir()


def prepare(*overrides: str) -> TokenCache:
    config = compose_config([*BASE, *overrides])
    run_preparation(config, verify=False, overrides=[*BASE, *overrides])
    return TokenCache.open(config.data.cache_dir)


def texts(name: str, count: int = 20) -> list[str]:
    return [f"Document {number} of {name}." for number in range(count)]


def write_rows(*names: str, rows: Iterable[str] | None = None) -> None:
    for name in names:
        path = Path("in", name)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("".join(json.dumps({"text": text}) + "\n" for text in rows or texts(name)))


def decode(cache: TokenCache) -> list[list[str]]:
    """Return the training and the validation documents."""
    tokenizer = load_cached_tokenizer(cache.path, cache.manifest["tokenizer"])
    tokens = (split.read(0, split.num_tokens) for split in (cache.train, cache.validation))
    return [[tokenizer.decode(ids) for ids in documents_of(split, tokenizer.eos_id)] for split in tokens]


CARD = """configs:
- config_name: default
  data_files:
  - {split: train, path: b.jsonl}
  - {split: valid, path: a.jsonl}
  - {split: test, path: c.jsonl}
"""


@pytest.mark.slow
@both_sources
@pytest.mark.parametrize(
    ("card", "names"),
    [
        ("", ["train/0.jsonl", "dev/0.jsonl", "test/0.jsonl"]),
        ("", [f"data/{split}-00000-of-00001.jsonl" for split in ("train", "validation", "test")]),
        (CARD, ["b.jsonl", "a.jsonl", "c.jsonl"]),
    ],
    ids=["folders", "shards", "card"],
)
def test_repository_matches_load_dataset(source: tuple[str, ...], card: str, names: list[str], capsys: Capture) -> None:
    write_rows(*names)
    Path("in/README.md").write_text(f"---\nlicense: mit\n{card}---\n# Corpus\n")
    for name in ("LICENSE", "make_train.py", "dataset_infos.json", ".gitattributes"):
        Path("in", name).write_text("{}")
    expected = datasets.load_dataset("./in")
    cache = prepare(*source)
    assert decode(cache) == [list(expected[split]["text"]) for split in ("train", "valid" if card else "validation")]
    skipped = {names[2], "README.md", "LICENSE", "make_train.py", "dataset_infos.json"}
    assert read_provenance(cache.path)["skipped_files"].keys() == skipped
    report = capsys.readouterr().out
    assert all(part in report for part in (*skipped, "train: 20 documents", "validation: 20 documents", "0 of 20"))
    assert prepare(*source).identity == cache.identity


@pytest.mark.slow
@both_sources
def test_saved_dataset_dict_keeps_its_splits(source: tuple[str, ...]) -> None:
    splits = {name: datasets.Dataset.from_dict({"text": texts(name)}) for name in ("test", "val", "train", "extra")}
    datasets.DatasetDict(splits).save_to_disk("in", num_shards=dict.fromkeys(splits, 2))
    datasets.load_from_disk("in").map(lambda row: {"text": "cached next to the data"})
    assert decode(prepare(*source)) == [texts("train"), texts("val")]
    if source == FILES:
        cache = prepare(*source, "data.validation_files=in/test", "data.cache_dir=other")
        assert decode(cache) == [texts("train"), texts("test")]


@pytest.mark.slow
@both_sources
def test_saved_dataset_is_read_without_its_metadata(source: tuple[str, ...]) -> None:
    datasets.Dataset.from_dict({"text": texts("a"), "id": range(20)}).save_to_disk("in")
    train, validation = decode(prepare(*source, "data.holdout_every=2"))
    assert [texts("a").index(text) // 2 for text in validation] == list(range(10))
    assert train == [text for text in texts("a") if text not in validation]
    Path("in/state.json").write_text("{")
    with pytest.raises(DataError, match="save_to_disk"):
        prepare(*source, "data.holdout_every=2")


@pytest.mark.slow
def test_arrow_file_format_is_read() -> None:
    table = pyarrow.table({"text": texts("a")})
    with ipc.new_file("in/a.arrow", table.schema) as writer:
        writer.write_table(table, 7)
    assert decode(prepare(*FILES)) == [texts("a")[1:], texts("a")[:1]]


@pytest.mark.slow
@pytest.mark.parametrize(
    "source",
    [
        (*HUB, "data.dataset_files=*.jsonl"),
        ("data=c4_files", "data.files=in/*", "data.validation_files=in/dev.jsonl", "data.tokenizer=train", FILES[2]),
    ],
)
def test_globs_do_not_train_on_held_out_files(source: tuple[str, ...]) -> None:
    write_rows("train.jsonl", "dev.jsonl", "test.jsonl")
    assert decode(prepare(*source)) == [texts("train.jsonl"), texts("dev.jsonl")]


@pytest.mark.slow
def test_files_that_datasets_ignores_are_reported(capsys: Capture) -> None:
    write_rows("boats.jsonl", "train_journeys.jsonl")
    assert prepare(*HUB, "data.holdout_every=10").train.num_documents == 18
    assert "data.dataset_files): 1 file (boats.jsonl)" in capsys.readouterr().out
    assert prepare(*FILES).train.num_documents == 38


@pytest.mark.slow
def test_edited_local_dataset_is_rejected() -> None:
    write_rows("train.jsonl", "val.jsonl")
    cache = prepare(*HUB)
    write_rows("train.jsonl")
    assert prepare(*HUB).identity == cache.identity
    for name in ("TRAIN.jsonl", "another size"):
        write_rows("train.jsonl", rows=texts(name))
        with pytest.raises(DataError, match=r"train\.jsonl"):
            prepare(*HUB)
    assert "train.jsonl" in find_source_changes(cache, compose_config([*BASE, *HUB]).data)[0]


@pytest.mark.slow
def test_legacy_cache_of_a_newer_dataset_warns(capsys: Capture) -> None:
    write_rows("train.jsonl", "val.jsonl")
    (prepare(*HUB).path / PROVENANCE_FILE).unlink()
    os.utime("in/val.jsonl", (2**32, 2**32))
    prepare(*HUB)
    assert "val.jsonl is newer" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "cp1252"])
@pytest.mark.parametrize("name", ["train.txt", "train.jsonl"])
def test_local_dataset_must_be_utf8(name: str, encoding: str) -> None:
    word = "café" if encoding == "cp1252" else "cafe"
    Path("in", name).write_text(f'{{"text": "{word}"}}\n' * 4, encoding)
    with pytest.raises(DataError, match="Save the text as UTF-8"):
        prepare(*HUB, "data.holdout_every=2")


@pytest.mark.slow
def test_split_names_can_be_disabled() -> None:
    write_rows("a.jsonl", "blood_test.jsonl")
    cache = prepare(*FILES, "data.split_by_name=false")
    assert cache.train.num_documents == 38
    assert prepare(f"data.cache_dir={cache.path}").identity == cache.identity
    with pytest.raises(DataError, match="split_by_name"):
        check_cache(cache, compose_config([*BASE, *FILES]).data, vocab_size=260)


def read_advice(error: pytest.ExceptionInfo[DataError]) -> list[str]:
    (overrides,) = re.findall(r"`llama-c4 prepare ([^`]+)`", str(error.value))
    return shlex.split(overrides)


@pytest.mark.slow
@pytest.mark.parametrize("provenance", [None, '{"legacy": true}'])
def test_version_0_1_cache_trains_and_verifies_but_is_not_extended(provenance: str | None, capsys: Capture) -> None:
    write_rows("train.jsonl", "dev.jsonl")
    settings = [*FILES, f"data.cache_dir={Path.cwd()}/old", "loader=v1", "training.batch_tokens=64"]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("llama_c4.data.sources.files.select_by_name", lambda names, **_: FileSelection(train=list(names)))
        old = prepare(*settings, "data.train_tokens=700")
    (old.path / PROVENANCE_FILE).unlink()
    if provenance is not None:
        (old.path / PROVENANCE_FILE).write_text(provenance)

    short_run = [*BASE, *settings, "training.total_tokens=512"]
    assert run_preparation(compose_config(short_run), verify=True) == 0
    capsys.readouterr()
    assert open_run_inputs(compose_config(short_run), short_run).cache.identity == old.identity
    assert "(dev.jsonl)" in capsys.readouterr().err

    with pytest.raises(DataError, match="cannot be extended") as refusal:
        prepare(*settings)
    long_run = [*BASE, *settings, "training.total_tokens=1024"]
    with pytest.raises(DataError) as shortage:
        open_run_inputs(compose_config(long_run), long_run)
    for error in (refusal, shortage):
        new = prepare(*read_advice(error))
        assert decode(new) == [texts("train.jsonl"), texts("dev.jsonl")]
    assert TokenCache.open(old.path, verify=True).identity == old.identity

    write_rows("dev.jsonl", rows=texts("DEV.jsonl"))
    with pytest.raises(DataError, match=r"dev\.jsonl .* changed"):
        run_preparation(compose_config(short_run), verify=True)


@pytest.mark.slow
def test_resuming_does_not_reuse_an_outdated_validation_split() -> None:
    write_rows("train.jsonl")
    with pytest.MonkeyPatch.context() as patch, pytest.raises(ZeroDivisionError):
        patch.setattr("llama_c4.data.preparation.partial_cache.WorkingFolder.publish", lambda *_: 1 / 0)
        prepare(*FILES)
    write_rows("val.jsonl")
    assert decode(prepare(*FILES)) == [texts("train.jsonl"), texts("val.jsonl")]


@pytest.mark.slow
@pytest.mark.parametrize("packing", ["null", "8"])
def test_duplicates_across_splits_are_rejected(packing: str, capsys: Capture) -> None:
    write_rows("a.jsonl", rows=texts("a", 50))
    Path("in/a.jsonl.gz").write_bytes(gzip.compress(Path("in/a.jsonl").read_bytes()))
    with pytest.raises(DataError, match=r"data.max_duplicates=0.5: .* 5 validation"):
        prepare(*FILES, f"data.longest_document={packing}")
    assert not list(Path("outputs/caches").iterdir())
    prepare(*FILES, f"data.longest_document={packing}", "data.max_duplicates=1")
    report, warnings = capsys.readouterr()
    assert "100.0%" in report and "a.jsonl.gz" in warnings
    assert ("data.longest_document=null" in report) == (packing != "null")


@pytest.mark.slow
def test_overlap_matches_a_set_comparison(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(overlap_module, "_CHUNK_BYTES", 6)
    rng = random.Random(0)
    for _ in range(30):
        streams = {name: "".join(rng.choices("ab ", k=90)) for name in "tv"}
        for name, stream in streams.items():
            Path(f"{name}0").write_text(stream[:41], "utf-16-le")
            Path(f"{name}1").write_text(stream[41:], "utf-16-le")
        train, validation = (stream.split() for stream in streams.values())
        shared = [document for document in validation if document in train]
        share = len("".join(shared)) / len("".join(validation))
        overlap = overlap_module.measure_overlap([Path("t0"), Path("t1")], [Path("v0"), Path("v1")], ord(" "))
        assert overlap == overlap_module.Overlap(len(train), len(validation), len(shared), share)


@pytest.mark.slow
def test_single_text_is_split_by_lines_or_at_its_tail(capsys: Capture) -> None:
    lines = ["漢" * number for number in range(1, 21)]
    Path("in/input.txt").write_text("\n".join(lines), "utf-8")
    with pytest.raises(DataError, match=r"data.separator='' did not split.*data.separator=\\n"):
        prepare(*FILES, "data.separator=")
    assert decode(prepare(*FILES, r"data.separator=\n", "data.cache_dir=lines")) == [lines[1:], lines[:1]]
    assert not capsys.readouterr().err
    (head,), (tail,) = decode(prepare(*FILES, "data.holdout_fraction=0.1", "data.separator=%", "data.holdout_every=3"))
    assert head + tail == "\n".join(lines) and len(tail.encode()) == pytest.approx(65, abs=3)
    warnings = capsys.readouterr().err
    assert "data.separator='%'" in warnings and "data.holdout_every=3" in warnings
    write_rows("val.jsonl")
    with pytest.raises(DataError, match=r"data.holdout_fraction=0.1: .*val.jsonl"):
        prepare(*FILES, "data.holdout_fraction=0.1", "data.cache_dir=other")


@pytest.mark.slow
def test_nanogpt_folder_is_read_as_a_stream() -> None:
    tokens = np.random.default_rng(0).integers(60, size=1000, dtype=np.uint16)
    tokens[:900].tofile("in/train.bin")
    tokens[900:].tofile("in/val.bin")
    Path("in/meta.pkl").write_bytes(pickle.dumps({"vocab_size": 65}))
    Path("in/input.txt").write_text("text")
    cache = prepare(*TOKENS, "model.vocab_size=65")
    assert [*cache.train.read(0, 900), *cache.validation.read(0, 100)] == tokens.tolist()
    with pytest.raises(DataError, match=r"model.vocab_size=65"):
        prepare(*TOKENS, "model.vocab_size=64")
    with pytest.raises(ConfigError, match=r"data.document_begin=null"):
        prepare(*TOKENS, "data.longest_document=8")
    with pytest.raises(DataError, match="data=tokens"):
        prepare(*FILES)
    Path("in/train.bin").rename("in/corpus.bin")
    with pytest.raises(DataError, match=r"data.raw_tokens=true"):
        prepare(*TOKENS)
    assert prepare(*TOKENS, "data.raw_tokens=true").train.num_tokens == 900
    for content in (tokens.astype("<u4").tobytes(), tokens.tobytes()[:-1], b""):
        Path("in/val.bin").write_bytes(content)
        with pytest.raises(DataError, match=r"val.bin"):
            prepare(*TOKENS, "data.raw_tokens=true", "data.cache_dir=other")


@pytest.mark.parametrize("protocol", range(pickle.HIGHEST_PROTOCOL + 1))
def test_metadata_is_never_unpickled(protocol: int) -> None:
    class MakesFolder:
        def __reduce__(self) -> tuple[object, ...]:
            return os.mkdir, ("unpickled",)

    path, content = Path("meta.pkl"), pickle.dumps({"itos": MakesFolder(), "vocab_size": 50257}, protocol)
    path.write_bytes(content)
    assert read_vocab_size(path) == 50257 and not Path("unpickled").exists()
    for length in range(len(content) - 3):
        path.write_bytes(content[:length])
        with pytest.raises(DataError, match=r"meta.pkl"):
            read_vocab_size(path)


@pytest.mark.parametrize("location", ["in", "in/*.bin", "in/edu_train_*.bin"])
def test_llmc_shards_have_any_prefix(location: str, capsys: Capture) -> None:
    for token, name in enumerate(["train_2", "train_10", "val_0", "test_0"], start=1):
        write_token_file(f"in/edu_{name}.bin", np.array([0, *[token] * 67]))
    cache = prepare("data=fineweb10b", f"data.files={location}", "data.document_begin=0")
    assert cache.train.read(0, cache.train.num_tokens).tolist() == [0, *[1] * 16, 0, *[2] * 16]
    assert cache.validation.read(0, cache.validation.num_tokens).tolist() == [0, *[3] * 67]
    assert "102 of 136 tokens read (75.0%); data.longest_document=null" in capsys.readouterr().out


@pytest.mark.slow
def test_packed_cache_is_not_extended_with_another_tokenizer(monkeypatch: pytest.MonkeyPatch) -> None:
    write_rows("a.jsonl", rows=["first", "zzz yyy xxx " * 3, *texts("a", 50)])
    prepare(*FILES, "data.longest_document=8", "data.train_tokens=50")
    monkeypatch.setattr("llama_c4.data.tokenization.text_pieces.SAMPLE_BYTES", 1)
    with pytest.raises(DataError, match=r"data.tokenizer=train"):
        prepare(*FILES, "data.longest_document=8")


@pytest.mark.slow
@both_sources
def test_hub_cache_snapshot_of_symbolic_links_is_read(source: tuple[str, ...]) -> None:
    Path("in/README.md").write_text(f"---\n{CARD}---\n")
    write_rows("a.jsonl", "b.jsonl", "c.jsonl")
    for number, path in enumerate(sorted(Path("in").iterdir())):
        path.rename(f"blob{number}")
        path.symlink_to(f"../blob{number}")
    cache = prepare(*source)
    assert decode(cache) == [texts("b.jsonl"), texts("a.jsonl")]
    assert read_provenance(cache.path)["skipped_files"].keys() == {"README.md", "c.jsonl"}


@pytest.mark.slow
def test_version_0_1_preparation_starts_again() -> None:
    write_rows("train.jsonl", "val.jsonl")
    with pytest.MonkeyPatch.context() as patch, pytest.raises(ZeroDivisionError):
        patch.setattr("llama_c4.data.sources.files.select_by_name", lambda names, **_: FileSelection(train=list(names)))
        patch.setattr(FilesSource, "_identify_validation_files", lambda _: None)
        patch.setattr(WorkingFolder, "publish", lambda *_: 1 / 0)
        prepare(*FILES)
    assert prepare(*FILES).identity == prepare(*FILES, "data.cache_dir=uninterrupted").identity
