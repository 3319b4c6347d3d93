"""Fixed set files: their tokens, attention segments and verification."""

import json
from pathlib import Path

import numpy as np
import pytest
import torch

from llama_c4.config.errors import DataError
from llama_c4.data.batch import Batch
from llama_c4.data.cache import TokenCache
from llama_c4.data.fixed_set_files import (
    FixedSetSpec,
    check_segments,
    find_segment_ends,
    make_fixed_set,
    open_fixed_set,
    write_fixed_set,
)
from llama_c4.data.loading.indexed_sequences import read_sequences
from llama_c4.model.ops.attention import find_document_starts, find_segment_starts
from llama_c4.run.compose import compose_config
from tests.data.small_cache import small_tokens, write_cache

CPU = torch.device("cpu")
RULE = FixedSetSpec(num_rows=15, context_length=8, document_end=3, segment_cap=4)


@pytest.fixture
def cache(tmp_path: Path) -> TokenCache:
    return write_cache(tmp_path / "cache")


def to_batch(sequences: np.ndarray) -> Batch:
    tokens = torch.from_numpy(sequences.astype(np.int64))
    return Batch(tokens[:, :-1], tokens[:, 1:], tokens[:, 1:].numel())


def test_the_rows_are_the_first_sequences_of_the_cache(cache: TokenCache, tmp_path: Path) -> None:
    write_fixed_set(tmp_path / "set", cache, RULE)
    fixed_set = open_fixed_set(tmp_path / "set", verify=True)
    assert (
        fixed_set.tokens.shape == (15, 9)
        and fixed_set.tokens.dtype == np.uint16
        and fixed_set.segment_ends.dtype == np.int32
    )
    actual = to_batch(fixed_set.blocks(8))
    expected = read_sequences(cache.train, range(15), context_length=8, device=CPU)
    assert torch.equal(actual.tokens, expected.tokens) and torch.equal(actual.targets, expected.targets)
    halves = to_batch(fixed_set.blocks(4))
    assert torch.equal(halves.targets, read_sequences(cache.train, range(30), context_length=4, device=CPU).targets)
    with pytest.raises(DataError, match=r" 8 predicted tokens.*sequences.* 3"):
        fixed_set.blocks(3)


@pytest.mark.parametrize(("document_end", "cap"), [(None, None), (3, None), (3, 1), (3, 4)])
def test_segments_match_the_attention_mask(document_end: int | None, cap: int | None) -> None:
    tokens = small_tokens(400, seed=5).reshape(20, 20)
    spec = FixedSetSpec(
        num_rows=len(tokens), context_length=tokens.shape[1], document_end=document_end, segment_cap=cap
    )
    ends = find_segment_ends(tokens, spec)
    ids = torch.from_numpy(tokens.astype(np.int64))
    begins = find_segment_starts(find_document_starts(ids, -1 if document_end is None else document_end), cap=cap)
    for row, row_starts in zip(ends, begins.tolist(), strict=True):
        assert row.tolist() == [*sorted(set(row_starts))[1:], 20]


def test_files_are_identical_after_the_cache_is_extended(cache: TokenCache, tmp_path: Path) -> None:
    tokens = cache.train.read(0, cache.train.num_tokens)
    longer = write_cache(tmp_path / "longer", train=np.concatenate([tokens, small_tokens(50)]))
    digests = {write_fixed_set(tmp_path / name, source, RULE) for name, source in (("a", cache), ("b", longer))}
    assert len(digests) == 1
    for file in (tmp_path / "a").iterdir():
        assert file.read_bytes() == (tmp_path / "b" / file.name).read_bytes()
    assert {make_fixed_set(tmp_path / "a", cache, RULE)} == digests


def test_different_corrupt_and_oversized_sets_are_rejected(cache: TokenCache, tmp_path: Path) -> None:
    folder = tmp_path / "set"
    write_fixed_set(folder, cache, RULE)
    with pytest.raises(DataError, match=r"segment_cap: 4 .*, None requested"):
        make_fixed_set(folder, cache, FixedSetSpec(num_rows=15, context_length=8, document_end=3, segment_cap=None))
    with pytest.raises(DataError, match="already exists"):
        write_fixed_set(folder, cache, RULE)
    content = bytearray((folder / "train_tokens.npy").read_bytes())
    content[-1] ^= 1
    (folder / "train_tokens.npy").write_bytes(content)
    with pytest.raises(DataError, match=r"train_tokens\.npy is corrupt"):
        make_fixed_set(folder, cache, RULE)
    with pytest.raises(DataError, match=r"has 16 sequences of 8 tokens.* 17"):
        write_fixed_set(
            tmp_path / "x", cache, FixedSetSpec(num_rows=17, context_length=8, document_end=3, segment_cap=4)
        )
    assert not (tmp_path / "x").exists()


def test_a_published_set_is_read_without_our_checksums(tmp_path: Path) -> None:
    rows = np.arange(26, dtype=np.uint16).reshape(2, 13)
    np.save(tmp_path / "train_tokens.npy", rows)
    np.save(tmp_path / "attention_segment_ends.npy", np.array([[5, 12, 12], [3, 7, 12]], dtype=np.int32))
    (tmp_path / "dataset_info.json").write_text(json.dumps({"source": "somewhere", "checksum": "other"}))
    fixed_set = open_fixed_set(tmp_path)
    assert fixed_set.blocks(4)[:3].tolist() == [[0, 1, 2, 3, 4], [4, 5, 6, 7, 8], [8, 9, 10, 11, 12]]
    with pytest.raises(DataError, match="checksum='other'"):
        open_fixed_set(tmp_path, verify=True)
    np.save(tmp_path / "train_tokens.npy", rows.astype(np.int32))
    with pytest.raises(DataError, match=r"int32.*expected uint16"):
        open_fixed_set(tmp_path)
    for name, content in (("train_tokens.npy", b""), ("dataset_info.json", b"[1]")):
        (tmp_path / name).write_bytes(content)
        with pytest.raises(DataError, match="cannot be read"):
            open_fixed_set(tmp_path)
        np.save(tmp_path / "train_tokens.npy", rows)


def test_published_checksum_is_verified_and_compared_with_the_cache(cache: TokenCache, tmp_path: Path) -> None:
    folder = tmp_path / "set"
    write_fixed_set(folder, cache, RULE)
    rows = np.load(folder / "train_tokens.npy")
    checksum = sum((k + 1) * sum(row[:-1]) for k, row in enumerate(rows.tolist()))
    (folder / "dataset_info.json").write_text(json.dumps({"num_microbatches": 15, "checksum": checksum}))
    open_fixed_set(folder, verify=True)
    assert make_fixed_set(folder, cache, RULE) == str(checksum)

    rows[:, [0, 1]] = rows[:, [1, 0]]  # keeps the checksum
    np.save(folder / "train_tokens.npy", rows)
    with pytest.raises(DataError, match=r"train_tokens\.npy"):
        make_fixed_set(folder, cache, RULE)

    rows[2, 0] += 1
    np.save(folder / "train_tokens.npy", rows)
    with pytest.raises(DataError, match=f"{checksum + 3}.*{checksum}"):
        open_fixed_set(folder, verify=True)
    with pytest.raises(DataError, match=f"{checksum + 3}.*{checksum}"):
        check_segments(folder, compose_config(["model=tiny"]).model)

    (folder / "train_tokens.npy").unlink()
    assert make_fixed_set(folder, cache, RULE) == str(checksum)
    with pytest.raises(DataError, match=f"checksum={checksum}"):
        make_fixed_set(folder, write_cache(tmp_path / "other", train=small_tokens(200, seed=9)), RULE)
