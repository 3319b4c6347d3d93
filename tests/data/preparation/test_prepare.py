"""Preparation gives the documents' tokens for any process count, and reuses, extends or rejects existing caches."""

import json
import os
from collections import Counter
from contextlib import AbstractContextManager
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from llama_c4.config.errors import DataError
from llama_c4.config.schema import C4Config, C4FilesConfig
from llama_c4.data.cache import MANIFEST_FILE, TokenCache
from llama_c4.data.preparation import text_split
from llama_c4.data.preparation.prepare import prepare
from llama_c4.data.sources import text as text_source
from llama_c4.data.sources.markov import MarkovChain
from llama_c4.data.tokenization import encode_pool
from llama_c4.data.tokenization.encode_pool import Encoder
from llama_c4.data.tokenization.tokenizer import Tokenizer, train_tokenizer
from tests.control_groups import show_groups
from tests.data.preparation.setups import markov
from tests.data.small_corpus import (
    EOS,
    VOCAB_SIZE,
    documents_of,
    run,
    shard_bytes,
    text,
    tokenizer,
    write_corpus,
    write_rows,
)


@pytest.fixture
def data(tmp_path: Path) -> C4FilesConfig:
    return write_corpus(tmp_path)


def read_tokens(cache: TokenCache, split: str = "train") -> np.ndarray:
    whole = getattr(cache, split)
    return whole.read(0, whole.num_tokens)


def ids(text: str) -> list[int]:
    return tokenizer().encoder.encode([text.encode()])[0].tolist()[:-1]


@pytest.mark.slow
def test_each_document_appears_once_and_validation_keeps_file_order(data: C4FilesConfig) -> None:
    cache = run(data)
    train = documents_of(read_tokens(cache), cache.eos_id or 0)
    assert Counter(map(tuple, train)) == Counter(tuple(ids(text(seed))) for seed in range(60))
    assert train != [ids(text(seed)) for seed in range(60)]
    assert documents_of(read_tokens(cache, "validation"), cache.eos_id or 0) == [
        ids(text(s)) for s in range(1000, 1005)
    ]


