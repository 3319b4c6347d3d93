"""What a model makes of text: how it goes on, and its loss. A text stands behind an EOS, as in training."""

from __future__ import annotations

from collections.abc import Iterator

import torch

from llama_c4.config.errors import DataError
from llama_c4.data.tokenization.tokenizer import Tokenizer
from llama_c4.model.generation import write_tokens
from llama_c4.model.language_model import LanguageModel
from llama_c4.model.sampling import Sampling
from llama_c4.runtime.device_and_precision import Runtime
from llama_c4.runtime.torch_modes import preserve_state


def continuation(
    model: LanguageModel, tokenizer: Tokenizer, text: str, sampling: Sampling, *, runtime: Runtime
) -> Iterator[str]:
    """What the model writes behind a text, piece by piece; it ends early where the model ends the document.

    A character at the very end that is not whole is left out. Errors are those of `write_tokens` and
    `Tokenizer.encode`.
    """
    before = tokenizer.encode(text)
    tokens = write_tokens(model, [tokenizer.eos_id, *before], sampling, end=tokenizer.eos_id, runtime=runtime)
    return tokenizer.pieces(tokens, behind=before)


def text_loss(model: LanguageModel, tokenizer: Tokenizer, text: str, *, runtime: Runtime) -> float:
    """Mean loss of the tokens of a text, nats per target.

    Every token of the text counts: the first follows an EOS, each other one all that stand before it. The EOS that
    would end the document does not count. A text longer than the context is cut into blocks of that many targets, which
    do not see each other, as in validation.

    Raises:
        DataError: The text has no token.
    """
    tokens = torch.tensor([tokenizer.eos_id, *tokenizer.encode(text)], device=runtime.device)
    if len(tokens) < 2:
        raise DataError("an empty text has no loss; give it a word")
    blocks = [part.unsqueeze(0).split(model.config.context_length, dim=1) for part in (tokens[:-1], tokens[1:])]
    with preserve_state(model), runtime.autocast():
        total = sum(float(model.loss_sum(inputs, targets)) for inputs, targets in zip(*blocks, strict=True))
    return total / (len(tokens) - 1)
