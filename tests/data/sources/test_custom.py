"""A custom corpus (`class_path`) is prepared like any other, and its class is not needed for training."""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from llama_c4.config.errors import ConfigError, DataError
from llama_c4.data.cache import TokenCache
from llama_c4.data.cache_match import check_cache
from llama_c4.data.preparation.prepare import prepare
from llama_c4.run.compose import compose_config

VOCABULARY = 270


class Numbers:
    """Yields texts of numbers. The fifth document cannot be encoded as UTF-8."""

    def __init__(self, documents: int) -> None:
        self._documents = documents

    def texts(self, split: str) -> Iterator[str]:
        for number in range(self._documents):
            text = " ".join(str(number * word * 7919 % 9973) for word in range(30))
            yield f"{split} {text}" if number != 4 else "\ud800"


def corpus(cache_dir: Path, **changes: Any) -> Any:
    overrides = [
        "data=custom",
        f"data.class_path={__name__}.Numbers",
        "data.shard_tokens=4096",
        "data.init_args.documents=90",
        "data.max_skipped=0.02",
    ]
    return replace(compose_config([*overrides, f"data.cache_dir={cache_dir}"]).data, **changes)


def prepare_cache(data: Any) -> TokenCache:
    return prepare(data, vocab_size=VOCABULARY, context_length=16, train_tokens_needed=None, progress=False)


@pytest.mark.slow
def test_one_and_two_processes_give_identical_caches(tmp_path: Path) -> None:
    caches = [prepare_cache(corpus(tmp_path / str(n), prepare_processes=n)) for n in (1, 2)]
    assert caches[0].identity == caches[1].identity
    record = caches[0].manifest["splits"]["train"]
    assert record["documents"] == 89 and record["skipped"] == {"train": {"lone_surrogate": 1}}


@pytest.mark.slow
def test_cache_check_compares_settings_without_importing_the_class(tmp_path: Path) -> None:
    data = corpus(tmp_path / "cache")
    cache = prepare_cache(data)
    check_cache(cache, data, vocab_size=VOCABULARY)
    with pytest.raises(DataError, match=r'init_args: \{"documents": 90\} .*cache.* \{\}'):
        check_cache(cache, replace(data, init_args={}), vocab_size=VOCABULARY)
    with pytest.raises(DataError, match=r"class_path: .*cache.* gone.Numbers requested"):
        check_cache(cache, replace(data, class_path="gone.Numbers"), vocab_size=VOCABULARY)


def test_invalid_class_leaves_no_files(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"TokenCache.*Corpus.*Numbers"):
        prepare_cache(corpus(tmp_path / "cache", class_path=f"{__name__}.TokenCache"))
    with pytest.raises(ConfigError, match=r"data\.documents=many.*int"):
        prepare_cache(corpus(tmp_path / "cache", init_args={"documents": "many"}))
    assert not list(tmp_path.iterdir())


def test_a_constructor_may_name_a_type_that_is_not_imported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "deferred_annotations.py").write_text(
        f"from {__name__} import Numbers\n"
        "class Corpus(Numbers):\n"
        "    def __init__(self, documents: OnlyForTypeCheckers):\n"
        "        super().__init__(documents)\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    assert prepare_cache(corpus(tmp_path / "cache", class_path="deferred_annotations.Corpus")).identity
