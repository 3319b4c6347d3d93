"""Reading a token cache: reads across shards, and detection of every kind of corruption."""

import hashlib
import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from llama_c4.config.errors import DataError
from llama_c4.data.cache import (
    MANIFEST_FILE,
    TokenCache,
    compute_manifest_identity,
    get_partial_path,
    hash_training_prefix,
)
from tests.data.small_cache import SHARD_TOKENS, TRAIN_TOKENS, small_tokens, write_cache


@pytest.fixture
def cache(tmp_path: Path) -> TokenCache:
    return write_cache(tmp_path / "cache")


def edit_manifest(path: Path, *, sign: bool, **changes: Any) -> None:
    manifest = {**json.loads((path / MANIFEST_FILE).read_text()), **changes}
    if sign:
        manifest["identity"] = compute_manifest_identity(manifest)
    (path / MANIFEST_FILE).write_text(json.dumps(manifest))


@pytest.mark.parametrize(
    ("start", "count"), [(0, 129), (0, 1), (10, 2), (11, 11), (5, 100), (128, 1), (129, 0), (40, 0)]
)
def test_read_crosses_shard_boundaries(cache: TokenCache, start: int, count: int) -> None:
    whole = small_tokens(TRAIN_TOKENS, seed=1)
    assert np.array_equal(cache.train.read(start, count), whole[start : start + count])
    out = np.zeros(count, np.uint16)
    assert cache.train.read(start, count, out) is out
    assert np.array_equal(out, whole[start : start + count])


def test_sequences_are_shifted_by_one_token_and_share_their_look_ahead(cache: TokenCache) -> None:
    whole, length = small_tokens(TRAIN_TOKENS, seed=1), 4
    assert cache.train.num_sequences(length) == 32
    for sequence in range(32):
        tokens = cache.train.read(sequence * length, length + 1)
        assert np.array_equal(tokens[1:], whole[sequence * length + 1 : (sequence + 1) * length + 1])


@pytest.mark.parametrize(("tokens", "sequences"), [(1, 0), (4, 0), (5, 1), (8, 1), (9, 2)])
def test_the_number_of_full_sequences_counts_the_look_ahead_token(tmp_path: Path, tokens: int, sequences: int) -> None:
    cache = write_cache(tmp_path / "c", train=small_tokens(tokens))
    assert cache.train.num_sequences(4) == sequences


def test_the_hash_of_a_long_prefix_covers_exactly_its_tokens(tmp_path: Path) -> None:
    count = 2**22 + 100  # more than is read at once
    tokens = np.zeros(count + 100, np.uint16)
    tokens[-200:] = small_tokens(200)
    cache = write_cache(tmp_path / "c", train=tokens, shard_tokens=len(tokens))
    assert hash_training_prefix(cache, count) == hashlib.sha256(tokens[:count]).hexdigest()


def test_short_reads_are_completed(cache: TokenCache, monkeypatch: pytest.MonkeyPatch) -> None:
    class Short:
        def __init__(self, file: Any) -> None:
            self.file = file

        def __enter__(self) -> Short:
            return self

        def __exit__(self, *_: object) -> None:
            self.file.close()

        def seek(self, offset: int) -> None:
            self.file.seek(offset)

        def readinto(self, buffer: memoryview) -> int:
            return self.file.readinto(buffer[:3])  # an odd number, so that a token is torn

    true_open = Path.open
    monkeypatch.setattr(Path, "open", lambda self, *args, **kw: Short(true_open(self, *args, **kw)))
    assert np.array_equal(cache.train.read(3, 100), small_tokens(TRAIN_TOKENS, seed=1)[3:103])


@pytest.mark.parametrize(("start", "count"), [(-1, 2), (0, 130), (129, 1), (5, -1)])
def test_out_of_range_read_is_rejected(cache: TokenCache, start: int, count: int) -> None:
    with pytest.raises(ValueError, match="split of 129 tokens"):
        cache.train.read(start, count)


