"""The fixed set: the first blocks of a cache, pass after pass."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
import torch

from llama_c4.config.errors import CheckpointError, DataError
from llama_c4.data.cache import TokenCache
from llama_c4.data.fixed_set import FixedSetStream
from llama_c4.data.loading.loader import build_stream
from tests.data.small_cache import CONTEXT_LENGTH, markov, write_cache

CPU, BLOCKS = torch.device("cpu"), 7


@pytest.fixture
def cache(tmp_path: Path) -> TokenCache:
    return write_cache(tmp_path / "cache")


def fixed(cache: TokenCache, *, seed: int | None = 3, num_blocks: int = BLOCKS) -> FixedSetStream:
    return FixedSetStream(cache, num_blocks=num_blocks, context_length=CONTEXT_LENGTH, seed=seed, device=CPU)


def first_blocks(cache: TokenCache) -> list[list[int]]:
    """Inputs of the set, from the file."""
    tokens = cache.train.read(0, BLOCKS * CONTEXT_LENGTH + 1)
    return [tokens[i * CONTEXT_LENGTH : (i + 1) * CONTEXT_LENGTH].tolist() for i in range(BLOCKS)]


def test_without_a_seed_every_pass_is_the_file_in_order(cache: TokenCache) -> None:
    batch = fixed(cache, seed=None).batch(0, 3 * BLOCKS)
    assert batch.tokens.tolist() == 3 * first_blocks(cache)
    assert batch.targets[:, :-1].tolist() == batch.tokens[:, 1:].tolist()
    assert batch.num_targets == 3 * BLOCKS * CONTEXT_LENGTH


def test_with_a_seed_every_pass_holds_every_block_once_in_an_order_of_its_own(cache: TokenCache) -> None:
    rows = fixed(cache).batch(0, 4 * BLOCKS).tokens.tolist()
    passes = [rows[k * BLOCKS : (k + 1) * BLOCKS] for k in range(4)]
    assert all(sorted(one) == sorted(first_blocks(cache)) for one in passes)
    assert len({str(one) for one in passes}) == 4
    order = np.random.default_rng(np.random.SeedSequence([3, 2, 1])).permutation(BLOCKS)
    assert passes[1] == [first_blocks(cache)[i] for i in order]


def test_a_batch_depends_on_its_position_alone(cache: TokenCache) -> None:
    whole = fixed(cache).batch(0, 5 * BLOCKS).tokens
    stream = fixed(cache)
    for first, count in ((30, 5), (4, 6), (13, 2), (0, 1)):
        assert torch.equal(stream.batch(first, count).tokens, whole[first : first + count])


def test_the_whole_set_keeps_the_order_of_the_file_and_smaller_batches_shuffle(cache: TokenCache) -> None:
    data = markov(cache, fixed_tokens=BLOCKS * CONTEXT_LENGTH)
    rows = []
    for is_whole in (True, False):
        stream = build_stream(
            data,
            cache,
            context_length=CONTEXT_LENGTH,
            seed=3,
            total_blocks=10**6,
            device=CPU,
            takes_whole_set=is_whole,
        )
        rows.append(stream.batch(10**5 * BLOCKS, BLOCKS).tokens.tolist())
        stream.close()
    assert rows[0] != rows[1] and sorted(rows[0]) == sorted(rows[1])


def test_a_set_that_the_cache_does_not_hold_is_refused_with_the_largest_that_it_does(cache: TokenCache) -> None:
    usable = cache.train.num_blocks(CONTEXT_LENGTH)
    data = markov(cache, fixed_tokens=(usable + 1) * CONTEXT_LENGTH)
    with pytest.raises(DataError, match=f"set data.fixed_tokens={usable * CONTEXT_LENGTH}"):
        build_stream(data, cache, context_length=CONTEXT_LENGTH, seed=3, total_blocks=1, device=CPU)


def test_a_state_goes_on_and_another_set_or_a_stream_read_once_does_not(cache: TokenCache) -> None:
    state = fixed(cache).state_dict(12)
    fixed(cache).check_state(state)
    for other, words in (
        (fixed(cache, num_blocks=6), "data.fixed_tokens, in blocks is 6 in this run and 7 in the checkpoint"),
        (fixed(cache, seed=None), "is None in this run and 3 in the checkpoint"),
    ):
        with pytest.raises(CheckpointError, match=words):
            other.check_state(state)
    once = build_stream(
        markov(cache), cache, context_length=CONTEXT_LENGTH, seed=3, total_blocks=7, device=CPU
    ).state_dict(0)
    with pytest.raises(CheckpointError, match="read its tokens once"):
        fixed(cache).check_state(once)
    with pytest.raises(CheckpointError, match="not that of a fixed set: cursor"):
        fixed(cache).check_state({key: value for key, value in state.items() if key != "cursor"})
