"""Our ids match the `tokenizers` library for every tokenizer family and any text, with or without cutting."""

import gzip
import itertools
import json
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import tokenizers
from hypothesis import given, settings
from hypothesis import strategies as st

from llama_c4.data.sources import utf8
from llama_c4.data.tokenization import document_encoder, word_encoder
from llama_c4.data.tokenization.tokenizer import Tokenizer
from tests.data.small_corpus import EOS, text
from tests.data.tokenization.tokenizer_forms import FORMS, byte_level_with_a_gap
from tests.hub_downloads import download_file_or_skip
from tests.tiers import mark_release

SPACES = [" ", "  ", "   ", "\n", "\n\n", "\t", "\r\n", "\x00", "\x0b", "\u00a0", "\u2009", "\u200b", "\ufeff", "▁"]
LETTERS = ["the", "The", "'s", "e", "é", "e\u0301", "\u0301", "Å", "ﬁ", "漢", "😀", "1", "½"]
SIGNS = [".", "``", "(", "{", "&", "-", "<", "<tool>", "<end>"]


@cache
def load_library(content: bytes) -> tokenizers.Tokenizer:
    library = tokenizers.Tokenizer.from_str(content.decode())
    library.no_truncation()
    library.no_padding()
    return library


def encode_with_library(content: bytes, texts: list[str]) -> list[list[int]]:
    """Encode texts with `tokenizers`, without special tokens."""
    library = load_library(content)
    return [library.encode(content_text, add_special_tokens=False).ids for content_text in texts]


def encode_ids(tokenizer: Tokenizer, texts: list[str]) -> list[list[int]]:
    return [np.frombuffer(ids, tokenizer.dtype).tolist() for ids in tokenizer.encoder.encode_texts(texts)]


TOKENIZERS = {name: Tokenizer(form(), eos_token=EOS, name=name) for name, form in FORMS.items()}


@pytest.mark.slow
@pytest.mark.parametrize("form", FORMS)
@settings(max_examples=100, deadline=None)
@given(parts=st.lists(st.sampled_from([*SPACES, *LETTERS, *SIGNS]) | st.text(max_size=3), max_size=14))
def test_any_text_matches_the_library_with_and_without_cuts(form: str, parts: list[str]) -> None:
    mixed = "".join(parts).encode("utf-8", "ignore").decode()
    texts = [mixed, f"a {mixed} b"]
    expected = encode_with_library(FORMS[form](), texts)
    assert encode_ids(TOKENIZERS[form], texts) == expected
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(document_encoder, "PIECE_LENGTH", 2)
        patch.setattr(word_encoder, "PIECE_LENGTH", 2)
        patch.setattr(utf8, "CHUNK_BYTES", 3)
        assert encode_ids(TOKENIZERS[form], texts) == expected


@pytest.mark.parametrize("form", FORMS)
def test_text_that_spells_a_special_token_stays_text(form: str) -> None:
    special = [token for token in json.loads(FORMS[form]())["added_tokens"] if token["special"]]
    unknown = TOKENIZERS[form].unknown_id
    for token in special:
        ids = encode_ids(TOKENIZERS[form], [token["content"], f"a{token['content']}b {token['content']} c"])
        assert {*itertools.chain.from_iterable(ids)}.isdisjoint(
            {special_token["id"] for special_token in special} - {unknown}
        )


def test_whitespace_added_tokens_get_their_ids() -> None:
    small = TOKENIZERS["GPT-NeoX"]
    ids = [json.loads(small.data)["added_tokens"][number]["id"] for number in (1, 3)]
    assert encode_ids(small, ["    "]) == [ids[:1]]
    assert encode_ids(small, ["e  e"])[0][1] == ids[1]


def test_gpt_and_llama_tokenizers_use_the_word_encoder() -> None:
    by_words = {name for name, tokenizer in TOKENIZERS.items() if tokenizer.encoder_settings.rule is not None}
    assert by_words == FORMS.keys() - {"ALBERT", "T5", "BERT"}


def test_lossy_tokenizer_is_detected() -> None:
    gaps = Tokenizer(byte_level_with_a_gap(), eos_token=EOS, name="t")
    assert encode_ids(gaps, ["Я"]) != encode_ids(TOKENIZERS["GPT-2"], ["Я"])
    assert gaps.may_lose_text and not any(tokenizer.may_lose_text for tokenizer in TOKENIZERS.values())


@pytest.mark.parametrize("form", ["GPT-NeoX", "ALBERT", "T5", "BERT"])
def test_the_library_never_gets_a_long_text_at_once(form: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(document_encoder, "PIECE_LENGTH", 100)
    lengths: list[int] = []
    encode = document_encoder.DocumentEncoder._encode

    def recording_encode(self: Any, library: Any, texts: Any, **options: bool) -> list[list[int]]:
        lengths.extend(len(text) for text in texts if isinstance(text, str))
        return encode(self, library, texts, **options)

    monkeypatch.setattr(document_encoder.DocumentEncoder, "_encode", recording_encode)
    long = "  ".join(text(seed) for seed in range(20))  # double spaces rule out the word encoder
    assert encode_ids(TOKENIZERS[form], [long]) == encode_with_library(FORMS[form](), [long])
    assert sum(lengths) == len(long) and max(lengths) < 200


REAL = {"gpt_neox": "<|endoftext|>", "albert": "[SEP]"}


def c4_texts(shared: Path, number: int) -> list[str]:
    with gzip.open(shared / "data" / "c4" / "en" / "c4-train.00000-of-01024.json.gz") as lines:
        return [json.loads(line)["text"] for line in itertools.islice(lines, number)]


@pytest.mark.slow
@pytest.mark.parametrize("name", REAL)
def test_real_tokenizers_match_the_library_on_web_text(shared: Path, name: str) -> None:
    content = gzip.decompress((shared / "data" / "tokenizers" / f"{name}.json.gz").read_bytes())
    real = Tokenizer(content, eos_token=REAL[name], name=name)
    texts = [*c4_texts(shared, 40), "A.  B", " ".join(text(seed) for seed in range(10))]
    assert encode_ids(real, texts) == encode_with_library(content, texts)


HUB = {
    "openai-community/gpt2": "<|endoftext|>",
    "google-t5/t5-small": "</s>",
    "google-bert/bert-base-uncased": "[SEP]",
    "FacebookAI/xlm-roberta-base": "</s>",
}


@pytest.mark.slow
@pytest.mark.parametrize("name", mark_release(HUB, "FacebookAI/xlm-roberta-base"))
def test_hub_tokenizers_match_the_library(name: str) -> None:
    content = download_file_or_skip(name, "tokenizer.json").read_bytes()
    texts = [text(seed, words=200) for seed in range(50)]
    assert encode_ids(Tokenizer(content, eos_token=HUB[name], name=name), texts) == encode_with_library(content, texts)
