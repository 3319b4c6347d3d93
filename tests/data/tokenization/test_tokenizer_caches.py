"""The tokenizer stored in a cache: older caches stay valid, and lost text is reported."""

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
from llama_c4.data.preparation import cache_tokenizer, text_split
from llama_c4.data.preparation.prepare import prepare
from llama_c4.data.tokenization import tokenizer
from llama_c4.data.tokenization.tokenizer import load_cached_tokenizer, read_tokenizer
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


def prepare_without_added_tokens(data: C4FilesConfig, **changes: Any) -> TokenCache:
    """Prepare a cache as older versions did, ignoring added tokens."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(cache_tokenizer, "read_tokenizer", lambda *a, **k: read_tokenizer(*a, **k, whole=False))
        return run(data, **changes)


@pytest.mark.slow
def test_cache_uses_and_records_non_special_added_tokens(data: C4FilesConfig) -> None:
    cache = run(data)
    assert V - 1 in cache.train.read(0, cache.train.num_tokens)
    assert cache.manifest["tokenizer"]["whole"] is True
    assert load_cached_tokenizer(cache.path, cache.manifest["tokenizer"]).is_whole


@pytest.mark.slow
def test_cache_without_added_tokens_keeps_its_encoding(data: C4FilesConfig) -> None:
    whole = prepare_without_added_tokens(data, cache_dir=f"{data.cache_dir}-whole")
    old = prepare_without_added_tokens(data, train_tokens=1100)
    assert "whole" not in old.manifest["tokenizer"]
    check_cache(old, data, vocab_size=V)
    prepare(data, vocab_size=V, context_length=8, train_tokens_needed=None, progress=True)
    extended = TokenCache.open(data.cache_dir, verify=True)
    assert old.identity in extended.ancestors
    assert shard_bytes(extended) == shard_bytes(whole)


WITH_BOM = {
    "UTF-8 with a mark": codecs.BOM_UTF8 + gpt_neox(),
    "UTF-16": gpt_neox().decode().encode("utf-16"),
}


@pytest.mark.slow
@pytest.mark.parametrize("form", WITH_BOM)
def test_tokenizer_with_a_bom_is_stored_as_plain_utf8(data: C4FilesConfig, form: str) -> None:
    Path(data.tokenizer).write_bytes(WITH_BOM[form])
    cache = run(data)
    assert (cache.path / "tokenizer.json").read_bytes() == gpt_neox()
    check_cache(cache, data, vocab_size=V)
    Path(data.tokenizer).write_bytes(gpt_neox())
    check_cache(cache, data, vocab_size=V)


@pytest.mark.slow
def test_legacy_cache_with_a_bom_stays_valid(data: C4FilesConfig) -> None:
    Path(data.tokenizer).write_bytes(WITH_BOM["UTF-8 with a mark"])
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(tokenizer, "as_utf8", lambda content: content)
        old = run(data, train_tokens=1100)
    assert (old.path / "tokenizer.json").read_bytes() == WITH_BOM["UTF-8 with a mark"]
    check_cache(old, data, vocab_size=V)
    assert run(data).train.num_tokens > old.train.num_tokens


def cyrillic(folder: Path, *, documents: int) -> C4FilesConfig:
    """Write an English corpus with some Cyrillic documents, and an English tokenizer."""
    data = write_corpus(folder)
    write_rows(folder / "en" / "c4-train.00002-of-01024.json.gz", ["Съешь же ещё этих мягких булок"] * documents)
    (folder / "tokenizer.json").write_bytes(bert())
    return replace(data, shuffle_documents=0)


def size(content: bytes) -> int:
    return len(json.loads(content)["model"]["vocab"])


@pytest.mark.slow
def test_unknown_token_fraction_is_reported(tmp_path: Path) -> None:
    data = cyrillic(tmp_path, documents=20)
    cache = run(data, size(bert()))
    unknown = cache.manifest["splits"]["train"]["shards"]
    assert sum(shard.get("unknown", 0) for shard in unknown) >= 6 * 20
    assert re.search(r" validation tokens, \d(\.\d)?% .*unknown", describe_cache(cache))
    assert describe_cache(run(write_corpus(tmp_path / "other"), 320)).endswith(" validation tokens")


@pytest.mark.slow
def test_too_many_unknown_tokens_are_rejected_early(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    data = cyrillic(tmp_path, documents=3000)
    message = rf"{data.tokenizer}: \d\d% of the first ([\d,]+) tokens are unknown.* data.tokenizer=train"
    tokens_checked = []
    for tokens in (1_000_000, 5000):
        monkeypatch.setattr(text_split, "UNKNOWN_CHECK_TOKENS", tokens)
        with pytest.raises(DataError, match=message) as caught:
            run(data, size(bert()), cache_dir=f"{tmp_path}/{tokens}")
        tokens_checked.append(int(re.findall(message, str(caught.value))[0].replace(",", "")))
    assert 5000 <= tokens_checked[1] < tokens_checked[0]


@pytest.mark.slow
def test_lossy_tokenizer_warns(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    data = write_corpus(tmp_path)
    Path(data.tokenizer).write_bytes(byte_level_with_a_gap())
    prepare(data, vocab_size=320, context_length=8, train_tokens_needed=None, progress=True)
    assert re.search(r"warning: .*no token for the bytes 0xD0, so they are lost", capsys.readouterr().err)


def test_missing_control_bytes_are_named_without_a_warning(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    data = write_corpus(tmp_path)
    settings = json.loads(Path(data.tokenizer).read_bytes())
    for character in ("\u0104", "\u00f1"):  # GPT-2's characters for the bytes 0x04 and 0xF1
        settings["model"]["vocab"][f"unused{character}"] = settings["model"]["vocab"].pop(character)
    Path(data.tokenizer).write_text(json.dumps(settings))
    prepare(data, vocab_size=320, context_length=8, train_tokens_needed=None, progress=True)
    output = capsys.readouterr().err
    assert "drops the bytes 0x04, 0xF1," in output and "warning" not in output
