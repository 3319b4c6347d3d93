"""Streamed text is compared with Python's UTF-8 decoder and with decoding all tokens at once."""

import random

import pytest
from tokenizers import Tokenizer, decoders, models

from llama_c4.data.tokenization.tokenizer import stream_text
from tests.data.tokenization.tokenizer_forms import FORMS

WORD = 256


@pytest.fixture(scope="module")
def byte_fallback():
    tokenizer = Tokenizer(models.BPE({f"<0x{byte:02X}>": byte for byte in range(256)} | {"▁boat": WORD}, []))
    steps = [decoders.Replace("▁", " "), decoders.ByteFallback(), decoders.Fuse(), decoders.Strip(" ", 1, 0)]
    tokenizer.decoder = decoders.Sequence(steps)
    return tokenizer


def test_invalid_bytes_become_replacement_characters(byte_fallback):
    assert "".join(stream_text(byte_fallback, [0x0A, 0xF0, 0x9F, WORD], [WORD])) == "\n\ufffd boat"
    rng, alphabet = random.Random(0), [*"\n é😀▁\ufffd".encode(), 0xFF, WORD]
    for _ in range(500):
        ids = rng.choices(alphabet, k=10)
        expected = b"".join(b" boat" if index == WORD else bytes([index]) for index in ids).decode(errors="replace")
        assert "".join(stream_text(byte_fallback, ids, [WORD])) == expected.rstrip("\ufffd")


def test_a_prompt_ending_in_a_replacement_character_is_not_repeated(byte_fallback):
    assert list(stream_text(byte_fallback, [WORD, WORD], [WORD, *"\ufffd".encode()])) == [" boat", " boat"]


@pytest.mark.parametrize("form", FORMS)
def test_streaming_matches_decoding_at_once(form):
    tokenizer, rng = Tokenizer.from_str(FORMS[form]().decode()), random.Random(0)
    alphabet = sorted(index for token, index in tokenizer.get_vocab().items() if not token.startswith("<0x"))
    for prompt in ([], tokenizer.encode("the boat", add_special_tokens=False).ids):
        for _ in range(50):
            ids = rng.choices(alphabet, k=12)
            streamed = tokenizer.decode(prompt) + "".join(stream_text(tokenizer, ids, prompt))
            assert streamed == tokenizer.decode(prompt + ids).rstrip("\ufffd")
