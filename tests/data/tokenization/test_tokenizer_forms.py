"""A tokenizer.json is honoured whole: the ids are the library's in every form, cut or not, on any text."""

from __future__ import annotations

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

from llama_c4.config.errors import DataError
from llama_c4.data.sources import utf8
from llama_c4.data.tokenization import document_encoder, word_encoder
from llama_c4.data.tokenization.tokenizer import Tokenizer
from tests.data.small_corpus import EOS, text
from tests.data.tokenization.tokenizer_forms import FORMS, byte_level_with_a_gap

SPACES = [" ", "  ", "   ", "\n", "\n\n", "\t", "\r\n", "\x00", "\x0b", "\u00a0", "\u2009", "\u200b", "\ufeff", "▁"]
LETTERS = ["the", "The", "'s", "e", "é", "e\u0301", "\u0301", "Å", "ﬁ", "漢", "😀", "1", "½"]
SIGNS = [".", "``", "(", "{", "&", "-", "<", "<tool>", "<end>"]


@cache
def library_of(content: bytes) -> tokenizers.Tokenizer:
    library = tokenizers.Tokenizer.from_str(content.decode())
    library.no_truncation()
    library.no_padding()
    return library


def by_library(content: bytes, texts: list[str]) -> list[list[int]]:
    """What `tokenizers` says about texts without special tokens."""
    return [library_of(content).encode(each, add_special_tokens=False).ids for each in texts]


def by_us(tokenizer: Tokenizer, texts: list[str]) -> list[list[int]]:
    return [np.frombuffer(ids, np.uint16).tolist() for ids in tokenizer.encoder.ids(texts)]


OPENED = {name: Tokenizer(form(), eos_token=EOS, name=name) for name, form in FORMS.items()}


@pytest.mark.parametrize("form", FORMS)
@settings(max_examples=100, deadline=None)
@given(parts=st.lists(st.sampled_from([*SPACES, *LETTERS, *SIGNS]) | st.text(max_size=3), max_size=14))
def test_any_text_has_the_librarys_ids_whole_or_in_pieces(form: str, parts: list[str]) -> None:
    mixed = "".join(parts).encode("utf-8", "ignore").decode()
    texts = [mixed, f"a {mixed} b"]
    expected = by_library(FORMS[form](), texts)
    assert by_us(OPENED[form], texts) == expected
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(document_encoder, "PIECE_LENGTH", 2)
        patch.setattr(word_encoder, "PIECE_LENGTH", 2)
        patch.setattr(utf8, "CHUNK_BYTES", 3)
        assert by_us(OPENED[form], texts) == expected


@pytest.mark.parametrize("form", FORMS)
def test_text_that_spells_a_special_token_stays_text(form: str) -> None:
    special = [token for token in json.loads(FORMS[form]())["added_tokens"] if token["special"]]
    unknown = OPENED[form].unknown_id
    for token in special:
        ids = by_us(OPENED[form], [token["content"], f"a{token['content']}b {token['content']} c"])
        assert {*itertools.chain.from_iterable(ids)}.isdisjoint({each["id"] for each in special} - {unknown})


def test_ordinary_added_tokens_of_real_length_get_their_ids() -> None:
    small = OPENED["GPT-NeoX"]
    ids = [json.loads(small.data)["added_tokens"][number]["id"] for number in (1, 3)]
    assert by_us(small, ["    "]) == [ids[:1]]
    assert by_us(small, ["e  e"])[0][1] == ids[1]


def test_the_forms_of_gpt_and_llama_are_encoded_word_by_word() -> None:
    by_words = {name for name, opened in OPENED.items() if opened.encoder_settings.rule is not None}
    assert by_words == FORMS.keys() - {"ALBERT", "T5", "BERT"}


def test_a_tokenizer_that_may_lose_characters_is_known() -> None:
    gaps = Tokenizer(byte_level_with_a_gap(), eos_token=EOS, name="t")
    assert by_us(gaps, ["Я"]) != by_us(OPENED["GPT-2"], ["Я"])
    assert gaps.may_lose_text and not any(opened.may_lose_text for opened in OPENED.values())


@pytest.mark.parametrize("form", ["GPT-NeoX", "ALBERT", "T5", "BERT"])
def test_the_library_never_gets_a_long_text_at_once(form: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(document_encoder, "PIECE_LENGTH", 100)
    given: list[int] = []
    encode = document_encoder.DocumentEncoder._encode

    def remembered(self: Any, library: Any, texts: Any, **options: bool) -> list[list[int]]:
        given.extend(len(text) for text in texts if isinstance(text, str))
        return encode(self, library, texts, **options)

    monkeypatch.setattr(document_encoder.DocumentEncoder, "_encode", remembered)
    long = "  ".join(text(seed) for seed in range(20))  # two spaces: no text to be encoded word by word
    assert by_us(OPENED[form], [long]) == by_library(FORMS[form](), [long])
    assert sum(given) == len(long) and max(given) < 200


REAL = {"gpt_neox": "<|endoftext|>", "albert": "[SEP]"}


def c4_texts(shared: Path, number: int) -> list[str]:
    with gzip.open(shared / "data" / "c4" / "en" / "c4-train.00000-of-01024.json.gz") as lines:
        return [json.loads(line)["text"] for line in itertools.islice(lines, number)]


@pytest.mark.parametrize("name", REAL)
def test_real_web_text_has_the_ids_of_a_real_tokenizers_library(shared: Path, name: str) -> None:
    content = gzip.decompress((shared / "data" / "tokenizers" / f"{name}.json.gz").read_bytes())
    real = Tokenizer(content, eos_token=REAL[name], name=name)
    texts = [*c4_texts(shared, 40), "A.  B", " ".join(text(seed) for seed in range(10))]
    assert by_us(real, texts) == by_library(content, texts)


HUB = {
    "openai-community/gpt2": "<|endoftext|>",
    "google-t5/t5-small": "</s>",
    "google-bert/bert-base-uncased": "[SEP]",
    "FacebookAI/xlm-roberta-base": "</s>",
}


@pytest.mark.slow
@pytest.mark.parametrize("name", HUB)
def test_tokenizers_of_the_hub_are_honoured_or_refused(name: str) -> None:
    huggingface_hub = pytest.importorskip("huggingface_hub")
    try:
        content = Path(huggingface_hub.hf_hub_download(name, "tokenizer.json")).read_bytes()
    except Exception as error:  # whatever the client of the day raises
        pytest.skip(f"needs the hub: {type(error).__name__}")
    if "xlm" in name:
        with pytest.raises(DataError, match=r"250002 entries .* but ids are stored as uint16"):
            Tokenizer(content, eos_token=HUB[name], name=name)
        return
    texts = [text(seed, words=200) for seed in range(50)]
    assert by_us(Tokenizer(content, eos_token=HUB[name], name=name), texts) == by_library(content, texts)
