"""Tokenizers are compared by their ids, not by their files."""

import json
from typing import Any

import pytest

from llama_c4.data.tokenization.tokenizer import Tokenizer, find_id_difference
from tests.data.small_corpus import EOS, byte_level_json, tokenizer


def compare(settings: dict[str, Any]) -> str | None:
    return find_id_difference(tokenizer(), Tokenizer(json.dumps(settings).encode(), eos_token=EOS, name="other"))


@pytest.fixture
def settings() -> dict[str, Any]:
    return json.loads(byte_level_json())


def test_another_spelling_and_an_added_pad_token_give_the_same_ids(settings: dict[str, Any]) -> None:
    settings["model"]["merges"] = [" ".join(pair) for pair in settings["model"]["merges"]]
    settings["added_tokens"].append(settings["added_tokens"][0] | {"id": 320, "content": "<pad>"})
    assert compare(settings) is None


def test_swapped_ids_are_named(settings: dict[str, Any]) -> None:
    vocab = settings["model"]["vocab"]
    vocab["a"], vocab["b"] = vocab["b"], vocab["a"]
    assert compare(settings) == f"the token 'a' has the ids {vocab['b']} and {vocab['a']}"


@pytest.mark.parametrize("normalizer", ["Lowercase", "NFC", "NFKC"])
def test_another_normalizer_is_detected(normalizer: str, settings: dict[str, Any]) -> None:
    assert "differently" in str(compare(settings | {"normalizer": {"type": normalizer}}))


def test_a_missing_merge_is_detected(settings: dict[str, Any]) -> None:
    settings["model"]["merges"].pop()
    assert "differently" in str(compare(settings))
