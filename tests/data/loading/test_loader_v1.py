"""Loader v1 on real files. Ranges have at least 1 MiB: there are 8 ranges of 4 long sequences of 131,072 targets."""

import numpy as np
import pytest
import torch

from llama_c4.config.errors import CheckpointError, DataError
from llama_c4.data.cache import TokenCache
from llama_c4.data.loading.loader import build_stream, open_group_stream
from llama_c4.data.loading.shuffled_stream import ShuffledStream
from tests.data.small_cache import markov, reader_threads, write_cache

CPU = torch.device("cpu")
CONTEXT_LENGTH = 131_072
SEQUENCES = 30


@pytest.fixture(scope="module")
def cache(tmp_path_factory: pytest.TempPathFactory) -> TokenCache:
    """A cache of 30 sequences plus one token, in which sequence i consists of the id i."""
    tokens = np.append(np.repeat(np.arange(SEQUENCES, dtype=np.uint16), CONTEXT_LENGTH), np.uint16(SEQUENCES))
    return write_cache(tmp_path_factory.mktemp("v1") / "cache", train=tokens, shard_tokens=700_001, vocab_size=99)


def open_stream(
    cache: TokenCache, *, total_sequences: int = SEQUENCES, prefetch: bool = False, seed: int | None = 3, mib: int = 1
) -> ShuffledStream:
    data = markov(cache, loader="v1", shuffle_group_size=None, buffer_size_mib=mib, prefetch=prefetch)
    stream = build_stream(
        data, cache, context_length=CONTEXT_LENGTH, seed=seed, total_sequences=total_sequences, device=CPU
    )
    assert isinstance(stream, ShuffledStream)
    return stream


def read_sequence_indices(stream: ShuffledStream, first: int, count: int) -> list[int]:
    batch = stream.batch(first, count)
    sequences = batch.tokens[:, 0]
    assert bool((batch.tokens == sequences[:, None]).all())
    assert torch.equal(batch.targets[:, -1], sequences + 1)
    return sequences.tolist()


@pytest.mark.slow
@pytest.mark.parametrize("prefetch", [False, True])
def test_order_matches_the_definition(cache: TokenCache, prefetch: bool) -> None:
    stream = open_stream(cache, prefetch=prefetch)
    expected = []
    for r in np.random.default_rng(np.random.SeedSequence([3, 0])).permutation(8):
        rows = np.random.default_rng(np.random.SeedSequence([3, 1, int(r)])).permutation(min(4, SEQUENCES - 4 * r))
        expected += [4 * int(r) + int(row) for row in rows]
    actual = [
        sequence
        for first in range(0, SEQUENCES, 7)
        for sequence in read_sequence_indices(stream, first, min(7, SEQUENCES - first))
    ]
    assert actual == expected
    assert sorted(actual) == list(range(SEQUENCES))
    stream.close()
    assert reader_threads() == []


@pytest.mark.slow
def test_resume_from_any_cursor_continues_the_stream(cache: TokenCache) -> None:
    whole = read_sequence_indices(open_stream(cache), 0, SEQUENCES)
    for cursor in range(SEQUENCES):
        assert (
            read_sequence_indices(open_stream(cache), cursor, min(3, SEQUENCES - cursor)) == whole[cursor : cursor + 3]
        )


@pytest.mark.slow
def test_seeds_differ_and_no_seed_is_file_order(cache: TokenCache) -> None:
    streams = [read_sequence_indices(open_stream(cache, seed=seed), 0, SEQUENCES) for seed in (None, 0, 1)]
    assert streams[0] == list(range(SEQUENCES))
    assert len(set(map(tuple, streams))) == 3


@pytest.mark.slow
def test_order_depends_on_the_budget_so_a_changed_budget_is_rejected(cache: TokenCache) -> None:
    long, short = open_stream(cache), open_stream(cache, total_sequences=20)
    assert short.capacity == 20
    assert sorted(read_sequence_indices(short, 0, 20)) == list(range(20))
    assert read_sequence_indices(long, 0, 20) != read_sequence_indices(short, 0, 20)
    with pytest.raises(CheckpointError, match=r"budget.* 30 .*run.* 20 .*checkpoint"):
        long.load_state_dict(short.state_dict(4))


def test_buffer_size_is_part_of_the_state(cache: TokenCache) -> None:
    state = open_stream(cache).state_dict(5)
    open_stream(cache, prefetch=True).load_state_dict(state)
    with pytest.raises(CheckpointError, match=r"data\.buffer_size_mib.* 2 .*run.* 1 .*checkpoint"):
        open_stream(cache, mib=2).load_state_dict(state)


def test_loaders_reject_each_others_state(cache: TokenCache) -> None:
    v1 = open_stream(cache)
    v2 = open_group_stream(
        cache,
        context_length=CONTEXT_LENGTH,
        group_size=2,
        seed=3,
        total_sequences=1,
        device=CPU,
        prefetch=False,
    )
    with pytest.raises(CheckpointError, match=r"loader v1.* v2.*loader=v1"):
        v2.load_state_dict(v1.state_dict(0))
    with pytest.raises(CheckpointError, match=r"loader v2.* v1.*loader=v2"):
        v1.load_state_dict(v2.state_dict(0))


def test_excessive_budget_error_suggests_sufficient_tokens(cache: TokenCache) -> None:
    data = markov(cache, loader="v1", shuffle_group_size=None, buffer_size_mib=1, prefetch=False)
    build_stream(data, cache, context_length=CONTEXT_LENGTH, seed=3, total_sequences=SEQUENCES, device=CPU).close()
    with pytest.raises(DataError, match=r"31 sequences .* 30\..*data\.train_tokens=4063233"):
        build_stream(data, cache, context_length=CONTEXT_LENGTH, seed=3, total_sequences=31, device=CPU)
