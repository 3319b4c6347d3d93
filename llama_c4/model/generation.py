"""Tokens that a model writes, one after another. A Llama keeps keys and values of earlier tokens; others read anew.

Letters: T context length, V vocabulary.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import torch
from torch import Tensor

from llama_c4.config.errors import DivergedError
from llama_c4.model.language_model import LanguageModel
from llama_c4.model.layers import KeyValues, LayerWeights, weights_of
from llama_c4.model.llama import Llama
from llama_c4.model.ops.attention_masks import visible_masks
from llama_c4.model.sampling import Sampling
from llama_c4.runtime.device_and_precision import Runtime
from llama_c4.runtime.seeding import generator


class Reader:
    """A Llama whose weights stay, reading a sequence piece by piece; it says after each piece what may follow."""

    def __init__(self, model: Llama) -> None:
        self._model = model
        self._past = [KeyValues(model.config.context_length) for _ in model.layers]
        self._tokens: Tensor | None = None
        self._weights: list[LayerWeights] = []

    @property
    def num_read(self) -> int:
        """Tokens of the sequence so far."""
        return 0 if self._tokens is None else self._tokens.shape[-1]

    def read(self, tokens: Tensor) -> Tensor:
        """Read on.

        Args:
            tokens: [..., k], k >= 1, behind those that were read before.
        Returns:
            Logits of the next token, [..., V]: those of a forward pass over the whole sequence.
        Raises:
            ValueError: More than T tokens in all.
        """
        model, first = self._model, self.num_read
        table = model.rotary(first + tokens.shape[-1])[first:]
        self._tokens = tokens if self._tokens is None else torch.cat((self._tokens, tokens), dim=-1)
        masks = visible_masks(self._tokens, model.config, first=first)
        self._weights = self._weights or weights_of(model.layers)
        x = model.embedding(tokens)
        for i, (layer, weights, past) in enumerate(zip(model.layers, self._weights, self._past, strict=True)):
            x = layer(x, table, masks[i % len(masks)], weights, past)
        return model.logits(model.norm(x[..., -1:, :])).squeeze(-2)


class WholeReader:
    """The same for any other model, which computes the whole sequence for each piece."""

    def __init__(self, model: LanguageModel) -> None:
        self._model = model
        self._tokens = torch.empty(0, dtype=torch.int64, device=model.output_head.device)

    @property
    def num_read(self) -> int:
        return len(self._tokens)

    def read(self, tokens: Tensor) -> Tensor:
        """As `Reader.read`, [k] → [V]."""
        self._tokens = torch.cat((self._tokens, tokens))
        return self._model.logits(self._model.hidden(self._tokens)[-1])


def _reader_of(model: LanguageModel) -> Reader | WholeReader:
    return Reader(model) if isinstance(model, Llama) else WholeReader(model)


def write_tokens(
    model: LanguageModel, tokens: Sequence[int], sampling: Sampling, *, end: int, runtime: Runtime
) -> Iterator[int]:
    """Write on behind some tokens.

    The model reads at most T tokens. Where the text becomes longer, it forgets the earlier part and goes on from the
    last T/2, so that every token follows from T/2 to T tokens before it.

    Args:
        tokens: At least one.
        end: The token that ends a document, and the text; it is not given out.
    Raises:
        DivergedError: The model has no finite logits.
    """
    length, random = model.config.context_length, generator(sampling.seed, "text")
    text, new, reader = list(tokens), list(tokens), _reader_of(model)
    for _ in range(sampling.tokens):
        if reader.num_read + len(new) > length:
            new, reader = text[-max(1, length // 2) :], _reader_of(model)
        with torch.no_grad(), runtime.autocast():  # never around `yield`: it would reach into the caller
            logits = reader.read(torch.tensor(new, device=runtime.device))
        token = choose(logits, sampling, random)
        if token == end:
            return
        yield token
        text.append(token)
        new = [token]


def choose(logits: Tensor, sampling: Sampling, random: torch.Generator) -> int:
    """A token by its logits, [V]; drawn on the CPU in float64, so that all devices draw alike.

    Raises:
        DivergedError: They are not finite.
    """
    logits = logits.to("cpu", torch.float64)
    if not logits.isfinite().all():
        raise DivergedError("the logits of the model are not finite numbers, so it writes no text")
    if sampling.temperature == 0:
        return int(logits.argmax())
    best = logits.topk(min(sampling.top_k or len(logits), len(logits)))
    chances = ((best.values - best.values[0]) / sampling.temperature).softmax(dim=-1)
    return int(best.indices[torch.multinomial(chances, 1, generator=random)])
