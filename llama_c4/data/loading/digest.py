"""A short hash of a run's training data. Runs with equal digests read the same sequences in the same order."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable

import numpy as np

from llama_c4.data.cache import TokenSplit


def compute_stream_digest(
    split: TokenSplit, blocks: Iterable[np.ndarray], *, num_blocks: int, context_length: int
) -> str:
    """Hash the ordered sequence indices and the checksums of their shards into 16 hex digits of SHA-256.

    Shards after the last sequence are not hashed, so appending shards to the cache does not change the digest.

    Args:
        split: The training split.
        blocks: Sequence indices in reading order, in chunks of any length. With `data.fixed_tokens`, only one pass.
        num_blocks: Number of sequences that the run reads.
        context_length: T, tokens per sequence.
    """
    digest, last_sequence = hashlib.sha256(f"{num_blocks} x {context_length}\n".encode()), -1
    for chunk in blocks:
        digest.update(chunk.astype("<i8").tobytes())
        last_sequence = max(last_sequence, int(chunk.max()))
    shard_start = 0
    for shard in split.shards:
        if shard_start >= (last_sequence + 1) * split.block_stride(context_length):
            break
        digest.update(shard.sha256.encode())
        shard_start += shard.num_tokens
    return digest.hexdigest()[:16]
