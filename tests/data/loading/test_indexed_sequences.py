"""Validation sequences: 30 tokens give 7 full sequences of 4 targets and a partial sequence of one target."""

from pathlib import Path

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from llama_c4.data.batch import IGNORE_INDEX
from llama_c4.data.cache import Shard, TokenCache, TokenSplit
from llama_c4.data.loading.indexed_sequences import InMemorySequences, count_sequences_with_remainder, read_sequences
from tests.data.small_cache import CONTEXT_LENGTH, VALIDATION_TOKENS, small_tokens, write_cache

CPU = torch.device("cpu")


@pytest.fixture(scope="module")
def split(tmp_path_factory: pytest.TempPathFactory) -> TokenSplit:
    return write_cache(tmp_path_factory.mktemp("sequences") / "cache").validation


def reference_sequence(tokens: np.ndarray, sequence: int, context_length: int) -> tuple[list[int], list[int]]:
    """Build the inputs and targets of a sequence, position by position."""
    inputs, targets = [0] * context_length, [IGNORE_INDEX] * context_length
    for offset in range(context_length):
        index = sequence * context_length + offset
        if index + 1 < len(tokens):
            inputs[offset], targets[offset] = int(tokens[index]), int(tokens[index + 1])
    return inputs, targets


def test_all_sequences_in_order_have_the_exact_targets_and_count(split: TokenSplit) -> None:
    tokens = small_tokens(VALIDATION_TOKENS, seed=2)
    assert count_sequences_with_remainder(split, CONTEXT_LENGTH) == 8
    batch = read_sequences(split, range(8), context_length=CONTEXT_LENGTH, device=CPU)
    expected = [reference_sequence(tokens, sequence, CONTEXT_LENGTH) for sequence in range(8)]
    assert batch.tokens.tolist() == [inputs for inputs, _ in expected]
    assert batch.targets.tolist() == [targets for _, targets in expected]
    assert batch.num_targets == int((batch.targets != IGNORE_INDEX).sum()) == 29


def test_full_sequences_have_no_padding(split: TokenSplit) -> None:
    batch = read_sequences(split, range(7), context_length=CONTEXT_LENGTH, device=CPU)
    assert batch.num_targets == 28
    assert bool((batch.targets != IGNORE_INDEX).all())


def test_padded_last_sequence_has_input_0_and_target_minus_100(split: TokenSplit) -> None:
    last = int(small_tokens(VALIDATION_TOKENS, seed=2)[29])
    batch = read_sequences(split, [7], context_length=CONTEXT_LENGTH, device=CPU)
    assert batch.targets.tolist() == [[last, -100, -100, -100]]
    assert batch.tokens[0, 1:].tolist() == [0, 0, 0]
    assert batch.num_targets == 1


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(st.data(), st.integers(2, 40), st.integers(1, 7))
def test_any_sequence_selection_matches_the_reference(
    tmp_path_factory: pytest.TempPathFactory, data: st.DataObject, num_tokens: int, context_length: int
) -> None:
    tokens = small_tokens(num_tokens, seed=num_tokens)
    folder = tmp_path_factory.mktemp("sequences") / "cache"
    split = write_cache(folder, validation=tokens, train=tokens[:0]).validation
    last = count_sequences_with_remainder(split, context_length) - 1
    indices = data.draw(st.lists(st.integers(0, last), min_size=1, max_size=12))
    batch = read_sequences(split, indices, context_length=context_length, device=CPU)
    expected = [reference_sequence(tokens, sequence, context_length) for sequence in indices]
    assert batch.tokens.tolist() == [inputs for inputs, _ in expected]
    assert batch.targets.tolist() == [targets for _, targets in expected]
    assert batch.num_targets == sum(target != IGNORE_INDEX for _, targets in expected for target in targets)


@pytest.mark.parametrize(("num_tokens", "sequences"), [(0, 0), (1, 0), (2, 1), (5, 1), (6, 2), (9, 2)])
def test_sequence_count_includes_a_partial_sequence(tmp_path: Path, num_tokens: int, sequences: int) -> None:
    cache = write_cache(tmp_path / "cache", validation=small_tokens(num_tokens))
    assert count_sequences_with_remainder(cache.validation, CONTEXT_LENGTH) == sequences


def test_c4_validation_sequence_count() -> None:
    tokens, context_length = 197_411_296, 1024
    shard = Shard(Path("nowhere.bin"), tokens, "")  # never opened
    split = TokenSplit("validation", (shard,), vocab_size=32_000, num_documents=1, text_bytes=None, complete=True)
    assert split.num_sequences(context_length) == 192_784
    assert count_sequences_with_remainder(split, context_length) == 192_785
    assert 192_784 * context_length + 479 == tokens - 1 == 197_411_295


@pytest.mark.parametrize("indices", [[8], [-1], [0, 9]])
def test_out_of_range_sequence_is_rejected(split: TokenSplit, indices: list[int]) -> None:
    with pytest.raises(IndexError, match=r"8 sequences.*validation"):
        read_sequences(split, indices, context_length=CONTEXT_LENGTH, device=CPU)


def test_in_memory_sequences_are_read_in_one_ascending_scan(split: TokenSplit, monkeypatch: pytest.MonkeyPatch) -> None:
    read, ranges = TokenSplit.read, []

    def recording(split: TokenSplit, start: int, count: int, out: np.ndarray | None = None) -> np.ndarray:
        ranges.append((start, start + count))
        return read(split, start, count, out)

    monkeypatch.setattr(TokenSplit, "read", recording)
    kept = InMemorySequences(split, [0, 1, 2, 4, 7], context_length=CONTEXT_LENGTH)
    for batch_size in (1, 2, 5):
        list(kept.batches(batch_size, device=CPU))
    assert ranges == [(0, 13), (16, 21), (28, 30)]


@pytest.mark.parametrize("batch_size", [1, 2, 3, 5, 128])
def test_in_memory_sequences_match_direct_reads(split: TokenSplit, batch_size: int) -> None:
    indices = [0, 3, 4, 6, 7]
    direct = read_sequences(split, indices, context_length=CONTEXT_LENGTH, device=CPU)
    batches = list(InMemorySequences(split, indices, context_length=CONTEXT_LENGTH).batches(batch_size, device=CPU))
    assert [len(batch.tokens) for batch in batches] == [min(batch_size, 5 - at) for at in range(0, 5, batch_size)]
    assert torch.equal(torch.cat([batch.tokens for batch in batches]), direct.tokens)
    assert torch.equal(torch.cat([batch.targets for batch in batches]), direct.targets)
    assert sum(batch.num_targets for batch in batches) == direct.num_targets == 17


def test_modifying_a_batch_does_not_change_in_memory_sequences(split: TokenSplit) -> None:
    kept = InMemorySequences(split, [0, 1], context_length=CONTEXT_LENGTH)
    (first,) = kept.batches(2, device=CPU)
    before = first.tokens.clone()
    first.tokens.zero_()
    (again,) = kept.batches(2, device=CPU)
    assert torch.equal(again.tokens, before)


def test_largest_uint16_id_survives_conversion_to_int64(tmp_path: Path) -> None:
    tokens = np.array([65_535, 32_768, 0, 65_535, 1], dtype=np.uint16)
    cache: TokenCache = write_cache(tmp_path / "cache", validation=tokens, vocab_size=65_536)
    batch = read_sequences(cache.validation, [0], context_length=CONTEXT_LENGTH, device=CPU)
    assert batch.tokens.tolist() == [[65_535, 32_768, 0, 65_535]]
    assert batch.targets.tolist() == [[32_768, 0, 65_535, 1]]
