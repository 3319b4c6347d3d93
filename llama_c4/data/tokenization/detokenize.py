"""Streaming detokenization of arbitrary token sequences.

A model can emit byte tokens that are not valid UTF-8. `tokenizers.decoders.DecodeStream` raises on them, because the
byte-fallback decoder then replaces the whole run of bytes, including characters that were already returned.
"""

from __future__ import annotations

import codecs
import re
from collections.abc import Iterable, Iterator, Sequence

import tokenizers

REPLACEMENT_CHAR = "\N{REPLACEMENT CHARACTER}"
_BYTE_TOKEN = re.compile(r"<0x([0-9A-Fa-f]{2})>")


def stream_text(tokenizer: tokenizers.Tokenizer, ids: Iterable[int], prompt: Sequence[int] = ()) -> Iterator[str]:
    """Yield the text of `ids` as soon as its characters are complete.

    Invalid bytes become U+FFFD, except at the very end, where they may be an incomplete character and are omitted.

    Args:
        tokenizer: Special tokens and ids outside its vocabulary are skipped.
        ids: The generated tokens.
        prompt: The preceding tokens, which determine whether the first word starts with a space.
    """
    join = " ".join if tokenizer.decoder is None else tokenizer.decoder.decode
    has_byte_fallback = join(["<0x41>"]) == "A"

    def group_tokens(source: Iterable[int]) -> Iterator[list[str]]:
        special = {index for index, token in tokenizer.get_added_tokens_decoder().items() if token.special}
        tokens = filter(None, (tokenizer.id_to_token(index) for index in source if index not in special))
        return _repair_bytes(tokens) if has_byte_fallback else ([token] for token in tokens)

    context = [token for group in group_tokens(prompt) for token in group]
    pending: list[str] = []
    text = ""
    for group in group_tokens(ids):
        pending += group
        text = join(context + pending)[len(join(context)) if context else 0 :]
        if text and not text.endswith(REPLACEMENT_CHAR):
            yield text
            context, pending, text = pending, [], ""
    if text := text.rstrip(REPLACEMENT_CHAR):
        yield text


def _repair_bytes(tokens: Iterable[str]) -> Iterator[list[str]]:
    """Group tokens into complete characters, replacing invalid byte tokens with the bytes of U+FFFD."""
    utf8 = codecs.getincrementaldecoder("utf-8")(errors="replace")
    for token in tokens:
        match = _BYTE_TOKEN.fullmatch(token)
        text = utf8.decode(bytes.fromhex(match[1])) if match else utf8.decode(b"", final=True)
        if group := [f"<0x{byte:02X}>" for byte in text.encode()] + ([] if match else [token]):
            yield group
