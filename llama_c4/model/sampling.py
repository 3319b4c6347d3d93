"""Sampling settings for text generation. Does not import torch."""

import math
from dataclasses import dataclass

from llama_c4.config.errors import ConfigError


@dataclass(frozen=True, kw_only=True)
class Sampling:
    """Settings for text generation.

    Attributes:
        tokens: Maximum number of tokens to generate.
        temperature: Divides the logits. Values below 1 favour likely tokens, and 0 is greedy decoding.
        top_k: Sample only from the k most likely tokens; None allows all tokens.
        seed: Seed of the sampling RNG.

    Raises:
        ConfigError: A value is out of range.
    """

    tokens: int = 100
    temperature: float = 0.8
    top_k: int | None = 50
    seed: int = 0

    def __post_init__(self) -> None:
        errors = []
        if self.tokens < 0:
            errors.append(f"tokens={self.tokens}: expected an integer >= 0.")
        if not 0 <= self.temperature < math.inf:
            errors.append(f"temperature={self.temperature}: expected a finite number >= 0, e.g. 0.8 (0 is greedy).")
        if self.top_k is not None and self.top_k < 1:
            errors.append(f"top_k={self.top_k}: expected an integer >= 1.")
        if errors:
            raise ConfigError(*errors)
