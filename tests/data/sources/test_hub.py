"""Hub corpora, tested on small copies of their repositories with the same folders, files, fields and types."""

import bz2
import gzip
import json
import lzma
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from llama_c4.config.errors import DataError
from llama_c4.data.cache import TokenCache
from llama_c4.data.cache_match import check_cache
from llama_c4.data.preparation.prepare import prepare
from llama_c4.data.sources import hub
from llama_c4.run.compose import compose_config
from tests.data.sources.hub_layouts import LAYOUTS, VALIDATION_DOCUMENTS, story, tinystories, write

VOCABULARY = 270
COMMITS = ["1" * 40, "2" * 40]


@pytest.fixture(autouse=True)
def _own_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    import datasets

    monkeypatch.setattr(datasets.config, "HF_DATASETS_CACHE", str(tmp_path / "hf"))


def corpus(root: Path, *overrides: str) -> Any:
    defaults = ["data.shard_tokens=4096", "data.shuffle_documents=0", "data.prepare_processes=1"]
    return compose_config([*overrides, f"data.dataset={root}", f"data.cache_dir={root}-cache", *defaults]).data


def prepare_cache(data: Any, needed: int | None = 10**6) -> TokenCache:
    return prepare(data, vocab_size=VOCABULARY, context_length=16, train_tokens_needed=needed, progress=False)


def sizes(cache: TokenCache) -> dict[str, tuple[int, int | None]]:
    return {split.name: (split.num_documents, split.text_bytes) for split in (cache.train, cache.validation)}


@pytest.mark.slow
@pytest.mark.parametrize("name", LAYOUTS)
def test_preset_corpus_gets_a_held_out_split(tmp_path: Path, name: str) -> None:
    LAYOUTS[name](tmp_path / "copy")
    data = corpus(tmp_path / "copy", f"data={name}")
    cache = prepare_cache(data)
    assert cache.validation.num_documents == VALIDATION_DOCUMENTS[name]
    documents, text_bytes = map(sum, zip(*sizes(cache).values(), strict=True))
    assert (documents, text_bytes) == (150, sum(len(story(number).encode()) for number in range(150)))
    check_cache(cache, data, vocab_size=VOCABULARY)


@pytest.mark.slow
def test_any_dataset_is_prepared_given_its_text_field(tmp_path: Path) -> None:
    write(tmp_path / "copy" / "train.parquet", range(100), {"title": "x"}, text_field="body")
    with pytest.raises(DataError, match=r"body, title.*data.text_field"):
        prepare_cache(corpus(tmp_path / "copy", "data=hub", "data.holdout_every=10"))
    cache = prepare_cache(corpus(tmp_path / "copy", "data=hub", "data.text_field=body", "data.holdout_every=10"))
    assert (cache.train.num_documents, cache.validation.num_documents) == (90, 10)


@pytest.mark.slow
def test_latest_commit_is_recorded_and_pinned(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The dataset name is not a folder, so it is looked up on the Hub, which is replaced by a local copy."""
    import datasets

    tinystories(tmp_path / "copy")
    opened, build = list[str](), datasets.load_dataset_builder

    def from_copy(dataset: str, *args: Any, revision: str, **options: Any) -> Any:
        opened.append(revision)
        return build(str(tmp_path / "copy"), *args, **options)

    commits = iter(COMMITS)
    monkeypatch.setattr(hub, "fetch_latest_commit", lambda dataset: next(commits))
    monkeypatch.setattr(datasets, "load_dataset_builder", from_copy)
    data = replace(corpus(tmp_path / "x", "data=tinystories"), dataset="roneneldan/TinyStories", train_tokens=2000)
    with pytest.MonkeyPatch.context() as patch, pytest.raises(ZeroDivisionError):
        patch.setattr("llama_c4.data.sources.text.build_encoder", lambda *_, **__: 1 / 0)
        prepare_cache(data)
    assert prepare_cache(data).manifest["source"]["revision"] == COMMITS[0]
    longer = prepare_cache(replace(data, train_tokens=5000))
    assert longer.manifest["source"]["revision"] == COMMITS[0] and set(opened) == {COMMITS[0]}
    check_cache(longer, data, vocab_size=VOCABULARY)
    with pytest.raises(DataError, match=f"source.revision: {COMMITS[0]} in the cache, {COMMITS[1]} requested"):
        check_cache(longer, replace(data, revision=COMMITS[1]), vocab_size=VOCABULARY)


def test_missing_folder_is_not_looked_up_on_the_hub(tmp_path: Path) -> None:
    with pytest.raises(DataError, match=r"none: no such folder$"):
        prepare_cache(corpus(tmp_path / "none", "data=hub"))


@pytest.mark.slow
@pytest.mark.parametrize(("suffix", "library"), [("xz", lzma), ("bz2", bz2), ("gz", gzip)])
def test_formats_that_datasets_may_truncate_are_refused(tmp_path, suffix, library):
    rows = "".join(json.dumps({"text": story(number)}) + "\n" for number in range(20))
    (tmp_path / "copy").mkdir()
    (tmp_path / f"copy/train.jsonl.{suffix}").write_bytes(library.compress(rows.encode()))
    data = corpus(tmp_path / "copy", "data=hub", "data.holdout_every=10")
    if suffix == "gz":
        assert prepare_cache(data).train.num_documents == 18
        return
    with pytest.raises(DataError, match=rf"train.jsonl.{suffix}.* data=files"):
        prepare_cache(data)
