"""A first-order Markov chain over token ids, which generates synthetic data with exactly known entropy.

A random permutation arranges the V tokens on a circle. Each step moves from position i to i + d_j (mod V) with
probability p_j, for m possible offsets d_j. Every token therefore has m successors and m predecessors, the stationary
distribution is uniform for any p, the chain is irreducible (d_0 = 1), and the entropy rate is H(p) = -Σ p_j ln p_j nats
per token. Positions are a cumulative sum of the steps, so sampling millions of tokens takes a fraction of a second.

H(p) is a lower bound on any model's expected loss. The mean of -ln p over n tokens has standard error
`entropy_std` / sqrt(n).
"""

from collections.abc import Iterator
from typing import Any, final

import numpy as np
from numpy.typing import NDArray

from llama_c4.config.errors import DataError
from llama_c4.config.schema import MarkovConfig
from llama_c4.data.cache import TokenCache, Tokens, get_token_dtype
from llama_c4.data.preparation.partial_cache import WorkingFolder
from llama_c4.data.sources.source import CacheRequest, Source

CHUNK_TOKENS = 1 << 16
# Seed keys that separate the random streams of the transition table and of the two splits.
_TABLE_SEED_KEY = 0
_SPLIT_SEED_KEYS = {"train": 1, "validation": 2}


@final
class MarkovSource(Source[MarkovConfig]):
    """Samples both splits of a chain. This takes only seconds, so an interrupted preparation starts over."""

    is_extendable = False

    def settings(self) -> dict[str, object]:
        data = self.data
        return {
            "successors": data.successors,
            "chain_seed": data.chain_seed,
            "train_tokens": data.train_tokens,
            "validation_tokens": data.validation_tokens,
        }

    def write(self, request: CacheRequest, folder: WorkingFolder, base: TokenCache | None) -> dict[str, Any]:
        data = self.data
        settings = self.cache_settings(request.vocab_size)
        chain = MarkovChain(vocab_size=request.vocab_size, successors=data.successors, seed=data.chain_seed)
        folder.resume({"settings": settings}, base=None)

        splits = {}
        for name, num_tokens in ("train", data.train_tokens), ("validation", data.validation_tokens):
            record = self.write_split(name, chain.tokens(name, num_tokens), request, folder)
            splits[name] = record | {"complete": True}
        return settings | {"entropy_floor": chain.entropy_rate, "entropy_std": chain.entropy_std, "splits": splits}

    def summarize(self, cache: TokenCache) -> tuple[list[str], list[str]]:
        return [], []


SOURCE = MarkovSource


class MarkovChain:
    """A random Markov chain.

    Args:
        vocab_size: V, the number of tokens.
        successors: m, the number of tokens that can follow each token; at most V.
        seed: Determines the permutation, the offsets, their probabilities, and the sampled streams.
    Attributes:
        probabilities: p, [m], drawn uniformly from the simplex.
        entropy_rate: H(p) in nats per token.
        entropy_std: Standard deviation of -ln p of one step, in nats.
    """

    def __init__(self, *, vocab_size: int, successors: int, seed: int) -> None:
        if successors > vocab_size:
            raise DataError(
                f"data.successors={successors} exceeds model.vocab_size={vocab_size}. "
                f"Set data.successors to at most {vocab_size}."
            )

        rng = np.random.default_rng(np.random.SeedSequence([seed, _TABLE_SEED_KEY]))
        self._seed = seed
        self._token_at: NDArray[np.int64] = rng.permutation(vocab_size)  # position → token
        candidates = rng.permutation(vocab_size)
        unit_step = 1 % vocab_size  # always included, so that every token can be reached
        other_steps = candidates[candidates != unit_step]
        self._steps = np.concatenate([[unit_step], other_steps])[:successors]
        self.probabilities: NDArray[np.float64] = rng.dirichlet(np.ones(successors))
        self._thresholds = np.cumsum(self.probabilities)[:-1]

        nats = -np.log(self.probabilities)
        self.entropy_rate = float(self.probabilities @ nats)
        variance = float(self.probabilities @ np.square(nats - self.entropy_rate))
        self.entropy_std: float = variance**0.5

    def tokens(self, split: str, num_tokens: int) -> Iterator[Tokens]:
        """Yield the first tokens of a split in chunks. A shorter stream is a prefix of a longer stream.

        The streams of the two splits are independent and start in the stationary distribution.
        """
        seed_sequence = np.random.SeedSequence([self._seed, _SPLIT_SEED_KEYS[split]])
        vocab_size = len(self._token_at)
        position = int(np.random.default_rng(seed_sequence).integers(vocab_size))
        for start in range(0, num_tokens, CHUNK_TOKENS):
            chunk_seed = np.random.SeedSequence([self._seed, _SPLIT_SEED_KEYS[split], start // CHUNK_TOKENS])
            rng = np.random.default_rng(chunk_seed)
            step_indices = np.searchsorted(self._thresholds, rng.random(CHUNK_TOKENS), side="right")
            positions = (position + np.cumsum(self._steps[step_indices])) % vocab_size
            position = int(positions[-1])
            tokens = self._token_at[positions[: num_tokens - start]]
            yield tokens.astype(get_token_dtype(vocab_size))
