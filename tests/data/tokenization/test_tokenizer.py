"""Tokenizer validation, training and document encoding."""

import itertools
import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import tokenizers

from llama_c4.config.errors import DataError
from llama_c4.data.tokenization.tokenizer import Tokenizer, compute_file_fingerprint, read_tokenizer, train_tokenizer
from tests.data.small_corpus import EOS, byte_level_json, sentencepiece_json, text, tokenizer


def with_settings(content: bytes, **settings: Any) -> bytes:
    """Replace top-level entries of a tokenizer.json."""
    return json.dumps({**json.loads(content), **settings}).encode()


def word_level(entries: int, *, first: str = "<the end>") -> bytes:
    """Build a word-level tokenizer in which `w7` has id 7. Its EOS contains a space, so no word can spell it."""
    vocabulary = {first: 0, **{f"w{index}": index for index in range(1, entries)}}
    library = tokenizers.Tokenizer(tokenizers.models.WordLevel(vocabulary, unk_token="w1"))
    library.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    return library.to_str().encode()


def encode(tokenizer: Tokenizer, *texts: str) -> list[int]:
    return tokenizer.encoder.encode([text.encode() for text in texts])[0].tolist()


FORMS = {"byte level": byte_level_json, "sentencepiece": sentencepiece_json}


@pytest.mark.parametrize("form", FORMS)
def test_documents_match_the_library_with_one_eos_each(form: str) -> None:
    content = FORMS[form]()
    texts = [text(1), "", text(2), "   ", "\n", text(3, words=400)]
    tokens, ends = Tokenizer(content, eos_token=EOS, name="t").encoder.encode([t.encode() for t in texts])
    library = tokenizers.Tokenizer.from_str(content.decode())
    eos = library.token_to_id(EOS)
    expected = [[*library.encode(t, add_special_tokens=False).ids, eos] for t in texts]
    assert tokens.dtype == np.uint16
    assert tokens.tolist() == list(itertools.chain.from_iterable(expected))
    assert ends.tolist() == np.cumsum([len(ids) for ids in expected]).tolist()


def test_an_empty_document_is_a_lone_eos() -> None:
    small = tokenizer()
    assert encode(small, "", "") == [small.eos_id, small.eos_id]
    assert small.encoder.encode([])[0].tolist() == []


@pytest.mark.parametrize("form", FORMS)
def test_text_that_spells_a_special_token_is_text(form: str) -> None:
    small = Tokenizer(FORMS[form](), eos_token=EOS, name="t")
    spelled = f"a{EOS}b {EOS} <s><unk>"
    tokens = encode(small, spelled)
    assert tokens.count(small.eos_id) == 1
    assert tokens[-1] == small.eos_id
    assert small.decode(tokens[:-1]) == spelled
    assert tokenizers.Tokenizer.from_str(small.data.decode()).encode(EOS).ids == [small.eos_id]  # the library's default


def test_non_special_added_tokens_are_matched_except_in_legacy_caches() -> None:
    added = [{"id": 320, "content": "the", "special": False, "normalized": False}]
    added[0].update(single_word=False, lstrip=False, rstrip=False)
    content = with_settings(byte_level_json(), added_tokens=[*json.loads(byte_level_json())["added_tokens"], *added])
    small = Tokenizer(content, eos_token=EOS, name="t")
    assert small.vocab_size == 321
    assert encode(small, "the other the").count(320) == 3
    assert small.is_whole
    legacy = Tokenizer(content, eos_token=EOS, name="t", whole=False)
    assert encode(legacy, "the other the") == encode(tokenizer(), "the other the")
    assert legacy.is_whole is False and tokenizer().is_whole is None


def test_template_truncation_and_padding_are_ignored() -> None:
    library = tokenizers.Tokenizer.from_str(byte_level_json().decode())
    library.post_processor = tokenizers.processors.TemplateProcessing(
        single=f"{EOS} $A {EOS}", special_tokens=[(EOS, 0)]
    )
    library.enable_truncation(3)
    library.enable_padding(length=50)
    content = library.to_str().encode()
    assert encode(Tokenizer(content, eos_token=EOS, name="t"), text(1)) == encode(tokenizer(), text(1))


