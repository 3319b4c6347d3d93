"""Autoregressive text generation.

A Llama on its fast path uses a KV cache. Other models, including a Llama with hooks or replaced modules, recompute the
whole sequence for each token.

Notation: T context length, V vocabulary size.
"""

from collections.abc import Collection, Iterator, Sequence
from typing import cast

import torch
from torch import Tensor
from torch.nn.attention import sdpa_kernel

from llama_c4.config.errors import DivergedError
from llama_c4.model.fused_llama import FusedLlama, KVCache
from llama_c4.model.language_model import LanguageModel
from llama_c4.model.llama import Llama
from llama_c4.model.ops.attention import BACKENDS_WITHOUT_CUDNN, build_layer_masks
from llama_c4.model.sampling import Sampling
from llama_c4.runtime.device_and_precision import Runtime
from llama_c4.runtime.seeding import make_generator


class CachedDecoder:
    """Incremental decoder with a KV cache, for a Llama on its fast path. The weights must not change meanwhile.

    Args:
        capacity: The most tokens that will be fed, which sizes the cache. None uses the context length.
    """

    def __init__(self, model: LanguageModel, capacity: int | None = None) -> None:
        self._model = cast("Llama", model)  # no other model has a fast path
        self._caches = [KVCache(capacity or model.config.context_length) for _ in self._model.layers]
        self._tokens: Tensor | None = None
        self._fast_path = cast("FusedLlama", self._model.fast_path)

    @property
    def num_tokens(self) -> int:
        """Number of tokens fed so far."""
        return 0 if self._tokens is None else self._tokens.shape[-1]

    def feed(self, tokens: Tensor) -> Tensor:
        """Append tokens to the sequence and predict the next token.

        Args:
            tokens: New tokens, [..., k] with k >= 1.

        Returns:
            Next-token logits [..., V], equal to the result of a forward pass over the whole sequence.

        Raises:
            ValueError: The sequence exceeds the context length.
        """
        model = self._model
        start = self.num_tokens
        rope = model.rotary(start + tokens.shape[-1])[start:]
        self._tokens = tokens if self._tokens is None else torch.cat((self._tokens, tokens), dim=-1)
        masks = build_layer_masks(self._tokens, model.config, first_query=start)

        hidden = self._fast_path.apply_layers(model, tokens, rope, masks, self._caches)  # [..., k, C]
        last_hidden = hidden[..., -1:, :]
        return model.logits(last_hidden).squeeze(-2)


class UncachedDecoder:
    """Incremental decoder for any model, which recomputes the whole sequence on every call."""

    def __init__(self, model: LanguageModel) -> None:
        self._model = model
        self._tokens = torch.empty(0, dtype=torch.int64, device=model.device)

    @property
    def num_tokens(self) -> int:
        return len(self._tokens)

    def feed(self, tokens: Tensor) -> Tensor:
        """Append tokens [k] and return the next-token logits [V]."""
        self._tokens = torch.cat((self._tokens, tokens))
        states, project = self._model.forward_to_head(self._tokens.unsqueeze(0), fast=False)
        logits = project(states[0, -1])
        return logits[: self._model.config.vocab_size]  # a custom model may pad its vocabulary


def build_decoder(model: LanguageModel, capacity: int) -> CachedDecoder | UncachedDecoder:
    """Build the fastest decoder that supports the model, for at most `capacity` tokens."""
    return CachedDecoder(model, capacity) if model.can_use_fast_path() else UncachedDecoder(model)


def generate_tokens(
    model: LanguageModel, tokens: Sequence[int], sampling: Sampling, *, eos_id: int | Collection[int], runtime: Runtime
) -> Iterator[int]:
    """Generate a continuation of `tokens`, one token at a time.

    When the sequence exceeds the context length T, decoding restarts from its last T/2 tokens. From then on, every
    token is conditioned on between T/2 and T previous tokens.

    Args:
        tokens: The prompt, at least one token.
        eos_id: One or several end-of-document tokens. They stop generation and are not yielded.

    Raises:
        DivergedError: The logits are not finite.
    """
    context_length = model.config.context_length
    rng = make_generator(sampling.seed, "text")
    eos_ids = eos_id if isinstance(eos_id, Collection) else (eos_id,)
    capacity = min(context_length, len(tokens) + sampling.tokens)  # a pretrained model's context can be very long
    decoder = build_decoder(model, capacity)

    sequence = list(tokens)
    pending = list(tokens)  # the tokens that the decoder has not seen yet
    for _ in range(sampling.tokens):
        num_in_context = decoder.num_tokens + len(pending)
        if num_in_context > context_length:
            num_kept = max(1, context_length // 2)
            pending = sequence[-num_kept:]
            decoder = build_decoder(model, capacity)
        elif isinstance(decoder, CachedDecoder) and not model.can_use_fast_path():  # the caller changed the model
            pending = sequence[-num_in_context:]
            decoder = UncachedDecoder(model)

        # These contexts must not enclose `yield`, or they would affect the caller.
        with torch.no_grad(), runtime.autocast(), sdpa_kernel(BACKENDS_WITHOUT_CUDNN):
            logits = decoder.feed(torch.tensor(pending, device=runtime.device))
        token = sample_token(logits, sampling, rng)
        if token in eos_ids:
            return
        yield token
        sequence.append(token)
        pending = [token]


def sample_token(logits: Tensor, sampling: Sampling, rng: torch.Generator) -> int:
    """Sample a token from logits [V]. Sampling uses float64 on CPU, so it does not depend on the device.

    Raises:
        DivergedError: The logits are not finite.
    """
    logits = logits.to("cpu", torch.float64)
    if not logits.isfinite().all():
        raise DivergedError("cannot generate text: the model's logits are not finite")
    if sampling.temperature == 0:
        return int(logits.argmax())

    num_candidates = min(sampling.top_k or len(logits), len(logits))
    top_logits, top_tokens = logits.topk(num_candidates)
    scaled = (top_logits - top_logits[0]) / sampling.temperature  # at most 0, even for a tiny temperature
    choice = torch.multinomial(scaled.softmax(dim=-1), 1, generator=rng)
    return int(top_tokens[choice])
