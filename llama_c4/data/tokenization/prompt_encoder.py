"""Encode prompts as transformers does. Unlike in a document, the text of a special token becomes that token."""

from __future__ import annotations

from itertools import takewhile

import tokenizers

from llama_c4.config.errors import DataError
from llama_c4.data.tokenization.tokenizer_json import format_unreadable_error


class PromptEncoder:
    """Encodes texts with the tokenizer.json of a Hugging Face model, which `name` identifies in messages.

    Attributes:
        prefix: The special tokens that the tokenizer puts before every text.
    Raises:
        DataError: The text is not a tokenizer.json.
    """

    def __init__(self, tokenizer_json: str, *, name: str) -> None:
        try:
            self._library = tokenizers.Tokenizer.from_str(tokenizer_json)
        except Exception as error:  # the library raises no specific type
            raise DataError(format_unreadable_error(name, error)) from None
        self._library.no_padding()
        self._library.no_truncation()
        added = self._library.get_added_tokens_decoder()
        self._special_ids = {index for index, token in added.items() if token.special}
        encoding = self._library.encode("a")
        self.prefix: list[int] = encoding.ids[: len(list(takewhile(bool, encoding.special_tokens_mask)))]

    def encode(self, text: str) -> list[int]:
        """Encode a text without adding any token. Raises DataError if it cannot be encoded."""
        try:
            return list(self._library.encode(text, add_special_tokens=False).ids)
        except Exception as error:  # the library raises no specific type
            raise DataError(f"{text[:80]!r} is not valid text ({error}). Enter it in UTF-8.") from None

    def add_prefix(self, ids: list[int]) -> list[int]:
        """Put `prefix` before the ids, unless they start with it, as the output of a chat template may."""
        return ids if ids[: len(self.prefix)] == self.prefix else [*self.prefix, *ids]

    def encode_with_start(self, text: str, bos_id: int) -> list[int]:
        """Encode a text after `bos_id`. A text that starts with a special token, such as a chat, gets only `prefix`."""
        ids = self.encode(text)
        return self.add_prefix(ids) if ids and ids[0] in self._special_ids else [bos_id, *ids]
