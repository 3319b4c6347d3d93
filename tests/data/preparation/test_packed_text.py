"""Sequence packing of text corpora."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from llama_c4.config.errors import DataError
from llama_c4.config.schema import C4FilesConfig
from llama_c4.data.cache import TokenCache
from llama_c4.data.cache_match import check_cache
from llama_c4.data.preparation import sequence_packing
from llama_c4.data.preparation.prepare import prepare
from llama_c4.data.preparation.sequence_packing import pack
from llama_c4.data.sources import text as text_source
from llama_c4.data.token_files import write_token_file
from llama_c4.run.compose import compose_config, list_cache_overrides
from tests.data.small_corpus import VOCAB_SIZE, run, write_corpus
from tests.disk_faults import CrashModel

PACKED: dict[str, Any] = {"longest_document": 50}


@pytest.fixture
def data(tmp_path: Path) -> C4FilesConfig:
    return write_corpus(tmp_path, documents=200, words=10)


def read_tokens(cache: TokenCache, split: str = "train") -> np.ndarray:
    whole = getattr(cache, split)
    return whole.read(0, whole.num_tokens)


@pytest.mark.slow
def test_training_split_is_packed_and_validation_stays_a_stream(data: C4FilesConfig) -> None:
    packed, stream = run(data, **PACKED), run(data, cache_dir=f"{data.cache_dir}-stream")
    assert packed.eos_id is not None
    text = np.concatenate([[packed.eos_id], read_tokens(stream)]).astype(np.uint16)
    expected = pack(text, begin=packed.eos_id, longest=50, sequence_tokens=9)[0]
    assert read_tokens(packed).reshape(-1, 9).tolist() == expected.tolist()
    assert read_tokens(packed, "validation").tolist() == read_tokens(stream, "validation").tolist()
    assert packed.validation.text_bytes == stream.validation.text_bytes
    assert run(data, **PACKED).identity == packed.identity


@pytest.mark.slow
def test_target_counts_packed_tokens_and_extension_appends_rows(data: C4FilesConfig) -> None:
    short = run(data, **PACKED, train_tokens=500)
    prefix = read_tokens(short).tolist()
    assert len(prefix) >= 500 and not short.train.complete
    longer = run(data, **PACKED, train_tokens=900)
    assert longer.train.num_tokens >= 900 and read_tokens(longer)[: len(prefix)].tolist() == prefix
    assert longer.ancestors == {short.identity: len(prefix)}


@pytest.mark.slow
def test_packed_and_unpacked_caches_are_not_interchangeable(data: C4FilesConfig) -> None:
    packed, stream = run(data, **PACKED), run(data, cache_dir=f"{data.cache_dir}-stream")
    for cache, other, message in (
        (packed, data, "rows.longest_document: 50 in the cache, None requested"),
        (stream, replace(data, **PACKED), "rows.longest_document: None in the cache, 50 requested"),
    ):
        with pytest.raises(DataError, match=message):
            check_cache(cache, other, vocab_size=VOCAB_SIZE)
        with pytest.raises(DataError, match=message):
            run(replace(other, cache_dir=str(cache.path)))


@pytest.mark.slow
def test_text_as_token_files_gives_the_same_rows(data: C4FilesConfig, tmp_path: Path) -> None:
    packed, stream = run(data, **PACKED), run(data, cache_dir=f"{data.cache_dir}-stream")
    for split, name in (("train", "train_000001"), ("validation", "val_000000")):
        write_token_file(tmp_path / f"fineweb_{name}.bin", np.insert(read_tokens(stream, split)[:-1], 0, stream.eos_id))
    overrides = [f"data.files={tmp_path}", f"data.document_begin={stream.eos_id}", f"model.vocab_size={VOCAB_SIZE}"]
    overrides += ["data.longest_document=50", "data.train_tokens=1000000", f"data.cache_dir={tmp_path}/of-files"]
    config = compose_config(["model=tiny", "data=fineweb10b", *overrides])
    cache = prepare(config.data, vocab_size=VOCAB_SIZE, context_length=8, train_tokens_needed=None, progress=False)
    assert read_tokens(cache).tolist() == read_tokens(packed).tolist()


@pytest.mark.slow
def test_cache_dir_sets_the_row_length(data: C4FilesConfig) -> None:
    overrides = ["model=tiny", f"data.cache_dir={run(data, **PACKED).path}"]
    config = compose_config(overrides)
    assert (config.data.longest_document, config.model.context_length) == (50, 8)
    assert compose_config([*overrides, *list_cache_overrides(overrides)], follows_cache=False) == config
    overrides = ["model=tiny", f"data.cache_dir={run(data, cache_dir=f'{data.cache_dir}-stream').path}"]
    config = compose_config(overrides)
    assert (config.data.longest_document, config.model.context_length) == (None, 256)


def test_an_interrupted_packing_does_not_tokenize_again(data: C4FilesConfig, monkeypatch: pytest.MonkeyPatch) -> None:
    def stopped(*_: object, **__: object) -> None:
        raise KeyboardInterrupt

    with monkeypatch.context() as patched:
        patched.setattr(sequence_packing, "write_tokens", stopped)
        with pytest.raises(KeyboardInterrupt):
            run(data, **PACKED)
    monkeypatch.setattr(text_source, "build_encoder", stopped)
    cache = run(data, **PACKED)
    assert cache.train.num_tokens and not list(cache.path.parent.glob("*.partial"))
    with pytest.raises(KeyboardInterrupt):
        run(data, **PACKED, cache_dir=f"{data.cache_dir}-other")


@pytest.mark.slow
def test_finished_cache_survives_a_crash(data, tmp_path, monkeypatch):
    (tmp_path / "disk").mkdir()
    disk = CrashModel(tmp_path / "disk", monkeypatch)
    cache = run(data, cache_dir=str(disk.folder / "cache"), shard_tokens=2000, **PACKED)
    assert disk.take_image() == {str(file): file.read_bytes() for file in cache.path.iterdir()}