@pytest.mark.parametrize("out", [np.zeros(4, np.int16), np.zeros(5, np.uint16), np.zeros(8, np.uint16)[::2]])
def test_wrong_output_buffer_is_rejected(cache: TokenCache, out: np.ndarray) -> None:
    with pytest.raises(ValueError, match="contiguous uint16"):
        cache.train.read(0, 4, out)


def test_shard_truncated_after_opening_is_reported(cache: TokenCache) -> None:
    shard = cache.train.shards[2].path
    shard.write_bytes(shard.read_bytes()[:-2])
    with pytest.raises(DataError, match=rf"{shard.name} ends before token 11"):
        cache.train.read(0, 129)


def test_opening_finds_a_truncated_or_missing_shard_without_hashing(cache: TokenCache) -> None:
    shard = cache.train.shards[1].path
    shard.write_bytes(shard.read_bytes()[:-1])
    with pytest.raises(DataError, match=rf"{shard.name}: .*21 bytes.* 22"):
        TokenCache.open(cache.path)
    shard.unlink()
    with pytest.raises(DataError, match=f"{shard.name} cannot be read"):
        TokenCache.open(cache.path)


def test_verification_finds_one_altered_bit(cache: TokenCache) -> None:
    shard = cache.validation.shards[0].path
    content = bytearray(shard.read_bytes())
    content[3] ^= 1
    shard.write_bytes(content)
    TokenCache.open(cache.path)
    with pytest.raises(DataError, match=f"{shard.name}: .*sha256"):
        TokenCache.open(cache.path, verify=True)


@pytest.mark.parametrize(
    ("changes", "sign", "message"),
    [
        ({"vocab_size": 99}, False, "edited"),
        ({"identity": "0" * 64}, False, "edited"),
        ({"version": 2}, True, "version 2.* version 1"),
        ({"dtype": "int16-le"}, True, "dtype 'int16-le'"),
        ({"format": "other"}, True, "not a token cache"),
        ({"splits": {}}, True, "invalid version 1"),
        ({"shard_tokens": 12}, True, "do not add up"),
    ],
)
def test_edited_or_unsupported_manifest_is_rejected(
    cache: TokenCache, changes: dict[str, Any], sign: bool, message: str
) -> None:
    edit_manifest(cache.path, sign=sign, **changes)
    with pytest.raises(DataError, match=message):
        TokenCache.open(cache.path)


def test_shard_path_outside_the_cache_is_rejected(cache: TokenCache) -> None:
    splits = json.loads((cache.path / MANIFEST_FILE).read_text())["splits"]
    splits["train"]["shards"][0]["file"] = "../secret"
    edit_manifest(cache.path, sign=True, splits=splits)
    with pytest.raises(DataError, match=r"'\.\./secret'"):
        TokenCache.open(cache.path)


def test_invalid_json_manifest_is_rejected(cache: TokenCache) -> None:
    (cache.path / MANIFEST_FILE).write_text("{")
    with pytest.raises(DataError, match="invalid JSON"):
        TokenCache.open(cache.path)


def test_missing_cache_error_shows_the_prepare_command(tmp_path: Path) -> None:
    with pytest.raises(DataError, match=r"no token cache.*`llama-c4 prepare … data.cache_dir="):
        TokenCache.open(tmp_path / "none")
    with pytest.raises(DataError, match=r"not a .*cache"):
        TokenCache.open(tmp_path)


def test_unfinished_preparation_is_not_opened(cache: TokenCache) -> None:
    cache.path.rename(get_partial_path(cache.path))
    with pytest.raises(DataError, match=r"incomplete \(cache.partial\)"):
        TokenCache.open(cache.path)


def test_the_identity_depends_on_every_shard_and_not_on_the_order_of_keys(tmp_path: Path) -> None:
    one, two = write_cache(tmp_path / "1"), write_cache(tmp_path / "2")
    other = write_cache(tmp_path / "3", validation=small_tokens(30, seed=9))
    assert one.identity == two.identity != other.identity
    assert compute_manifest_identity(dict(reversed(one.manifest.items()))) == one.identity
    assert one.shard_tokens == SHARD_TOKENS
