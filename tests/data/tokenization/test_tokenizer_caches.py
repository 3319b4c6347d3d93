"""What a cache keeps of its tokenizer: old ones stay valid, and text that is lost is told."""

from __future__ import annotations

import codecs
import json
import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from llama_c4.config.errors import DataError
from llama_c4.config.schema import C4FilesConfig
from llama_c4.data.cache import TokenCache, describe_cache
from llama_c4.data.cache_match import check_cache
from llama_c4.data.preparation import text
from llama_c4.data.preparation.prepare import prepare
from llama_c4.data.sources import build
from llama_c4.data.tokenization import tokenizer
from llama_c4.data.tokenization.tokenizer import kept_tokenizer, read_tokenizer
from tests.data.small_corpus import shard_bytes, write_corpus, write_rows
from tests.data.tokenization.tokenizer_forms import bert, byte_level_with_a_gap, gpt_neox

V = 323


def run(data: C4FilesConfig, vocab_size: int = V, **changes: Any) -> TokenCache:
    return prepare(
        replace(data, **changes), vocab_size=vocab_size, context_length=8, train_tokens_needed=None, progress=False
    )


@pytest.fixture
def data(tmp_path: Path) -> C4FilesConfig:
    """A corpus with runs of spaces, and a tokenizer that has tokens for them."""
    data = write_corpus(tmp_path)
    (tmp_path / "tokenizer.json").write_bytes(gpt_neox())
    return data


def made_without_added_tokens(data: C4FilesConfig, **changes: Any) -> TokenCache:
    """A cache as it was made before they counted."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(build, "read_tokenizer", lambda *a, **k: read_tokenizer(*a, **k, whole=False))
        return run(data, **changes)


def test_a_cache_has_the_ordinary_added_tokens_and_says_so(data: C4FilesConfig) -> None:
    cache = run(data)
    assert V - 1 in cache.train.read(0, cache.train.num_tokens)
    assert cache.manifest["tokenizer"]["whole"] is True
    assert kept_tokenizer(cache.path, cache.manifest["tokenizer"]).is_whole


def test_a_cache_that_was_made_without_added_tokens_can_be_trained_on_and_goes_on_without_them(
    data: C4FilesConfig, capsys: pytest.CaptureFixture[str]
) -> None:
    whole = made_without_added_tokens(data, cache_dir=f"{data.cache_dir}-whole")
    old = made_without_added_tokens(data, train_tokens=1100)
    assert "whole" not in old.manifest["tokenizer"]
    check_cache(old, data, vocab_size=V)
    prepare(data, vocab_size=V, context_length=8, train_tokens_needed=None, progress=True)
    extended = TokenCache.open(data.cache_dir, verify=True)
    assert old.identity in extended.ancestors
    assert shard_bytes(extended) == shard_bytes(whole)
    assert "without the added tokens of its tokenizer and goes on without them" in capsys.readouterr().err


MARKED = {
    "UTF-8 with a mark": codecs.BOM_UTF8 + gpt_neox(),
    "UTF-16": gpt_neox().decode().encode("utf-16"),
}


@pytest.mark.parametrize("form", MARKED)
def test_a_marked_tokenizer_is_kept_as_other_programs_read_it(data: C4FilesConfig, form: str) -> None:
    Path(data.tokenizer).write_bytes(MARKED[form])
    cache = run(data)
    assert (cache.path / "tokenizer.json").read_bytes() == gpt_neox()
    check_cache(cache, data, vocab_size=V)
    Path(data.tokenizer).write_bytes(gpt_neox())
    check_cache(cache, data, vocab_size=V)


def test_a_cache_that_kept_the_mark_stays_valid(data: C4FilesConfig) -> None:
    Path(data.tokenizer).write_bytes(MARKED["UTF-8 with a mark"])
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(tokenizer, "as_utf8", lambda content: content)
        old = run(data, train_tokens=1100)
    assert (old.path / "tokenizer.json").read_bytes() == MARKED["UTF-8 with a mark"]
    check_cache(old, data, vocab_size=V)
    assert run(data).train.num_tokens > old.train.num_tokens


def cyrillic(folder: Path, *, documents: int) -> C4FilesConfig:
    """English, some documents in another script, and a tokenizer for English."""
    data = write_corpus(folder)
    write_rows(folder / "en" / "c4-train.00002-of-01024.json.gz", ["Съешь же ещё этих мягких булок"] * documents)
    (folder / "tokenizer.json").write_bytes(bert())
    return replace(data, shuffle_documents=0)


def size(content: bytes) -> int:
    return len(json.loads(content)["model"]["vocab"])


def test_the_share_of_unknown_tokens_is_told(tmp_path: Path) -> None:
    data = cyrillic(tmp_path, documents=20)
    cache = run(data, size(bert()))
    unknown = cache.manifest["splits"]["train"]["shards"]
    assert sum(shard.get("unknown", 0) for shard in unknown) >= 6 * 20
    assert re.search(r" validation tokens, \d(\.\d)?% of them unknown to the tokenizer$", describe_cache(cache))
    assert describe_cache(run(write_corpus(tmp_path / "other"), 320)).endswith(" validation tokens")


def test_a_corpus_that_the_tokenizer_does_not_know_is_refused_as_soon_as_that_is_clear(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    data = cyrillic(tmp_path, documents=3000)
    message = rf"{data.tokenizer}: \d\d% of the first ([\d,]+) tokens are unknown to it, .* data.tokenizer=train"
    judged = []
    for tokens in (1_000_000, 5000):
        monkeypatch.setattr(text, "TOKENS_TO_JUDGE", tokens)
        with pytest.raises(DataError, match=message) as refused:
            run(data, size(bert()), cache_dir=f"{tmp_path}/{tokens}")
        judged.append(int(re.findall(message, str(refused.value))[0].replace(",", "")))
    assert 5000 <= judged[1] < judged[0]


def test_a_tokenizer_that_may_lose_characters_is_told(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    data = write_corpus(tmp_path)
    Path(data.tokenizer).write_bytes(byte_level_with_a_gap())
    prepare(data, vocab_size=320, context_length=8, train_tokens_needed=None, progress=True)
    assert "so some text may be lost" in capsys.readouterr().err
