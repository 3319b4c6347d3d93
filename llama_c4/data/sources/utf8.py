"""Process long UTF-8 texts in chunks, to save memory.

A single emoji makes a Python `str` take four bytes for every character.
"""

import io
from collections.abc import Iterable, Iterator

CHUNK_BYTES = 1 << 16
SAVE_HINT = "Save the text as UTF-8, for example with `iconv -f ITS_ENCODING -t UTF-8`"


def find_character_start(text: bytes, offset: int) -> int:
    """Return the first character boundary at or after a byte offset."""
    # A character has at most three continuation bytes, which have the form 10xxxxxx.
    last = min(offset + 3, len(text))
    while offset < last and text[offset] & 0xC0 == 0x80:
        offset += 1
    return offset


def decode_chunks(text: bytes) -> Iterator[str]:
    """Decode a text chunk by chunk. A UnicodeDecodeError has offsets into the whole text."""
    start = 0
    while start < len(text):
        end = find_character_start(text, start + CHUNK_BYTES)
        try:
            yield text[start:end].decode()
        except UnicodeDecodeError as error:
            raise UnicodeDecodeError("utf-8", text, start + error.start, start + error.end, error.reason) from None
        start = end


def validate(text: bytes) -> None:
    """Raise UnicodeDecodeError unless the text is valid UTF-8."""
    for _ in decode_chunks(text):
        pass


def concatenate(parts: Iterable[bytes]) -> bytes:
    """Join byte strings one at a time. Unlike `bytes.join`, this does not keep all parts in memory."""
    buffer = io.BytesIO()
    buffer.writelines(parts)
    return buffer.getvalue()
