"""Matching a cache to a config and a token budget: the reported differences and the suggested overrides."""

import re
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from llama_c4.config.errors import DataError
from llama_c4.config.schema import C4Config, C4FilesConfig, MarkovConfig, SampleConfig
from llama_c4.data.cache import TokenCache
from llama_c4.data.cache_match import check_cache, find_capacity_error
from llama_c4.data.loading.loader import build_stream
from llama_c4.data.preparation.cache_tokenizer import compare_tokenizer
from llama_c4.data.preparation.prepare import prepare
from tests.data.preparation.setups import markov
from tests.data.small_corpus import EOS, VOCAB_SIZE, run, write_corpus

T = 8


@pytest.fixture
def data(tmp_path: Path) -> C4FilesConfig:
    return write_corpus(tmp_path)


def as_hub(data: C4FilesConfig, **changes: Any) -> C4Config:
    shared = {key: value for key, value in vars(data).items() if key not in ("name", "files", "validation_files")}
    changes = {"dataset": "allenai/c4", "dataset_config": "en", "revision": "0" * 40, **changes}
    return C4Config(name="c4", **{**shared, **changes})


def test_cache_matches_its_config_without_the_source_files(data: C4FilesConfig) -> None:
    cache = run(data)
    check_cache(cache, data, vocab_size=VOCAB_SIZE)
    check_cache(cache, replace(data, files="/gone", tokenizer="/gone/tokenizer.json"), vocab_size=VOCAB_SIZE)


@pytest.mark.parametrize(
    ("changes", "vocab_size", "difference"),
    [
        ({"shuffle_seed": 1}, VOCAB_SIZE, "shuffle.seed: 42 in the cache, 1 requested"),
        ({}, 300, "vocab_size: 320 in the cache, 300 requested"),
        ({"tokenizer": "train"}, VOCAB_SIZE, "tokenizer.origin: file in the cache, train requested"),
        (
            {"tokenizer": "owner/name", "tokenizer_revision": "1" * 40},
            VOCAB_SIZE,
            "tokenizer.origin: file in the cache, owner/name requested",
        ),
    ],
)
def test_every_difference_is_listed(
    data: C4FilesConfig, changes: dict[str, Any], vocab_size: int, difference: str
) -> None:
    cache = run(data)
    with pytest.raises(DataError, match=re.escape(difference) + r"(.|\n)*another data\.cache_dir"):
        check_cache(cache, replace(data, **changes), vocab_size=vocab_size)


@pytest.mark.slow
def test_different_corpus_is_rejected(data: C4FilesConfig, tmp_path: Path) -> None:
    cache = run(data)
    sample = {key: value for key, value in vars(data).items() if key not in ("name", "files", "validation_files")}
    others = [
        as_hub(data),
        SampleConfig(name="sample", document_bytes=2000, holdout_every=20, **sample),
        markov(tmp_path),
    ]
    for other in others:
        with pytest.raises(DataError, match=rf"source.kind: c4_files in the cache, {other.name} requested"):
            check_cache(cache, other, vocab_size=VOCAB_SIZE)


def test_synthetic_cache_does_not_match_a_text_config(data: C4FilesConfig, tmp_path: Path) -> None:
    chain = markov(tmp_path)
    cache = prepare(chain, vocab_size=64, context_length=T, train_tokens_needed=None, progress=False)
    check_cache(cache, chain, vocab_size=64)
    with pytest.raises(DataError, match=r"tokenizer: none .*cache"):
        check_cache(cache, data, vocab_size=64)


def test_hub_tokenizer_is_compared_by_commit_or_fingerprint(
    data: C4FilesConfig, monkeypatch: pytest.MonkeyPatch
) -> None:
    commit = "5" * 40
    record = {"origin": "owner/name", "revision": commit, "fingerprint": "f" * 64, "eos_token": EOS}
    requested = replace(data, tokenizer="owner/name", tokenizer_revision=commit)
    assert compare_tokenizer({"tokenizer": record}, requested, fetch=True) == []
    other = replace(requested, tokenizer_revision="6" * 40)
    assert compare_tokenizer({"tokenizer": record}, other, fetch=False) == [
        f"tokenizer.revision: {commit} in the cache, {'6' * 40} requested"
    ]
    monkeypatch.setattr("llama_c4.data.preparation.cache_tokenizer.download_tokenizer", lambda *_: (b"{}", "6" * 40))
    [difference] = compare_tokenizer({"tokenizer": record}, other, fetch=True)
    assert re.match(r"tokenizer\.fingerprint: f{12} .*cache.* 44136fa355b3 ", difference)