def test_training_is_deterministic_and_gives_the_exact_vocab_size() -> None:
    texts = [text(seed) for seed in range(30)]
    one, two = (train_tokenizer(texts, vocab_size=300, eos_token="<end>") for _ in range(2))
    assert one.vocab_size == 300
    assert one.data == two.data
    assert one.fingerprint == two.fingerprint
    assert one.decode(encode(one, texts[0])) == texts[0]


def test_small_corpus_is_padded_with_unreachable_tokens() -> None:
    small = train_tokenizer(["hello world"], vocab_size=400, eos_token=EOS)
    assert small.vocab_size == 400 and 130 < small.num_unused < 143
    last = small.vocab_size - 1
    assert max(encode(small, f"hello <unused{last}> world")) < last + 1 - small.num_unused
    assert small.decode([*encode(small, "hello")[:-1], last]) == "hello"
    with pytest.raises(DataError, match="has 257"):
        train_tokenizer(["hello"], vocab_size=256, eos_token=EOS)


@pytest.mark.slow
def test_largest_uint16_id_works_and_a_larger_vocabulary_uses_uint32() -> None:
    largest = Tokenizer(word_level(65_536), eos_token="<the end>", name="t")
    assert encode(largest, "w65535 w65534") == [65_535, 65_534, 0]
    assert largest.dtype == np.uint16
    assert Tokenizer(word_level(65_537), eos_token="<the end>", name="t").encode("w65536") == [65_536]


def test_id_outside_the_vocabulary_is_rejected() -> None:
    content = json.loads(word_level(10))
    content["model"]["vocab"]["w9"] = 65_000
    with pytest.raises(DataError, match=r"ids .*65000.* 10 entries"):
        Tokenizer(json.dumps(content).encode(), eos_token="<the end>", name="t")


def test_tokenizer_that_encodes_text_as_eos_is_rejected() -> None:
    with pytest.raises(DataError, match=r"as EOS.*data\.eos_token"):
        Tokenizer(word_level(10, first=EOS), eos_token=EOS, name="t")


def test_unknown_eos_is_rejected() -> None:
    with pytest.raises(DataError, match=r"data.eos_token='<eot>': not .*vocabulary"):
        Tokenizer(byte_level_json(), eos_token="<eot>", name="t")


def test_bpe_dropout_is_rejected() -> None:
    model = {**json.loads(byte_level_json())["model"], "dropout": 0.1}
    with pytest.raises(DataError, match=r"model\.dropout"):
        Tokenizer(with_settings(byte_level_json(), model=model), eos_token=EOS, name="t")


def with_model_settings(**settings: Any) -> bytes:
    """Replace entries in the model of a tokenizer.json."""
    return with_settings(byte_level_json(), model={**json.loads(byte_level_json())["model"], **settings})


INVALID_TOKENIZERS = {
    "empty": (b"", "invalid JSON"),
    "cut": (byte_level_json()[:-40], "invalid JSON"),
    "no text": (b"\xff", "a binary file"),
    "nested without end": (b"[" * 100_000, "invalid JSON"),
    "a list": (b"[1]", "the JSON has no model.vocab"),
    "a word": (b"null", "the JSON has no model.vocab"),
    "other settings": (b'{"model_type": "llama"}', "the JSON has no model.vocab"),
    "a model that is a name": (b'{"model": "BPE"}', "the JSON has no model.vocab"),
    "a vocabulary that is a number": (b'{"model": {"vocab": 5}}', "the JSON has no model.vocab"),
    "ids that are words": (with_model_settings(vocab={EOS: "a"}), ""),
    "negative ids": (with_model_settings(vocab={EOS: -1}), ""),
    "a number that is none": (
        byte_level_json().replace(b'"</s>":0', b'"</s>":NaN'),
        "its vocabulary does not map tokens to ids",
    ),
    "pieces without scores": (with_model_settings(vocab=[5]), "its vocabulary does not map tokens to ids"),
    "added tokens without ids": (with_settings(byte_level_json(), added_tokens=[{"content": EOS}]), "its vocabulary"),
    "no merges": (b'{"model": {"type": "BPE", "vocab": {"</s>": 0}}}', "Missing vocab/merges"),
    "a normalizer that is a number": (with_settings(byte_level_json(), normalizer=5), "data did not match"),
    "a cutter that is a number": (with_settings(byte_level_json(), pre_tokenizer=5), "data did not match"),
}


