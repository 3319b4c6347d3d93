"""Stream the fixed set: the first M sequences of a cache (`data.fixed_tokens`), which a run trains on repeatedly.

Pass k over the set covers stream positions [k·M, (k+1)·M). Full-batch training reads the set in file order in every
pass, so each micro-batch always has the same sequences. If a batch is smaller than the set, pass k is shuffled with the
seed SeedSequence([seed, 2, k]).
"""

from collections.abc import Mapping
from functools import lru_cache
from typing import Any, final

import numpy as np
import torch

from llama_c4.config.errors import CheckpointError
from llama_c4.data.batch import Batch
from llama_c4.data.cache import TokenCache
from llama_c4.data.loading.indexed_sequences import InMemorySequences
from llama_c4.data.loading.shuffled_stream import compute_stream_digest

_IDENTITY_LABELS = {
    "cache_identity": "the token cache (data.cache_dir)",
    "context_length": "model.context_length",
    "num_blocks": "data.fixed_tokens, in sequences",
    "seed": "the shuffle seed (runtime.data_seed or else runtime.seed; None for full-batch updates)",
}


@final
class FixedSetStream:
    """A `SequenceStream` that makes repeated passes over the fixed set.

    Attributes:
        sequences: The set in file order, read once and kept in memory in the cache's token type.
    """

    def __init__(
        self, cache: TokenCache, *, num_sequences: int, context_length: int, seed: int | None, device: torch.device
    ) -> None:
        """Read the set into memory.

        Args:
            cache: The token cache. Its training split must have at least M sequences.
            num_sequences: M, the number of sequences in the set.
            context_length: Tokens per sequence.
            seed: Shuffle seed of the passes; None keeps file order.
            device: Device of the batches.
        """
        self.sequences = InMemorySequences(cache.train, np.arange(num_sequences), context_length=context_length)
        self._split = cache.train
        self._num_sequences = num_sequences
        self._seed = seed
        self._device = device
        self._ancestors = cache.ancestors
        self._identity = {
            "version": "fixed",
            "cache_identity": cache.identity,
            "context_length": context_length,
            "num_blocks": num_sequences,
            "seed": seed,
        }
        self._cached_pass_order = lru_cache(maxsize=2)(self._compute_pass_order)

    def _compute_pass_order(self, pass_index: int) -> np.ndarray:
        if self._seed is None:
            return np.arange(self._num_sequences)
        rng = np.random.default_rng(np.random.SeedSequence([self._seed, 2, pass_index]))
        return rng.permutation(self._num_sequences)

    def batch(self, first: int, count: int) -> Batch:
        """Return the sequences at positions [first, first + count), which may span several passes."""
        positions = np.arange(first, first + count)
        pass_indices, offsets = np.divmod(positions, self._num_sequences)
        sequence_indices = []
        for pass_index in np.unique(pass_indices):
            order = self._cached_pass_order(int(pass_index))
            pass_offsets = offsets[pass_indices == pass_index]
            sequence_indices.append(order[pass_offsets])
        return self.sequences.gather(np.concatenate(sequence_indices), device=self._device)

    def digest(self, num_sequences: int) -> str:
        """Hash the content and order of the first pass. That pass determines all later passes."""
        length = self.sequences.context_length
        return compute_stream_digest(
            self._split, [self._cached_pass_order(0)], num_sequences=num_sequences, context_length=length
        )

    def close(self) -> None:
        """Do nothing: this stream has no open resources."""

    def state_dict(self, position: int) -> dict[str, Any]:
        """Return the position (sequences consumed so far) and the settings that determine the order."""
        return {**self._identity, "cursor": position}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Raise CheckpointError if a setting differs from the saved state. The message shows both values."""
        if state.get("version") != "fixed":
            raise CheckpointError(
                "data.fixed_tokens: this run uses a fixed set, but the checkpoint's run did not. "
                "Resume with data.fixed_tokens=null, or start a new run."
            )
        if mismatched := sorted(state.keys() ^ self.state_dict(0).keys()):
            raise CheckpointError(
                f"the checkpoint's fixed-set state has unexpected or missing keys: {', '.join(mismatched)}"
            )
        for key, current in self._identity.items():
            is_ancestor = key == "cache_identity" and state[key] in self._ancestors
            if state[key] != current and not is_ancestor:
                raise CheckpointError(
                    f"{_IDENTITY_LABELS[key]} is {current!r} in this run and {state[key]!r} in the checkpoint"
                )
