"""Several passes over the tokens of a cache: each in its own order, exact wherever a run goes on."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
import torch

from llama_c4.config.errors import CheckpointError, DataError
from llama_c4.data.batch import for_workers
from llama_c4.data.cache import TokenCache
from llama_c4.data.cache_match import capacity_fault
from llama_c4.data.loading.loader import BlockStream, build_stream
from llama_c4.data.loading.shuffle_order import tokens_needed
from tests.data.small_cache import CONTEXT_LENGTH, SHARD_TOKENS, TRAIN_TOKENS, markov, write_cache

SEED = 3
BLOCKS = 32
"""Of a pass over the small cache: 129 tokens in blocks of 4 targets."""
V1 = {"loader": "v1", "shuffle_group_size": None, "buffer_size_mib": 1, "prefetch": False}


@pytest.fixture(scope="module")
def cache(tmp_path_factory: pytest.TempPathFactory) -> TokenCache:
    """Every training token another id, so that a block names its place; the source has no more."""
    tokens = np.arange(TRAIN_TOKENS, dtype=np.uint16)
    folder = tmp_path_factory.mktemp("data") / "cache"
    return write_cache(folder, train=tokens, vocab_size=TRAIN_TOKENS, complete=True)


def open_stream(cache: TokenCache, total_blocks: int, **data: object) -> BlockStream:
    settings = markov(cache, **data)
    device = torch.device("cpu")
    return build_stream(
        settings, cache, context_length=CONTEXT_LENGTH, seed=SEED, total_blocks=total_blocks, device=device
    )


def blocks_of(stream: BlockStream, first: int, count: int) -> list[int]:
    return (stream.batch(first, count).tokens[:, 0] // CONTEXT_LENGTH).tolist()


def shuffled(items: list[int], *entropy: int) -> list[int]:
    return [items[i] for i in np.random.default_rng(np.random.SeedSequence(entropy)).permutation(len(items))]


def expected_v2(k: int) -> list[int]:
    """Pass k, written anew: groups of two shards in the order of the files, each shuffled."""
    groups = [[b for b in range(BLOCKS) if b * CONTEXT_LENGTH // (2 * SHARD_TOKENS) == g] for g in range(6)]
    return [block for g, group in enumerate(groups) for block in shuffled(group, SEED, 1, g, *([k] if k else []))]


@pytest.mark.parametrize("prefetch", [True, False])
def test_every_pass_of_v2_shuffles_each_group_anew(cache: TokenCache, prefetch: bool) -> None:
    stream = open_stream(cache, 80, passes=3, prefetch=prefetch)
    found = [block for first in range(0, 80, 5) for block in blocks_of(stream, first, 5)]
    assert found == [*expected_v2(0), *expected_v2(1), *expected_v2(2)][:80]
    assert len({tuple(expected_v2(k)) for k in range(3)}) == 3


def test_every_pass_of_v1_shuffles_ranges_and_their_rows_anew(
    cache: TokenCache, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("llama_c4.data.loading.shuffle_order.MIB", 2 * 10 * CONTEXT_LENGTH)  # ranges of ten blocks
    found = blocks_of(open_stream(cache, 80, passes=3, **V1), 0, 80)
    ranges = [list(range(first, min(first + 10, BLOCKS))) for first in range(0, BLOCKS, 10)]
    expected = []
    for k in range(3):
        behind = [k] if k else []
        for r in shuffled([0, 1, 2, 3], SEED, 0, *behind):
            expected += shuffled(ranges[r], SEED, 1, r, *behind)
    assert found == expected[:80]


@pytest.mark.parametrize("loader", [{}, V1], ids=["v2", "v1"])
def test_a_run_goes_on_from_any_position(cache: TokenCache, loader: dict[str, object]) -> None:
    whole = open_stream(cache, 80, passes=3, **loader)
    expected = blocks_of(whole, 0, 80)
    for cursor in (1, 31, 32, 33, 70):
        again = open_stream(cache, 80, passes=3, **loader)
        again.check_state(whole.state_dict(cursor))
        assert blocks_of(again, cursor, 80 - cursor) == expected[cursor:]


@pytest.mark.parametrize("loader", [{}, V1], ids=["v2", "v1"])
def test_a_budget_within_one_pass_reads_what_it_always_read(cache: TokenCache, loader: dict[str, object]) -> None:
    once, thrice = (open_stream(cache, 20, passes=passes, **loader) for passes in (1, 3))
    assert blocks_of(once, 0, 20) == blocks_of(thrice, 0, 20)
    assert "pass_blocks" not in once.state_dict(0)


def test_a_run_of_one_pass_is_extended_to_several(cache: TokenCache) -> None:
    once, thrice = open_stream(cache, BLOCKS), open_stream(cache, 96, passes=3)
    thrice.check_state(once.state_dict(BLOCKS))
    assert blocks_of(thrice, 0, BLOCKS) == blocks_of(once, 0, BLOCKS)
    open_stream(cache, 128, passes=4).check_state(thrice.state_dict(96))


@pytest.mark.parametrize("loader", [{}, V1], ids=["v2", "v1"])
def test_a_run_goes_on_over_the_blocks_that_it_had_when_its_cache_has_grown(
    loader: dict[str, object], tmp_path: Path
) -> None:
    tokens = np.arange(2 * TRAIN_TOKENS, dtype=np.uint16)
    small = write_cache(tmp_path / "small", train=tokens[:TRAIN_TOKENS], vocab_size=300)
    ancestors = ((small.identity, TRAIN_TOKENS),)
    grown = write_cache(tmp_path / "cache", train=tokens, vocab_size=300, ancestors=ancestors, complete=True)
    former = open_stream(small, 80, passes=3, **loader)
    expected = blocks_of(former, 0, 80)
    state = former.state_dict(33)
    for _ in range(2):  # the second time from a state of the grown cache
        again = open_stream(grown, 80, passes=3, **loader)
        again.check_state(state)
        assert blocks_of(again, 33, 47) == expected[33:]
        state = again.state_dict(33)
    if not loader:
        with pytest.raises(CheckpointError, match=r"set data\.passes=5, or start a new run"):
            open_stream(grown, 120, passes=3).check_state(state)
        open_stream(grown, 120, passes=5).check_state(state)


def test_workers_share_every_pass(cache: TokenCache) -> None:
    stream = open_stream(cache, 96, passes=3)
    rows = for_workers(stream.batch(28, 8), 2)
    first = (rows.tokens[:, :, 0] // CONTEXT_LENGTH).tolist()
    blocks = blocks_of(stream, 28, 8)
    assert first == [blocks[0::2], blocks[1::2]]


@pytest.mark.parametrize("needed", [33, 64, 65, 1000])
def test_a_corpus_that_ends_is_told_how_many_passes_are_enough(cache: TokenCache, needed: int) -> None:
    data = markov(cache)
    text = type(
        "Text", (), {**vars(data), "name": "c4_files", "longest_document": None}
    )()  # a chain is made longer instead
    fault = capacity_fault(cache, text, needed_blocks=needed, context_length=CONTEXT_LENGTH)
    assert fault is not None
    passes = int(fault.split("set data.passes=")[1].split()[0])
    open_stream(cache, needed, passes=passes).close()
    with pytest.raises(DataError, match="training tokens give"):
        open_stream(cache, needed, passes=passes - 1)


def test_two_passes_need_half_of_the_tokens(cache: TokenCache) -> None:
    needed = [
        tokens_needed(markov(cache, passes=passes, **V1), total_blocks=21, context_length=4) for passes in (1, 2, 3)
    ]
    assert needed == [85, 45, 29]