def test_process_count_follows_the_cgroup_cpu_limit(
    data: C4FilesConfig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    show_groups(tmp_path, monkeypatch, {"cgroup2/cpu.max": "300000 100000"})
    monkeypatch.setattr(os, "process_cpu_count", lambda: 8)
    process_counts, build = list[int](), text_source.build_encoder

    def counted(tokenizer: Tokenizer, *, processes: int) -> AbstractContextManager[Encoder]:
        process_counts.append(processes)
        return build(tokenizer, processes=1)

    monkeypatch.setattr(text_source, "build_encoder", counted)
    run(data, prepare_processes=None)
    assert process_counts == [3]


@pytest.mark.slow
def test_zero_shuffle_buffer_keeps_file_order(data: C4FilesConfig) -> None:
    cache = run(data, shuffle_documents=0)
    assert documents_of(read_tokens(cache), cache.eos_id or 0) == [ids(text(seed)) for seed in range(60)]


@pytest.mark.slow
def test_the_manifest_counts_documents_tokens_and_bytes(data: C4FilesConfig) -> None:
    cache = run(data)
    assert (cache.train.num_documents, cache.validation.num_documents) == (60, 5)
    assert cache.train.text_bytes == sum(len(text(seed).encode()) for seed in range(60))
    assert cache.train.num_tokens == 60 + sum(len(ids(text(seed))) for seed in range(60))
    assert [shard.num_tokens for shard in cache.train.shards[:-1]] == [500] * (cache.train.num_tokens // 500)
    assert (cache.vocab_size, cache.shard_tokens, cache.entropy_floor) == (VOCAB_SIZE, 500, None)
    assert cache.train.complete
    assert cache.manifest["validation_complete"]
    assert cache.manifest["tokenizer"]["fingerprint"] == tokenizer().fingerprint
    assert [file["name"] for file in cache.manifest["splits"]["train"]["files"]] == [
        f"c4-train.0000{number}-of-01024.json.gz" for number in (0, 1)
    ]


@pytest.mark.slow
def test_empty_documents_are_kept_and_bad_rows_counted_per_file(tmp_path: Path) -> None:
    data = write_corpus(tmp_path)
    name = "c4-train.00002-of-01024.json.gz"
    rows = ["", b'{"text": null}', b"{", b'{"url": "x"}', rb'{"text": "\ud83d"}', b'{"text": "\xff"}', "  ", EOS]
    write_rows(tmp_path / "en" / name, rows)
    cache = run(data, shuffle_documents=0, max_skipped=0.7)
    last = documents_of(read_tokens(cache), cache.eos_id or 0)[60:]
    assert last == [[], ids("  "), ids(EOS)]
    kinds = ["null_text", "not_json", "missing_text", "lone_surrogate", "not_utf8"]
    assert cache.manifest["splits"]["train"]["skipped"] == {name: dict.fromkeys(kinds, 1)}


@pytest.mark.slow
def test_the_bytes_do_not_depend_on_the_number_of_processes(
    data: C4FilesConfig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(encode_pool, "BATCH_DOCUMENTS", 4)
    caches = [run(data, cache_dir=f"{data.cache_dir}-{n}", prepare_processes=n, train_tokens=1800) for n in (1, 4)]
    assert caches[0].identity == caches[1].identity
    assert shard_bytes(caches[0]) == shard_bytes(caches[1])


@pytest.mark.slow
def test_identity_depends_on_content_and_settings_but_not_location(tmp_path: Path) -> None:
    data = write_corpus(tmp_path / "a")
    same, more = write_corpus(tmp_path / "b"), write_corpus(tmp_path / "c", documents=61)
    other = tmp_path / "other.json"
    other.write_bytes(train_tokenizer([text(s) for s in range(9, 60)], vocab_size=VOCAB_SIZE, eos_token=EOS).data)
    identity = run(data).identity
    assert run(same).identity == identity
    others = {
        run(more).identity,
        run(same, cache_dir=f"{tmp_path}/1", shuffle_seed=1).identity,
        run(same, cache_dir=f"{tmp_path}/2", tokenizer=str(other)).identity,
        run(same, cache_dir=f"{tmp_path}/3", shard_tokens=501).identity,
    }
    assert identity not in others
    assert len(others) == 4


@pytest.mark.slow
def test_matching_cache_is_reused_without_workers_or_writes(
    data: C4FilesConfig, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = run(data)
    before = {path: path.stat().st_mtime_ns for path in [first.path, *first.path.iterdir()]}
    monkeypatch.setattr(encode_pool.subprocess, "Popen", None)
    again = run(data, prepare_processes=4)
    assert again.identity == first.identity
    assert {path: path.stat().st_mtime_ns for path in [again.path, *again.path.iterdir()]} == before


@pytest.mark.slow
def test_missing_source_locations_are_written_by_the_next_prepare(data: C4FilesConfig) -> None:
    cache = run(data)
    locations_file = cache.path / "places.json"
    content = locations_file.read_bytes()
    locations_file.unlink()
    assert run(data).identity == cache.identity and locations_file.read_bytes() == content


@pytest.mark.slow
def test_one_process_needs_no_pool(data: C4FilesConfig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(encode_pool.subprocess, "Popen", None)
    assert run(data).train.num_documents == 60


@pytest.mark.slow
def test_reuse_hashes_every_shard(data: C4FilesConfig) -> None:
    shard = run(data).train.shards[3].path
    content = bytearray(shard.read_bytes())
    content[100] ^= 1
    shard.write_bytes(content)
    with pytest.raises(DataError, match=f"{shard.name}: .*sha256"):
        run(data)


def test_verification_builds_nothing(data: C4FilesConfig) -> None:
    def verify() -> TokenCache:
        return prepare(
            data, vocab_size=VOCAB_SIZE, context_length=8, train_tokens_needed=None, verify=True, progress=False
        )

    with pytest.raises(DataError, match=r"no token cache.*`llama-c4 prepare"):
        verify()
    assert not Path(data.cache_dir + ".partial").exists()
    assert run(data).identity == verify().identity


@pytest.mark.slow
def test_split_ends_with_the_document_that_reaches_the_target(data: C4FilesConfig) -> None:
    cache = run(data, train_tokens=1200, validation_tokens=100)
    whole = run(data, cache_dir=f"{data.cache_dir}-whole")
    assert 1200 <= cache.train.num_tokens < 1200 + max(len(ids(text(seed))) for seed in range(60)) + 1
    assert np.array_equal(read_tokens(cache), read_tokens(whole)[: cache.train.num_tokens])
    assert read_tokens(cache)[-1] == cache.eos_id
    assert not cache.train.complete
    assert not cache.manifest["validation_complete"]
    assert run(data).train.complete  # which extends it


@pytest.mark.slow
@pytest.mark.parametrize("steps", [(1200, None), (300, 700, 1500, None), (1000, 1001, 1900), (4000, None)])
def test_extended_cache_matches_a_cache_prepared_at_once(data: C4FilesConfig, steps: tuple[int | None, ...]) -> None:
    earlier: list[TokenCache] = []
    for target in steps:
        earlier.append(run(data, train_tokens=target))
    once = run(data, cache_dir=f"{data.cache_dir}-once", train_tokens=steps[-1])
    extended = earlier[-1]
    assert shard_bytes(extended) == shard_bytes(once)
    assert extended.manifest["splits"] == once.manifest["splits"]
    for cache in earlier[:-1]:  # readers of the shorter cache are unaffected
        cache.verify()
        assert np.array_equal(read_tokens(cache), read_tokens(once)[: cache.train.num_tokens])
        if cache.identity != extended.identity:
            assert extended.ancestors[cache.identity] == cache.train.num_tokens


@pytest.mark.slow
def test_extension_keeps_the_shuffle_byte_limit(data: C4FilesConfig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(text_split, "SHUFFLE_BYTES", 1000)
    once = run(data, cache_dir=f"{data.cache_dir}-once")
    short = run(data, train_tokens=1200)
    monkeypatch.setattr(text_split, "SHUFFLE_BYTES", 900)
    extended = run(data)
    assert shard_bytes(extended) == shard_bytes(once)
    assert extended.manifest["splits"] == once.manifest["splits"]
    assert extended.ancestors[short.identity] == short.train.num_tokens
    assert once.manifest["splits"]["train"]["shuffle_bytes"] == 1000


def test_larger_cache_is_left_unchanged(data: C4FilesConfig) -> None:
    assert run(data, train_tokens=1500).identity == run(data, train_tokens=400, validation_tokens=3).identity


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "difference"),
    [
        ({"shuffle_seed": 7}, "shuffle.seed: 42 in the cache, 7 requested"),
        ({"shuffle_documents": 0}, "shuffle.documents: 20 in the cache, 0 requested"),
        ({"shard_tokens": 600}, "shard_tokens: 500 in the cache, 600 requested"),
        ({"eos_token": "<s>"}, "tokenizer.eos_token: </s> in the cache, <s> requested"),
    ],
)
def test_cache_with_different_settings_is_rejected(
    data: C4FilesConfig, changes: dict[str, Any], difference: str
) -> None:
    run(data)
    with pytest.raises(DataError, match=difference.replace(".", r"\.")):
        run(data, **changes)


@pytest.mark.slow
def test_different_tokenizer_of_equal_size_is_rejected(data: C4FilesConfig) -> None:
    run(data)
    other = train_tokenizer([text(seed) for seed in range(9, 60)], vocab_size=VOCAB_SIZE, eos_token=EOS)
    Path(data.tokenizer).write_bytes(other.data)
    with pytest.raises(
        DataError,
        match=rf"tokenizer.fingerprint: {tokenizer().fingerprint[:12]} in the cache, {other.fingerprint[:12]} ",
    ):
        run(data)


@pytest.mark.slow
def test_smaller_vocab_size_is_rejected(data: C4FilesConfig) -> None:
    for _ in range(2):  # before there is a cache, and with one
        with pytest.raises(DataError, match=r"320.*model\.vocab_size=|vocab_size: 320 .*cache.* 300"):
            prepare(data, vocab_size=300, context_length=8, train_tokens_needed=None, progress=False)
        run(data)


@pytest.mark.slow
def test_new_files_extend_a_partial_cache_but_not_a_complete_cache(tmp_path: Path) -> None:
    data = write_corpus(tmp_path)
    part, whole = run(data, train_tokens=400), run(data, cache_dir=f"{tmp_path}/whole")
    write_rows(tmp_path / "en" / "c4-train.00002-of-01024.json.gz", [text(99)])
    assert run(data).ancestors == {part.identity: part.train.num_tokens}
    with pytest.raises(DataError, match=r"train files: none .*cache.*00002"):
        run(data, cache_dir=str(whole.path))


@pytest.mark.slow
def test_changed_corpus_is_detected_on_extension(tmp_path: Path) -> None:
    data = write_corpus(tmp_path, files=1)
    run(data, train_tokens=1200)  # which ends inside the file
    first = tmp_path / "en" / "c4-train.00000-of-01024.json.gz"
    size = first.stat().st_size
    for seed in range(100, 400):  # other documents, an archive of the same size
        write_rows(first, [text(seed + n) for n in range(60)])
        content = first.read_bytes()
        if len(content) <= size:
            first.write_bytes(content + b"\0" * (size - len(content)))  # zero padding is legal after a gzip member
            break
    with pytest.raises(DataError, match=r"train: .*corpus.*changed"):
        run(data)


@pytest.mark.slow
def test_modified_cached_tokenizer_is_detected(data: C4FilesConfig) -> None:
    cache = run(data)
    (cache.path / "tokenizer.json").write_bytes(tokenizer().data + b" ")
    with pytest.raises(DataError, match=r"cache/tokenizer.json: .*sha256 [0-9a-f]{64}.* [0-9a-f]{64}"):
        run(data)


@pytest.mark.parametrize("rows", [[b""], [b'{"text": null}', b"7"]])
def test_empty_corpus_is_rejected(tmp_path: Path, rows: list[bytes]) -> None:
    data = write_corpus(tmp_path, files=1)
    write_rows(tmp_path / "en" / "c4-train.00000-of-01024.json.gz", rows)
    with pytest.raises(DataError, match=r"data.files=.*: .*no document.*train split"):
        run(data, max_skipped=1.0)
    assert not Path(data.cache_dir).exists()


def test_early_failure_leaves_no_working_folder(data: C4FilesConfig) -> None:
    with pytest.raises(DataError, match="cannot be read"):
        run(data, tokenizer="/none/tokenizer.json")
    assert not Path(data.cache_dir + ".partial").exists()


@pytest.mark.slow
def test_cache_smaller_than_one_sequence_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(DataError, match=r"too few .*model.context_length=100000"):
        prepare(
            write_corpus(tmp_path),
            vocab_size=VOCAB_SIZE,
            context_length=100_000,
            train_tokens_needed=None,
            progress=False,
        )


@pytest.mark.slow
def test_unrelated_folder_is_never_overwritten(data: C4FilesConfig) -> None:
    Path(data.cache_dir).mkdir()
    (Path(data.cache_dir) / "precious").touch()
    with pytest.raises(DataError, match=r"not a .*cache"):
        run(data)
    (Path(data.cache_dir) / "precious").unlink()
    assert run(data).train.num_documents == 60


@pytest.mark.slow
def test_token_budget_limits_a_hub_corpus(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    import datasets

    data = write_corpus(tmp_path)
    rows = [{"text": text(seed)} for seed in range(60)]
    monkeypatch.setattr(datasets, "load_dataset", lambda *_, **__: iter(rows))
    shared = {key: value for key, value in vars(data).items() if key not in ("name", "files", "validation_files")}
    hub = C4Config(name="c4", dataset="allenai/c4", dataset_config="en", revision="0" * 40, **shared)
    cache = prepare(hub, vocab_size=VOCAB_SIZE, context_length=8, train_tokens_needed=900, progress=False)
    assert 900 <= cache.train.num_tokens < 1200
    assert cache.manifest["source"]["revision"] == "0" * 40
    with pytest.raises(DataError, match=r"data\.train_tokens=null"):
        prepare(hub, vocab_size=VOCAB_SIZE, context_length=8, train_tokens_needed=None, progress=False)
    with pytest.raises(DataError, match=r"source\.revision: 0{40} .*cache.* 1{40}"):
        other = replace(hub, revision="1" * 40)
        prepare(other, vocab_size=VOCAB_SIZE, context_length=8, train_tokens_needed=900, progress=False)


@pytest.mark.slow
def test_tokenizer_is_trained_only_on_the_training_split(data: C4FilesConfig) -> None:
    cache = run(data, tokenizer="train")
    expected = train_tokenizer([text(seed) for seed in range(60)], vocab_size=VOCAB_SIZE, eos_token=EOS)
    assert cache.manifest["tokenizer"]["fingerprint"] == expected.fingerprint
    assert (cache.path / "tokenizer.json").read_bytes() == expected.data
    assert run(data, tokenizer="train").identity == cache.identity


def test_markov_cache_stores_the_tokens_and_entropy(tmp_path: Path) -> None:
    chain = MarkovChain(vocab_size=64, successors=4, seed=5)
    cache = prepare(markov(tmp_path), vocab_size=64, context_length=8, train_tokens_needed=9, progress=False)
    assert np.array_equal(read_tokens(cache), np.concatenate(list(chain.tokens("train", 2500))))
    assert np.array_equal(read_tokens(cache, "validation"), np.concatenate(list(chain.tokens("validation", 700))))
    assert (cache.entropy_floor, cache.entropy_std) == (chain.entropy_rate, chain.entropy_std)
    assert (cache.eos_id, cache.train.text_bytes, cache.train.complete) == (None, None, True)


def test_markov_cache_of_a_different_length_is_rejected(tmp_path: Path) -> None:
    prepare(markov(tmp_path), vocab_size=64, context_length=8, train_tokens_needed=9, progress=False)
    with pytest.raises(DataError, match=r"source\.train_tokens: 2500 .*cache.* 3000"):
        prepare(markov(tmp_path, 3000), vocab_size=64, context_length=8, train_tokens_needed=9, progress=False)


@pytest.mark.slow
def test_cache_has_two_bytes_per_token_plus_metadata(data: C4FilesConfig) -> None:
    cache = run(data)
    tokens = cache.train.num_tokens + cache.validation.num_tokens
    assert sum(map(len, shard_bytes(cache).values())) == 2 * tokens
    assert sorted(path.name for path in cache.path.iterdir()) == sorted(
        [*shard_bytes(cache), MANIFEST_FILE, "places.json", "provenance.json", "tokenizer.json"]
    )
    assert json.loads((cache.path / MANIFEST_FILE).read_text()) == cache.manifest
