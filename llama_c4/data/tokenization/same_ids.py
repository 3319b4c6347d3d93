"""Check whether two tokenizers give the same ids. Their files may differ, because exports rewrite tokenizer.json."""

from __future__ import annotations

from collections.abc import Sequence

from llama_c4.config.errors import DataError
from llama_c4.data.tokenization.tokenizer import Tokenizer
from llama_c4.data.tokenization.tokenizer_json import list_special_tokens, parse, read_vocabulary

_PROBES = (
    "Hello World, HELLO world! It's 12345.678; we'll see (won't we?).",
    "two  spaces,   three,\ttab\nline\r\n\n  indented ",
    "Caf\u00e9 cafe\u0301 \ufb01n \uff21\u00a0\u00df \u4f60\u597d \u041c\u0438\u0440 \U0001f600",
)
"""Texts that reveal differences in case folding, Unicode normalization and the splitting of digits and spaces."""
_TOKENS_PER_TEXT = 64


def find_id_difference(a: Tokenizer, b: Tokenizer, texts: Sequence[str] = ()) -> str | None:
    """Describe how the ids of two tokenizers differ, or return None if they agree.

    The vocabularies must be equal, except that one may have more special tokens, which text never produces. Unless the
    encoding rules are identical, both tokenizers then encode `texts`, some probes, and texts made of the whole
    vocabulary, which exercise the merges. The choice of the EOS token is not compared.
    """
    if a.encoder_settings.text_tokenizer_json == b.encoder_settings.text_tokenizer_json:
        return None
    settings = [parse(tokenizer.data, tokenizer.name) for tokenizer in (a, b)]
    ids_a, ids_b = (read_vocabulary(content, a.name) for content in settings)
    special = {token for content in settings for token in list_special_tokens(content)}
    for token in ids_a | ids_b:
        id_a, id_b = ids_a.get(token, "none"), ids_b.get(token, "none")
        if id_a != id_b and (token not in special or "none" not in (id_a, id_b)):
            return f"the token {token!r} has the ids {id_a} and {id_b}"
    starts = range(0, a.vocab_size, _TOKENS_PER_TEXT)
    entries = (a.decode(range(start, start + _TOKENS_PER_TEXT)).strip() for start in starts)
    for text in (*texts, *_PROBES, *entries):
        if _encode(a, text) != _encode(b, text):
            return f"they encode the text that starts with {text[:40]!r} differently"
    return None


def _encode(tokenizer: Tokenizer, text: str) -> list[int] | None:
    try:
        return tokenizer.encode(text)
    except DataError:  # such as an unknown word, if the tokenizer has no unknown token
        return None
