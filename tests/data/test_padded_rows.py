"""Caches with one padded document per row, and vocabularies below the tokenizer's."""

import json
from dataclasses import replace
from pathlib import Path

import pytest
import tokenizers
import torch

from llama_c4.config.errors import DataError
from llama_c4.data.cache_match import check_cache
from llama_c4.data.loading.indexed_sequences import read_sequences
from llama_c4.data.loading.loader import build_stream
from llama_c4.data.preparation.prepare import prepare
from tests.data.small_corpus import EOS, VOCAB_SIZE, byte_level_json, configuration, run, text, write_rows

CPU = torch.device("cpu")
TEXTS = ["a" + "~" * length for length in range(12)]  # one token per character: below, at and above T = 8


def write_texts(folder: Path, texts: list[str]):
    write_rows(folder / "en" / "c4-train.00000-of-01024.json.gz", texts)
    write_rows(folder / "en" / "c4-validation.00000-of-00008.json.gz", texts)
    return replace(configuration(folder), padded_rows=True, shuffle_documents=0, shard_tokens=25)


def test_both_splits_have_one_truncated_document_per_row(tmp_path: Path) -> None:
    data = write_texts(tmp_path, TEXTS)
    cache, library = run(data), tokenizers.Tokenizer.from_str(byte_level_json().decode())
    rows = [[*library.encode(document).ids[:8], library.token_to_id(EOS)] for document in TEXTS]
    assert {len(row) for row in rows} == set(range(2, 10))
    stream = build_stream(data, cache, context_length=8, seed=None, total_sequences=12, device=CPU)
    for batch in (stream.batch(0, 12), read_sequences(cache.validation, range(12), context_length=8, device=CPU)):
        assert batch.tokens.tolist() == [row[:-1] + [0] * (9 - len(row)) for row in rows]
        assert batch.targets.tolist() == [row[1:] + [-100] * (9 - len(row)) for row in rows]
        assert batch.num_targets == cache.train.num_targets == cache.validation.num_targets == 68


@pytest.mark.slow
def test_extension_from_the_middle_of_a_row_gives_the_same_shards(tmp_path: Path) -> None:
    data = write_texts(tmp_path, TEXTS)
    assert run(data, train_tokens=30).train.num_documents == 4
    assert run(data).manifest["splits"] == run(data, cache_dir=str(tmp_path / "whole")).manifest["splits"]


def test_cache_with_other_rows_is_rejected(tmp_path: Path) -> None:
    data = write_texts(tmp_path, TEXTS)
    cache = run(data)
    with pytest.raises(DataError, match="padded_rows: True in the cache, False requested"):
        check_cache(cache, replace(data, padded_rows=False), vocab_size=VOCAB_SIZE)
    with pytest.raises(DataError, match="context_length: 8 in the cache, 9 requested"):
        prepare(data, vocab_size=VOCAB_SIZE, context_length=9, train_tokens_needed=None, progress=False)


def test_model_may_omit_special_tokens_that_no_text_produces(tmp_path: Path) -> None:
    data, library = write_texts(tmp_path, TEXTS), tokenizers.Tokenizer.from_str(byte_level_json().decode())
    library.add_special_tokens(["<sentinel>"])
    library.save(data.tokenizer)
    assert run(data).vocab_size == VOCAB_SIZE == library.get_vocab_size() - 1


def test_id_beyond_the_model_vocabulary_is_an_error(tmp_path: Path) -> None:
    data, settings = write_texts(tmp_path, [text(0), "b"]), json.loads(byte_level_json())
    vocabulary = settings["model"]["vocab"]
    last = max(vocabulary, key=vocabulary.get)
    vocabulary[last], vocabulary["b"] = vocabulary["b"], vocabulary[last]
    settings["added_tokens"].append({**settings["added_tokens"][0], "id": VOCAB_SIZE - 1, "content": "b"})
    Path(data.tokenizer).write_text(json.dumps(settings))
    with pytest.raises(DataError, match=r"produced id 319, but model\.vocab_size=319"):
        prepare(data, vocab_size=VOCAB_SIZE - 1, context_length=8, train_tokens_needed=None, progress=False)
    assert not Path(data.cache_dir).exists()
