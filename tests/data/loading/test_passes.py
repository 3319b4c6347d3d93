"""Multi-pass training: each pass has a different order, and resuming is exact at any position."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch

from llama_c4.config.errors import CheckpointError, DataError
from llama_c4.data.batch import split_among_workers
from llama_c4.data.cache import TokenCache
from llama_c4.data.cache_match import find_capacity_error
from llama_c4.data.loading.loader import SequenceStream, build_stream
from llama_c4.data.loading.shuffle_order import count_required_tokens
from tests.data.small_cache import CONTEXT_LENGTH, SHARD_TOKENS, TRAIN_TOKENS, markov, write_cache
from tests.data.small_corpus import configuration

SEED = 3
SEQUENCES = 32
"""Sequences per pass over the small cache: 129 tokens in sequences of 4 targets."""
V1 = {"loader": "v1", "shuffle_group_size": None, "buffer_size_mib": 1, "prefetch": False}


@pytest.fixture(scope="module")
def cache(tmp_path_factory: pytest.TempPathFactory) -> TokenCache:
    """A cache of an exhausted source, whose token ids equal their positions."""
    tokens = np.arange(TRAIN_TOKENS, dtype=np.uint16)
    folder = tmp_path_factory.mktemp("data") / "cache"
    return write_cache(folder, train=tokens, vocab_size=TRAIN_TOKENS, complete=True)


def open_stream(cache: TokenCache, total_sequences: int, **data: object) -> SequenceStream:
    settings = markov(cache, **data)
    device = torch.device("cpu")
    return build_stream(
        settings, cache, context_length=CONTEXT_LENGTH, seed=SEED, total_sequences=total_sequences, device=device
    )


def read_sequence_indices(stream: SequenceStream, first: int, count: int) -> list[int]:
    return (stream.batch(first, count).tokens[:, 0] // CONTEXT_LENGTH).tolist()


def shuffled(items: list[int], *entropy: int) -> list[int]:
    return [items[i] for i in np.random.default_rng(np.random.SeedSequence(entropy)).permutation(len(items))]


def expected_v2(k: int) -> list[int]:
    """Compute the reference order of pass k: groups of two shards in file order, each shuffled."""
    groups = [[b for b in range(SEQUENCES) if b * CONTEXT_LENGTH // (2 * SHARD_TOKENS) == g] for g in range(6)]
    return [sequence for g, group in enumerate(groups) for sequence in shuffled(group, SEED, 1, g, *([k] if k else []))]


@pytest.mark.parametrize("prefetch", [True, False])
def test_v2_reshuffles_each_group_in_every_pass(cache: TokenCache, prefetch: bool) -> None:
    stream = open_stream(cache, 80, passes=3, prefetch=prefetch)
    actual = [sequence for first in range(0, 80, 5) for sequence in read_sequence_indices(stream, first, 5)]
    assert actual == [*expected_v2(0), *expected_v2(1), *expected_v2(2)][:80]
    assert len({tuple(expected_v2(k)) for k in range(3)}) == 3


def test_v1_reshuffles_ranges_and_sequences_in_every_pass(cache: TokenCache, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("llama_c4.data.loading.shuffle_order.MIB", 2 * 10 * CONTEXT_LENGTH)  # ranges of ten sequences
    actual = read_sequence_indices(open_stream(cache, 80, passes=3, **V1), 0, 80)
    ranges = [list(range(first, min(first + 10, SEQUENCES))) for first in range(0, SEQUENCES, 10)]
    expected = []
    for k in range(3):
        pass_key = [k] if k else []
        for r in shuffled([0, 1, 2, 3], SEED, 0, *pass_key):
            expected += shuffled(ranges[r], SEED, 1, r, *pass_key)
    assert actual == expected[:80]


@pytest.mark.parametrize("loader", [{}, V1], ids=["v2", "v1"])
def test_resume_from_any_position(cache: TokenCache, loader: dict[str, object]) -> None:
    whole = open_stream(cache, 80, passes=3, **loader)
    expected = read_sequence_indices(whole, 0, 80)
    for cursor in (1, 31, 32, 33, 70):
        resumed = open_stream(cache, 80, passes=3, **loader)
        resumed.load_state_dict(whole.state_dict(cursor))
        assert read_sequence_indices(resumed, cursor, 80 - cursor) == expected[cursor:]


@pytest.mark.parametrize("loader", [{}, V1], ids=["v2", "v1"])
def test_extra_passes_do_not_change_the_first_pass(cache: TokenCache, loader: dict[str, object]) -> None:
    once, thrice = (open_stream(cache, 20, passes=passes, **loader) for passes in (1, 3))
    assert read_sequence_indices(once, 0, 20) == read_sequence_indices(thrice, 0, 20)
    assert "pass_blocks" not in once.state_dict(0)


def test_single_pass_run_can_be_extended_to_several_passes(cache: TokenCache) -> None:
    once, thrice = open_stream(cache, SEQUENCES), open_stream(cache, 96, passes=3)
    thrice.load_state_dict(once.state_dict(SEQUENCES))
    assert read_sequence_indices(thrice, 0, SEQUENCES) == read_sequence_indices(once, 0, SEQUENCES)
    open_stream(cache, 128, passes=4).load_state_dict(thrice.state_dict(96))


@pytest.mark.parametrize("loader", [{}, V1], ids=["v2", "v1"])
def test_resume_on_an_extended_cache_keeps_the_pass_length(loader: dict[str, object], tmp_path: Path) -> None:
    tokens = np.arange(2 * TRAIN_TOKENS, dtype=np.uint16)
    small = write_cache(tmp_path / "small", train=tokens[:TRAIN_TOKENS], vocab_size=300)
    ancestors = ((small.identity, TRAIN_TOKENS),)
    grown = write_cache(tmp_path / "cache", train=tokens, vocab_size=300, ancestors=ancestors, complete=True)
    original = open_stream(small, 80, passes=3, **loader)
    expected = read_sequence_indices(original, 0, 80)
    state = original.state_dict(33)
    for _ in range(2):  # the second time from a state of the grown cache
        resumed = open_stream(grown, 80, passes=3, **loader)
        resumed.load_state_dict(state)
        assert read_sequence_indices(resumed, 33, 47) == expected[33:]
        state = resumed.state_dict(33)
    if not loader:
        with pytest.raises(CheckpointError, match=r"data\.passes=5\b"):
            open_stream(grown, 120, passes=3).load_state_dict(state)
        open_stream(grown, 120, passes=5).load_state_dict(state)


def test_workers_share_every_pass(cache: TokenCache) -> None:
    stream = open_stream(cache, 96, passes=3)
    rows = split_among_workers(stream.batch(28, 8), 2)
    first = (rows.tokens[:, :, 0] // CONTEXT_LENGTH).tolist()
    sequences = read_sequence_indices(stream, 28, 8)
    assert first == [sequences[0::2], sequences[1::2]]


def test_corpus_shorter_than_a_sequence_is_reported_without_suggesting_passes(cache, tmp_path):
    length = 2 * cache.train.num_tokens
    error = find_capacity_error(cache, configuration(tmp_path), needed_sequences=1, context_length=length)
    assert "exhausted" in error
    assert "data.passes" not in error


@pytest.mark.parametrize("needed", [33, 64, 65, 1000])
def test_exhausted_corpus_error_suggests_the_minimum_passes(cache: TokenCache, needed: int, tmp_path: Path) -> None:
    data = markov(cache)  # for a Markov source, the hint is a longer chain instead
    text = replace(configuration(tmp_path), shard_tokens=data.shard_tokens, shuffle_group_size=data.shuffle_group_size)
    error = find_capacity_error(cache, text, needed_sequences=needed, context_length=CONTEXT_LENGTH)
    assert error is not None
    passes = int(error.split("set data.passes=")[1].split()[0])
    open_stream(cache, needed, passes=passes).close()
    with pytest.raises(DataError, match="training tokens"):
        open_stream(cache, needed, passes=passes - 1)


def test_two_passes_need_half_of_the_tokens(cache: TokenCache) -> None:
    needed = [
        count_required_tokens(markov(cache, passes=passes, **V1), total_sequences=21, context_length=4)
        for passes in (1, 2, 3)
    ]
    assert needed == [85, 45, 29]
