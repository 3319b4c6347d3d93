"""The fixed set: the first blocks of a cache, trained on again and again.

Pass k over M blocks takes positions [k·M, (k+1)·M) of the stream. An update over the whole set takes them in the order
of the file in every pass, so that a micro-batch is always made of the same blocks; smaller updates shuffle each pass,
by the permutation of SeedSequence([seed, 2, k]).

Letters: M blocks of the set, T targets of a block.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache
from typing import Any, final

import numpy as np
import torch

from llama_c4.config.errors import CheckpointError
from llama_c4.data.batch import Batch
from llama_c4.data.cache import TokenCache
from llama_c4.data.loading.digest import digest_of
from llama_c4.data.loading.indexed_blocks import KeptBlocks

_NAMES = {
    "cache_identity": "the token cache (data.cache_dir)",
    "context_length": "model.context_length",
    "num_blocks": "data.fixed_tokens, in blocks",
    "seed": "the seed of the passes (runtime.data_seed, else runtime.seed; none where an update takes the whole set)",
}


@final
class FixedSetStream:
    """The set in passes; implements `BlockStream`.

    Attributes:
        blocks: The set in the order of the file; read once and kept, two bytes a token.
    """

    def __init__(
        self, cache: TokenCache, *, num_blocks: int, context_length: int, seed: int | None, device: torch.device
    ) -> None:
        """
        Args:
            cache: Its training split has at least so many blocks.
            num_blocks: M.
            context_length: T.
            seed: Shuffles every pass; None keeps the order of the file.
            device: Where batches are wanted.
        """
        self.blocks = KeptBlocks(cache.train, np.arange(num_blocks), context_length=context_length)
        self._split, self._num_blocks, self._seed, self._device = cache.train, num_blocks, seed, device
        self._ancestors = cache.ancestors
        self._identity = {
            "version": "fixed",
            "cache_identity": cache.identity,
            "context_length": context_length,
            "num_blocks": num_blocks,
            "seed": seed,
        }
        self._pass = lru_cache(maxsize=2)(self._order)

    def _order(self, number: int) -> np.ndarray:
        if self._seed is None:
            return np.arange(self._num_blocks)
        return np.random.default_rng(np.random.SeedSequence([self._seed, 2, number])).permutation(self._num_blocks)

    def batch(self, first: int, count: int) -> Batch:
        """The blocks at positions [first, first + count), across passes too."""
        numbers, places = np.divmod(np.arange(first, first + count), self._num_blocks)
        blocks = np.concatenate([self._pass(int(k))[places[numbers == k]] for k in np.unique(numbers)])
        return self.blocks.at(blocks, device=self._device)

    def digest(self, num_blocks: int) -> str:
        """That of the first pass, from which the others follow."""
        length = self.blocks.context_length
        return digest_of(self._split, [self._pass(0)], num_blocks=num_blocks, context_length=length)

    def close(self) -> None:
        """Nothing is open."""

    def state_dict(self, cursor: int) -> dict[str, Any]:
        """The scalars that decide the order, and the cursor."""
        return {**self._identity, "cursor": cursor}

    def check_state(self, state: Mapping[str, Any]) -> None:
        """Raise CheckpointError, naming both sides, unless this stream continues the one that was saved."""
        if state.get("version") != "fixed":
            raise CheckpointError(
                "the checkpoint's run read its tokens once, and this one reads a fixed set again and again "
                "(data.fixed_tokens); go on with data.fixed_tokens=null, or start a new run"
            )
        if odd := sorted(state.keys() ^ self.state_dict(0).keys()):
            raise CheckpointError(f"the checkpoint's stream state is not that of a fixed set: {', '.join(odd)}")
        for key, mine in self._identity.items():
            is_ancestor = key == "cache_identity" and state[key] in self._ancestors
            if state[key] != mine and not is_ancestor:
                raise CheckpointError(f"{_NAMES[key]} is {mine!r} in this run and {state[key]!r} in the checkpoint")