def stream_capacity(data: C4FilesConfig | MarkovConfig, cache: TokenCache) -> int:
    """Count the sequences that the loader can deliver."""
    import torch

    stream = build_stream(data, cache, context_length=T, seed=1, total_sequences=1, device=torch.device("cpu"))
    try:
        return stream.capacity
    finally:
        stream.close()


@pytest.mark.parametrize("train_tokens", [None, 3100])
def test_capacity_matches_the_loader(data: C4FilesConfig, train_tokens: int | None) -> None:
    cache = run(data, train_tokens=train_tokens)
    capacity = stream_capacity(data, cache)
    assert find_capacity_error(cache, data, needed_sequences=capacity, context_length=T) is None
    assert find_capacity_error(cache, data, needed_sequences=capacity + 1, context_length=T) is not None


def format_command(changes: Mapping[str, Any]) -> str:
    """Format a prepare command with overrides."""
    return " ".join(["llama-c4 prepare model=tiny", *(f"{key}={value}" for key, value in changes.items())])


@pytest.mark.slow
def test_suggested_command_prepares_enough_tokens(data: C4FilesConfig) -> None:
    cache = run(data, train_tokens=1100)
    needed = 180
    error = find_capacity_error(cache, data, needed_sequences=needed, context_length=T, command=format_command)
    assert error is not None
    match = re.search(
        r"`llama-c4 prepare model=tiny data.train_tokens=(\d+)`, or set (\S+ )*training.total_tokens=(\d+)", error
    )
    assert match is not None
    assert int(match[3]) == stream_capacity(data, cache) * T
    larger = run(data, train_tokens=int(match[1]))
    assert find_capacity_error(larger, data, needed_sequences=needed, context_length=T) is None


def test_suggested_budget_is_divisible_among_workers(data: C4FilesConfig) -> None:
    cache = run(data, train_tokens=1100)
    sequences = stream_capacity(data, cache)
    workers = sequences // 2 + 1
    error = find_capacity_error(cache, data, needed_sequences=180, context_length=T, num_workers=workers)
    assert error is not None and error.endswith(f" training.total_tokens={workers * T}")
    assert sequences % workers


def test_zero_budget_is_never_suggested(data: C4FilesConfig) -> None:
    error = find_capacity_error(run(data, train_tokens=900), data, needed_sequences=1, context_length=T)
    assert error is not None and re.search(r"training tokens \w+ 0\b.*`llama-c4 prepare", error) and "set " not in error


def test_hub_cache_is_extended_without_extra_overrides(data: C4FilesConfig) -> None:
    cache = run(data, train_tokens=1100)
    hub = as_hub(data, train_tokens=None)
    error = find_capacity_error(cache, hub, needed_sequences=180, context_length=T, command=format_command)
    assert error is not None
    assert "`llama-c4 prepare model=tiny`, or set" in error


@pytest.mark.slow
def test_exhausted_corpus_error_suggests_a_budget_that_fits(data: C4FilesConfig) -> None:
    cache = run(data)
    error = find_capacity_error(cache, data, needed_sequences=10_000, context_length=T)
    assert error is not None
    assert f" {cache.train.num_tokens} training tokens" in error
    assert "corpus is exhausted" in error
    assert f"training.total_tokens={stream_capacity(data, cache) * T}" in error
    assert "llama-c4 prepare" not in error


def test_larger_synthetic_corpus_needs_another_folder(tmp_path: Path) -> None:
    data = markov(tmp_path)
    cache = prepare(data, vocab_size=64, context_length=T, train_tokens_needed=None, progress=False)
    error = find_capacity_error(cache, data, needed_sequences=500, context_length=T)
    assert error is not None
    match = re.search(r"`llama-c4 prepare … data.train_tokens=(\d+) data.cache_dir=(\S+)`", error)
    assert match is not None
    assert match[2] != data.cache_dir
    larger = replace(data, train_tokens=int(match[1]), cache_dir=match[2])
    larger_cache = prepare(larger, vocab_size=64, context_length=T, train_tokens_needed=None, progress=False)
    assert find_capacity_error(larger_cache, larger, needed_sequences=500, context_length=T) is None
