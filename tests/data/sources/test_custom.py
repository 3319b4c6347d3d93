"""A corpus by `class_path`: prepared as every other one, and not needed again for training."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from llama_c4.config.compose import compose_config
from llama_c4.config.errors import ConfigError, DataError
from llama_c4.data.cache import TokenCache
from llama_c4.data.cache_match import check_cache
from llama_c4.data.preparation.prepare import prepare

VOCABULARY = 270


class Numbers:
    """Counts, in words of digits; the fifth document has no UTF-8."""

    def __init__(self, documents: int) -> None:
        self._documents = documents

    def texts(self, split: str) -> Iterator[str]:
        for number in range(self._documents):
            text = " ".join(str(number * word * 7919 % 9973) for word in range(30))
            yield f"{split} {text}" if number != 4 else "\ud800"


def corpus(place: Path, **changes: Any) -> Any:
    words = [
        "data=custom",
        f"data.class_path={__name__}.Numbers",
        "data.shard_tokens=4096",
        "data.init_args.documents=90",
        "data.max_skipped=0.02",
    ]
    return replace(compose_config([*words, f"data.cache_dir={place}"]).data, **changes)


def prepared(data: Any) -> TokenCache:
    return prepare(data, vocab_size=VOCABULARY, context_length=16, train_tokens_needed=None, progress=False)


def test_one_process_gives_the_bytes_of_two(tmp_path: Path) -> None:
    caches = [prepared(corpus(tmp_path / str(n), prepare_processes=n)) for n in (1, 2)]
    assert caches[0].identity == caches[1].identity
    record = caches[0].manifest["splits"]["train"]
    assert record["documents"] == 89 and record["skipped"] == {"train": {"lone_surrogate": 1}}


def test_training_needs_the_settings_of_a_corpus_and_not_its_class(tmp_path: Path) -> None:
    data = corpus(tmp_path / "cache")
    cache = prepared(data)
    check_cache(cache, data, vocab_size=VOCABULARY)
    with pytest.raises(DataError, match=r'init_args: \{"documents": 90\} in the cache, \{\} asked for'):
        check_cache(cache, replace(data, init_args={}), vocab_size=VOCABULARY)
    with pytest.raises(DataError, match=r"class_path: .* in the cache, gone.Numbers asked for"):
        check_cache(cache, replace(data, class_path="gone.Numbers"), vocab_size=VOCABULARY)


def test_a_class_that_cannot_be_used_leaves_nothing_behind(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"has no class with a method `texts` of that name; it has Numbers"):
        prepared(corpus(tmp_path / "cache", class_path=f"{__name__}.TokenCache"))
    with pytest.raises(ConfigError, match=r"data\.init_args\.documents=many is not int"):
        prepared(corpus(tmp_path / "cache", init_args={"documents": "many"}))
    assert not list(tmp_path.iterdir())


@pytest.mark.skipif(sys.version_info < (3, 14), reason="needs deferred annotations")
def test_a_constructor_may_name_a_type_that_is_not_imported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "deferred_annotations.py").write_text(
        f"from {__name__} import Numbers\n"
        "class Corpus(Numbers):\n"
        "    def __init__(self, documents: OnlyForTypeCheckers):\n"
        "        super().__init__(documents)\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    assert prepared(corpus(tmp_path / "cache", class_path="deferred_annotations.Corpus")).identity
