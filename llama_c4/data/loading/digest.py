"""What a run reads, as a few letters: two runs with the same ones read the same blocks in the same order."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable

import numpy as np

from llama_c4.data.cache import TokenSplit


def digest_of(split: TokenSplit, blocks: Iterable[np.ndarray], *, num_blocks: int, context_length: int) -> str:
    """64 bits of SHA-256, hex, over the numbers of the blocks in their order and the checksums of their shards.

    A cache that has grown behind the last block gives the same.

    Args:
        blocks: Numbers in file order, in pieces of any length; so many that the others follow from them.
        num_blocks: How many the run reads.
        context_length: T, targets of a block.
    """
    found, last = hashlib.sha256(f"{num_blocks} x {context_length}\n".encode()), -1
    for piece in blocks:
        found.update(piece.astype("<i8").tobytes())
        last = max(last, int(piece.max()))
    start = 0
    for shard in split.shards:
        if start >= (last + 1) * split.distance(context_length):
            break
        found.update(shard.sha256.encode())
        start += shard.num_tokens
    return found.hexdigest()[:16]
