"""Small tokenizers with the structure of well-known tokenizers, built on demand."""

import json
from functools import cache
from typing import Any

import tokenizers
from tokenizers import AddedToken, models, normalizers, pre_tokenizers, trainers

from tests.data.small_corpus import byte_level_json, sentencepiece_json, text

TEXTS = [text(seed) for seed in range(50)]


def _with(content: bytes, *ordinary: str | AddedToken, **changes: Any) -> bytes:
    """Add non-special tokens to a tokenizer.json and replace top-level entries."""
    library = tokenizers.Tokenizer.from_str(json.dumps({**json.loads(content), **changes}))
    library.add_tokens(list(ordinary))
    return library.to_str().encode()


def _unigram(special: list[str], normalizer: Any, pre_tokenizer: Any) -> tokenizers.Tokenizer:
    library = tokenizers.Tokenizer(models.Unigram())
    library.normalizer, library.pre_tokenizer = normalizer, pre_tokenizer
    trainer = trainers.UnigramTrainer(vocab_size=150, special_tokens=special, unk_token="<unk>", show_progress=False)
    library.train_from_iterator(TEXTS, trainer)
    return library


@cache
def gpt_neox() -> bytes:
    """Byte-level BPE with NFC normalization and added tokens for runs of spaces."""
    return _with(byte_level_json(), *(" " * length for length in (4, 3, 2)), normalizer={"type": "NFC"})


@cache
def gpt2() -> bytes:
    """Byte-level BPE as old versions of the library wrote it."""
    settings = json.loads(byte_level_json())
    del settings["model"]["type"], settings["pre_tokenizer"]["use_regex"]
    return json.dumps(settings).encode()


@cache
def albert() -> bytes:
    """Unigram with pieces that are ordinary added tokens, and a truncation."""
    clean = [normalizers.Replace("``", '"'), normalizers.NFKD(), normalizers.StripAccents(), normalizers.Lowercase()]
    spaces = normalizers.Replace(tokenizers.Regex(" {2,}"), " ")
    library = _unigram(["<pad>", "<unk>", "</s>"], normalizers.Sequence([*clean, spaces]), pre_tokenizers.Metaspace())
    library.add_tokens([AddedToken(token, normalized=False) for token in ("e", ".", "(")])
    library.enable_truncation(9)
    return library.to_str().encode()


@cache
def t5() -> bytes:
    """Unigram with two pre-tokenizers, special tokens outside the model, and non-special tokens after them."""
    splitters = pre_tokenizers.Sequence([pre_tokenizers.WhitespaceSplit(), pre_tokenizers.Metaspace()])
    library = _unigram(["<pad>", "</s>", "<unk>"], normalizers.NFKC(), splitters)
    library.add_special_tokens(["<extra_id_1>", "<extra_id_0>"])
    return _with(library.to_str().encode(), "{", AddedToken("the", single_word=True), AddedToken("&", lstrip=True))


@cache
def bert() -> bytes:
    """WordPiece."""
    library = tokenizers.Tokenizer(models.WordPiece(unk_token="[UNK]"))
    library.normalizer, library.pre_tokenizer = normalizers.BertNormalizer(), pre_tokenizers.BertPreTokenizer()
    special = ["[UNK]", "</s>", "[CLS]"]
    library.train_from_iterator(
        TEXTS, trainers.WordPieceTrainer(vocab_size=150, special_tokens=special, show_progress=False)
    )
    return library.to_str().encode()


@cache
def llama_with_added() -> bytes:
    """Llama 2's layout, with a <s> template and non-special added tokens, one of which strips whitespace."""
    begin = {"SpecialToken": {"id": "<s>", "type_id": 0}}
    first, second = ({"Sequence": {"id": name, "type_id": 0}} for name in "AB")
    template = {
        "type": "TemplateProcessing",
        "single": [begin, first],
        "pair": [begin, first, begin, second],
        "special_tokens": {"<s>": {"id": "<s>", "ids": [1], "tokens": ["<s>"]}},
    }
    added = ("\n\n", "<tool>", AddedToken("<end>", rstrip=True, normalized=False))
    return _with(sentencepiece_json(), *added, post_processor=template)


@cache
def llama_of_transformers_5() -> bytes:
    """Llama's layout as transformers 5 writes it: a text that starts with a space gets no extra space."""
    return _with(sentencepiece_json(), normalizer=None, pre_tokenizer=METASPACE)


@cache
def byte_level_with_a_gap() -> bytes:
    """Byte-level BPE that was trained without the first byte of most Cyrillic letters."""
    model = json.loads(byte_level_json())["model"]
    vocabulary = {"(gone)" if piece == "Ð" else piece: index for piece, index in model["vocab"].items()}
    return _with(byte_level_json(), model={**model, "vocab": vocabulary, "merges": []})


METASPACE = {"type": "Metaspace", "replacement": "▁", "prepend_scheme": "first", "split": False}

FORMS = {
    "GPT-NeoX": gpt_neox,
    "GPT-2": gpt2,
    "ALBERT": albert,
    "T5": t5,
    "BERT": bert,
    "Llama": sentencepiece_json,
    "Llama with added tokens": llama_with_added,
    "Llama of transformers 5": llama_of_transformers_5,
}