@pytest.mark.parametrize("kind", INVALID_TOKENIZERS)
def test_invalid_file_is_rejected_with_the_reason(kind: str) -> None:
    content, reason = INVALID_TOKENIZERS[kind]
    with pytest.raises(DataError, match=rf"data\.tokenizer=t: not .*valid tokenizer\.json \({reason}.*other"):
        Tokenizer(content, eos_token=EOS, name="t")


@pytest.mark.parametrize("name", ["tokenizer.model", "vocab.json", "."])
def test_other_tokenizer_formats_get_the_way_to_convert_them(name: str, tmp_path: Path) -> None:
    (tmp_path / "tokenizer.model").write_bytes(b"\n\x0e\n\x05<unk>\x15\x00\x00\x80\xbf")  # protobuf
    (tmp_path / "vocab.json").write_text('{"a": 0, "b": 1, "ab": 2}')
    (tmp_path / "merges.txt").write_text("a b\n")
    with pytest.raises(DataError, match="save_pretrained") as caught:
        read_tokenizer(tmp_path / name, eos_token=EOS)
    assert "codec" not in str(caught.value) and "No such file" not in str(caught.value)


def test_tokenizer_that_cannot_encode_all_text_is_rejected() -> None:
    content = b'{"model": {"type": "Unigram", "vocab": [["</s>", 0.0], ["a", 0.0]]}}'
    with pytest.raises(DataError, match=r"data\.tokenizer=t: .*encode.*unk_id"):
        Tokenizer(content, eos_token=EOS, name="t")


def test_vocab_size_must_fit_the_model() -> None:
    tokenizer().check_vocabulary(320)
    tokenizer().check_vocabulary(384)
    with pytest.raises(DataError, match=r"320 entries, but model.vocab_size=319.*model.vocab_size=320"):
        tokenizer().check_vocabulary(319)


def test_a_path_may_be_the_file_or_its_folder(tmp_path: Path) -> None:
    (tmp_path / "tokenizer.json").write_bytes(byte_level_json())
    assert read_tokenizer(tmp_path, eos_token=EOS).fingerprint == tokenizer().fingerprint
    assert (
        compute_file_fingerprint(tmp_path)
        == compute_file_fingerprint(tmp_path / "tokenizer.json")
        == tokenizer().fingerprint
    )
    assert compute_file_fingerprint(tmp_path / "none") is None
    with pytest.raises(DataError, match=r"data.tokenizer=.*none: cannot .*read"):
        read_tokenizer(tmp_path / "none", eos_token=EOS)


@pytest.mark.slow
def test_real_tokenizer_gives_the_expected_ids(shared: Path) -> None:
    real = read_tokenizer(shared / "data" / "tokenizer" / "tokenizer.json", eos_token=EOS)
    assert (real.vocab_size, real.eos_id) == (32_000, 2)
    assert encode(real, "Hello, world!") == [22557, 28725, 1526, 28808, 2]
    assert encode(real, "Hello, world!") != [
        15043,
        29892,
        3186,
        29991,
        2,
    ]  # Llama 2: the same size, another vocabulary


@pytest.mark.slow
def test_loading_a_tokenizer_loads_no_heavy_library() -> None:
    code = "import sys, llama_c4.data.tokenization.tokenizer;"
    code += "print({'torch', 'transformers', 'huggingface_hub'} & set(sys.modules))"
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert result.stdout.strip() == "set()"
