"""Read or prepare the corpus in the folder `in` of the working directory, through each source that can mix it."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import datasets
import pytest

from llama_c4.data.cache import LATEST_LAYOUT, TokenCache
from llama_c4.data.preparation.partial_cache import WorkingFolder
from llama_c4.data.preparation.prepare import prepare
from llama_c4.data.sources.documents import ReadProgress
from llama_c4.data.sources.source import build_source
from llama_c4.run.compose import compose_config

SOURCES = {
    "files": ("data=files", "data.files=in"),
    "hub": ("data=hub", "data.dataset=./in"),
    "remote": ("data=hub", "data.dataset=owner/name"),  # needs `hub_server.connect`
}


def use_folder(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(folder)
    monkeypatch.setattr(datasets.config, "HF_DATASETS_CACHE", str(folder / "hf"))


def configure(source: str, *overrides: str) -> Any:
    """Configure a source whose shuffle buffer is too small to mix anything, as it is for a large corpus."""
    small = ["data.shard_tokens=8192", "data.shuffle_documents=4", "data.prepare_processes=1", "data.cache_dir=cache"]
    return compose_config([*SOURCES[source], *small, *overrides]).data


def prepare_cache(data: Any, layout: int = LATEST_LAYOUT, **changes: Any) -> TokenCache:
    data = replace(data, **changes)
    return prepare(data, vocab_size=257, context_length=16, train_tokens_needed=10**8, layout=layout, progress=False)


def interrupt(data: Any, layout: int = LATEST_LAYOUT, **changes: Any) -> None:
    """Stop a preparation after its second training shard."""
    save = WorkingFolder.save_full_shards

    def save_and_stop(folder: WorkingFolder, split: str, shards: Any) -> None:
        save(folder, split, shards)
        if split == "train" and len(shards.shards) == 2:
            raise KeyboardInterrupt

    with pytest.MonkeyPatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(WorkingFolder, "save_full_shards", save_and_stop)
        prepare_cache(data, layout, **changes)


def read_source(data: Any, split: str, layout: int = LATEST_LAYOUT) -> list[str]:
    documents = build_source(data, layout).documents(split, ReadProgress(data.max_skipped))
    return [document.text.decode() for document in documents]
