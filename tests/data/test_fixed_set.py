"""The fixed set: repeated passes over the first sequences of a cache."""

from pathlib import Path

import numpy as np
import pytest
import torch

from llama_c4.config.errors import CheckpointError, DataError
from llama_c4.data.cache import TokenCache
from llama_c4.data.fixed_set import FixedSetStream
from llama_c4.data.loading.loader import build_stream
from tests.data.small_cache import CONTEXT_LENGTH, markov, write_cache

CPU, SEQUENCES = torch.device("cpu"), 7


@pytest.fixture
def cache(tmp_path: Path) -> TokenCache:
    return write_cache(tmp_path / "cache")


def fixed(cache: TokenCache, *, seed: int | None = 3, num_sequences: int = SEQUENCES) -> FixedSetStream:
    return FixedSetStream(cache, num_sequences=num_sequences, context_length=CONTEXT_LENGTH, seed=seed, device=CPU)


def first_sequences(cache: TokenCache) -> list[list[int]]:
    """Read the inputs of the set directly from the cache."""
    tokens = cache.train.read(0, SEQUENCES * CONTEXT_LENGTH + 1)
    return [tokens[i * CONTEXT_LENGTH : (i + 1) * CONTEXT_LENGTH].tolist() for i in range(SEQUENCES)]


def test_no_seed_keeps_file_order_in_every_pass(cache: TokenCache) -> None:
    batch = fixed(cache, seed=None).batch(0, 3 * SEQUENCES)
    assert batch.tokens.tolist() == 3 * first_sequences(cache)
    assert batch.targets[:, :-1].tolist() == batch.tokens[:, 1:].tolist()
    assert batch.num_targets == 3 * SEQUENCES * CONTEXT_LENGTH


def test_seed_gives_each_pass_a_different_permutation(cache: TokenCache) -> None:
    rows = fixed(cache).batch(0, 4 * SEQUENCES).tokens.tolist()
    passes = [rows[k * SEQUENCES : (k + 1) * SEQUENCES] for k in range(4)]
    assert all(sorted(pass_rows) == sorted(first_sequences(cache)) for pass_rows in passes)
    assert len({str(pass_rows) for pass_rows in passes}) == 4
    order = np.random.default_rng(np.random.SeedSequence([3, 2, 1])).permutation(SEQUENCES)
    assert passes[1] == [first_sequences(cache)[i] for i in order]


def test_batch_depends_only_on_its_position(cache: TokenCache) -> None:
    whole = fixed(cache).batch(0, 5 * SEQUENCES).tokens
    stream = fixed(cache)
    for first, count in ((30, 5), (4, 6), (13, 2), (0, 1)):
        assert torch.equal(stream.batch(first, count).tokens, whole[first : first + count])


def test_full_batch_keeps_file_order_and_smaller_batches_shuffle(cache: TokenCache) -> None:
    data = markov(cache, fixed_tokens=SEQUENCES * CONTEXT_LENGTH)
    rows = []
    for is_full_batch in (True, False):
        stream = build_stream(
            data,
            cache,
            context_length=CONTEXT_LENGTH,
            seed=3,
            total_sequences=10**6,
            device=CPU,
            is_full_batch=is_full_batch,
        )
        rows.append(stream.batch(10**5 * SEQUENCES, SEQUENCES).tokens.tolist())
        stream.close()
    assert rows[0] != rows[1] and sorted(rows[0]) == sorted(rows[1])


def test_oversized_set_error_suggests_the_largest_size(cache: TokenCache) -> None:
    usable = cache.train.num_sequences(CONTEXT_LENGTH)
    data = markov(cache, fixed_tokens=(usable + 1) * CONTEXT_LENGTH)
    with pytest.raises(DataError, match=f"set data.fixed_tokens={usable * CONTEXT_LENGTH}"):
        build_stream(data, cache, context_length=CONTEXT_LENGTH, seed=3, total_sequences=1, device=CPU)


def test_only_the_state_of_the_same_set_is_accepted(cache: TokenCache) -> None:
    state = fixed(cache).state_dict(12)
    fixed(cache).load_state_dict(state)
    for other, message in (
        (fixed(cache, num_sequences=6), "data.fixed_tokens, in sequences is 6 in this run and 7 in the checkpoint"),
        (fixed(cache, seed=None), "is None in this run and 3 in the checkpoint"),
    ):
        with pytest.raises(CheckpointError, match=message):
            other.load_state_dict(state)
    streaming_state = build_stream(
        markov(cache), cache, context_length=CONTEXT_LENGTH, seed=3, total_sequences=7, device=CPU
    ).state_dict(0)
    with pytest.raises(CheckpointError, match=r"data\.fixed_tokens=null"):
        fixed(cache).load_state_dict(streaming_state)
    with pytest.raises(CheckpointError, match="keys: cursor"):
        fixed(cache).load_state_dict({key: value for key, value in state.items() if key != "cursor"})
