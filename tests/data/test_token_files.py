"""Token files in the published layout: their checks, their rows in a cache, and sets of rows that are trained on."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch

from llama_c4.api.preparation import run_preparation
from llama_c4.config.compose import compose_config
from llama_c4.config.errors import DataError
from llama_c4.config.schema import RunConfig
from llama_c4.data.cache import TokenCache
from llama_c4.data.cache_match import usable_blocks
from llama_c4.data.fixed_set_files import open_fixed_set
from llama_c4.data.loading.indexed_blocks import read_blocks
from llama_c4.data.loading.loader import build_stream
from llama_c4.data.preparation.sequence_packing import pack
from llama_c4.data.token_files import write_token_file

BEGIN, LENGTH = 9, 10
WORDS = [
    *("model=speedrun_tiny", "model.vocab_size=16", f"model.context_length={LENGTH}", f"model.document_begin={BEGIN}"),
    *("model.segment_cap=4", "training.batch_tokens=20", "training.micro_batch_size=1", "training.total_tokens=200"),
    *("data=fineweb10b", f"data.document_begin={BEGIN}", "data.longest_document=6", "data.validation_tokens=30"),
    *("data.shard_tokens=64", "data.shuffle_group_size=1", "logging.progress=off"),
]


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """Two training files and a validation file of random documents, the last of which runs on into the next file."""
    (tmp_path / "files").mkdir()
    for seed, name in enumerate(("train_000002", "train_000001", "val_000000")):
        tokens = np.random.default_rng(seed).integers(0, 10, size=1500)
        write_token_file(tmp_path / "files" / f"fineweb_{name}.bin", tokens)
    return tmp_path / "files"


def tokens_of(path: Path) -> np.ndarray:
    return np.frombuffer(path.read_bytes()[1024:], "<u2")


def config_of(folder: Path, *words: str) -> RunConfig:
    place = [f"data.files={folder}", f"data.cache_dir={folder.parent}/cache"]
    return compose_config([*WORDS, *place, *words])


def prepared(folder: Path, *words: str) -> TokenCache:
    config = config_of(folder, *words)
    run_preparation(config, verify=False)
    return TokenCache.open(config.data.cache_dir, verify=True)


def rows_of(cache: TokenCache) -> list[list[int]]:
    return cache.train.read(0, cache.train.num_tokens).reshape(-1, LENGTH + 1).tolist()


def test_files_are_packed_one_by_one_in_the_order_of_their_names(folder: Path) -> None:
    cache = prepared(folder, "data.train_tokens=100000")
    files = [tokens_of(folder / f"fineweb_train_00000{i}.bin") for i in (1, 2)]
    rows = [pack(tokens, begin=BEGIN, longest=6, row_tokens=LENGTH + 1)[0] for tokens in files]
    assert rows_of(cache) == np.concatenate(rows).tolist() and cache.train.complete
    some = read_blocks(cache.train, [3, 4, 5, 0, 9], context_length=LENGTH, device=torch.device("cpu"))
    assert torch.cat([some.tokens, some.targets[:, -1:]], dim=1).tolist() == [
        rows_of(cache)[i] for i in (3, 4, 5, 0, 9)
    ]
    validation = tokens_of(folder / "fineweb_val_000000.bin")
    assert cache.validation.read(0, 31).tolist() == validation[:31].tolist() and cache.validation.num_tokens == 31


def test_an_extended_cache_begins_with_the_rows_that_it_had_and_a_run_reads_each_of_them_once(folder: Path) -> None:
    short = prepared(folder)
    had = rows_of(short)
    cache = prepared(folder, "training.total_tokens=800")
    rows = rows_of(cache)
    assert 20 <= len(had) < len(rows) and rows[: len(had)] == had and short.identity in cache.ancestors
    data = config_of(folder).data
    count = usable_blocks(cache, data, LENGTH)
    stream = build_stream(data, cache, context_length=LENGTH, seed=1, total_blocks=count, device=torch.device("cpu"))
    batch = stream.batch(0, count)
    stream.close()
    found = torch.cat([batch.tokens, batch.targets[:, -1:]], dim=1).tolist()
    in_order = build_stream(
        replace(data, shuffle_blocks=False),
        cache,
        context_length=LENGTH,
        seed=1,
        total_blocks=count,
        device=torch.device("cpu"),
    )
    assert in_order.batch(7, 40).tokens.tolist() == [row[:-1] for row in rows[7:47]]
    in_order.close()
    assert count >= 80 and rows[:count] != found and sorted(rows[:count]) == sorted(found)


def test_a_stream_for_other_models_is_cut_anywhere(folder: Path) -> None:
    cache = prepared(folder, "data.longest_document=null", "data.train_tokens=2000")
    files = np.concatenate([tokens_of(folder / f"fineweb_train_00000{i}.bin") for i in (1, 2)])
    assert cache.train.read(0, 2000).tolist() == files[:2000].tolist()
    assert cache.train.num_blocks(7) == 1999 // 7


def test_rows_of_another_length_are_refused(folder: Path) -> None:
    cache = prepared(folder)
    with pytest.raises(DataError, match=r"holds rows of 10 targets; set model.context_length=10"):
        cache.train.num_blocks(5)
    with pytest.raises(DataError, match=r"rows.context_length: 10 in the cache, 20 asked for"):
        prepared(folder, "model.context_length=20")
    with pytest.raises(DataError, match=r"rows.longest_document: 6 in the cache, 7 asked for"):
        prepared(folder, "data.longest_document=7")
    (folder / "fineweb_train_000001.bin").rename(folder / "fineweb_train_000003.bin")
    with pytest.raises(DataError, match=r"train files: fineweb_train_000001.bin"):
        prepared(folder)


@pytest.mark.parametrize(
    ("place", "value", "message"),
    [
        (0, 1, "begins with 1; .*20240520.*data.raw_tokens=true"),
        (0, 20240801, "contains uint32"),
        (1, 2, "is of version 2, and version 1 alone"),
        (2, 1501, "has 4024 bytes, and its header says 4026; fetch it again"),
        (-1, 65535, "holds the token 65535, beyond model.vocab_size=16; set model.vocab_size"),
    ],
)
def test_a_faulty_file_is_refused_with_its_name_and_a_way_out(
    folder: Path, place: int, value: int, message: str
) -> None:
    file = folder / "fineweb_train_000001.bin"
    content = np.frombuffer(file.read_bytes(), "<i4").copy()
    content[place] = value
    file.write_bytes(content.tobytes())
    with pytest.raises(DataError, match=f"fineweb_train_000001.bin: {message}"):
        prepared(folder)


def test_missing_files_and_another_begin_are_told(folder: Path) -> None:
    with pytest.raises(DataError, match=r"data.document_begin=12; set the one"):
        prepared(folder, "data.document_begin=12", "model.document_begin=12")
    (folder / "fineweb_val_000000.bin").unlink()
    with pytest.raises(DataError, match=r"fineweb_val_\*.bin.*data.validation_files=FOLDER"):
        prepared(folder)
    with pytest.raises(DataError, match=r"nowhere: .*data.files=FOLDER"):
        prepared(folder / "nowhere")
    with pytest.raises(DataError, match=r"data.files=null: name the folder"):
        prepared(folder, "data.files=null")


def test_the_fixed_set_is_written_as_it_is_published_and_trained_on_again(folder: Path) -> None:
    fixed = folder.parent / "dataset"
    config = config_of(folder, "data.fixed_tokens=120")
    run_preparation(config, verify=False, fixed_set=fixed)
    rows = np.load(fixed / "train_tokens.npy")
    assert rows.tolist() == rows_of(TokenCache.open(config.data.cache_dir))[:12]
    ends = np.load(fixed / "attention_segment_ends.npy")
    assert ends.dtype == np.int32 and not ends[:, 0].any() and (ends[:, -1] == LENGTH).all()
    checksum = sum((k + 1) * sum(row[:-1]) for k, row in enumerate(rows.tolist()))
    assert json.loads((fixed / "dataset_info.json").read_text())["checksum"] == checksum
    assert open_fixed_set(fixed, verify=True).segment_ends.min() > 0

    words = [f"data.validation_files={folder}", f"data.cache_dir={folder.parent}/again"]
    assert rows_of(prepared(fixed, *words)) == rows.tolist()
    with pytest.raises(DataError, match=r"row 0 has other segments than model.name=speedrun with model.segment_cap=3"):
        prepared(fixed, *words, "model.segment_cap=3")
    with pytest.raises(DataError, match=r"has rows of 10 targets, not of model.context_length=20"):
        prepared(fixed, *words[:1], f"data.cache_dir={folder.parent}/other", "model.context_length=20")
