"""Token files in the published format: validation, packing into a cache, and fixed sets."""

import json
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch

from llama_c4.config.errors import DataError
from llama_c4.config.schema import RunConfig
from llama_c4.data.cache import TokenCache
from llama_c4.data.cache_match import count_usable_sequences
from llama_c4.data.fixed_set_files import open_fixed_set
from llama_c4.data.loading.indexed_sequences import read_sequences
from llama_c4.data.loading.loader import build_stream
from llama_c4.data.preparation.sequence_packing import pack
from llama_c4.data.token_files import read_token_file, write_token_file
from llama_c4.run.compose import compose_config
from llama_c4.run.preparation import run_preparation

BEGIN, LENGTH = 9, 10
OVERRIDES = [
    *("model=speedrun_tiny", "model.vocab_size=16", f"model.context_length={LENGTH}", f"model.document_begin={BEGIN}"),
    *("model.segment_cap=4", "training.batch_tokens=20", "training.micro_batch_size=1", "training.total_tokens=200"),
    *("data=fineweb10b", f"data.document_begin={BEGIN}", "data.longest_document=6", "data.validation_tokens=30"),
    *("data.shard_tokens=64", "data.shuffle_group_size=1", "logging.progress=off"),
]


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """Two training files and a validation file of random documents, the last of which continues in the next file."""
    (tmp_path / "files").mkdir()
    for seed, name in enumerate(("train_000002", "train_000001", "val_000000")):
        tokens = np.random.default_rng(seed).integers(0, 10, size=1500)
        write_token_file(tmp_path / "files" / f"fineweb_{name}.bin", tokens)
    return tmp_path / "files"


def read_tokens(path: Path) -> np.ndarray:
    return np.frombuffer(path.read_bytes()[1024:], "<u2")


def build_config(folder: Path, *overrides: str) -> RunConfig:
    locations = [f"data.files={folder}", f"data.cache_dir={folder.parent}/cache"]
    return compose_config([*OVERRIDES, *locations, *overrides])


def prepare_cache(folder: Path, *overrides: str) -> TokenCache:
    config = build_config(folder, *overrides)
    run_preparation(config, verify=False)
    return TokenCache.open(config.data.cache_dir, verify=True)


def read_rows(cache: TokenCache) -> list[list[int]]:
    return cache.train.read(0, cache.train.num_tokens).reshape(-1, LENGTH + 1).tolist()


@pytest.mark.slow
def test_files_are_packed_one_by_one_in_the_order_of_their_names(folder: Path) -> None:
    cache = prepare_cache(folder, "data.train_tokens=100000")
    files = [read_tokens(folder / f"fineweb_train_00000{i}.bin") for i in (1, 2)]
    rows = [pack(tokens, begin=BEGIN, longest=6, sequence_tokens=LENGTH + 1)[0] for tokens in files]
    assert read_rows(cache) == np.concatenate(rows).tolist() and cache.train.complete
    batch = read_sequences(cache.train, [3, 4, 5, 0, 9], context_length=LENGTH, device=torch.device("cpu"))
    assert torch.cat([batch.tokens, batch.targets[:, -1:]], dim=1).tolist() == [
        read_rows(cache)[i] for i in (3, 4, 5, 0, 9)
    ]
    validation = read_tokens(folder / "fineweb_val_000000.bin")
    assert cache.validation.read(0, 31).tolist() == validation[:31].tolist() and cache.validation.num_tokens == 31


@pytest.mark.slow
def test_extended_cache_keeps_its_rows_and_each_is_read_once(folder: Path) -> None:
    short = prepare_cache(folder)
    prefix = read_rows(short)
    cache = prepare_cache(folder, "training.total_tokens=800")
    rows = read_rows(cache)
    assert 20 <= len(prefix) < len(rows) and rows[: len(prefix)] == prefix and short.identity in cache.ancestors
    data = build_config(folder).data
    count = count_usable_sequences(cache, data, LENGTH)
    stream = build_stream(data, cache, context_length=LENGTH, seed=1, total_sequences=count, device=torch.device("cpu"))
    batch = stream.batch(0, count)
    stream.close()
    shuffled = torch.cat([batch.tokens, batch.targets[:, -1:]], dim=1).tolist()
    in_order = build_stream(
        replace(data, shuffle_blocks=False),
        cache,
        context_length=LENGTH,
        seed=1,
        total_sequences=count,
        device=torch.device("cpu"),
    )
    assert in_order.batch(7, 40).tokens.tolist() == [row[:-1] for row in rows[7:47]]
    in_order.close()
    assert count >= 80 and rows[:count] != shuffled and sorted(rows[:count]) == sorted(shuffled)


@pytest.mark.slow
def test_unpacked_stream_supports_any_context_length(folder: Path) -> None:
    cache = prepare_cache(folder, "data.longest_document=null", "data.train_tokens=2000")
    files = np.concatenate([read_tokens(folder / f"fineweb_train_00000{i}.bin") for i in (1, 2)])
    assert cache.train.read(0, 2000).tolist() == files[:2000].tolist()
    assert cache.train.num_sequences(7) == 1999 // 7


@pytest.mark.slow
def test_changed_row_settings_or_files_are_rejected(folder: Path) -> None:
    cache = prepare_cache(folder)
    with pytest.raises(DataError, match=r"10 tokens.*model.context_length=10"):
        cache.train.num_sequences(5)
    with pytest.raises(DataError, match=r"rows.context_length: 10 .*cache.* 20 "):
        prepare_cache(folder, "model.context_length=20")
    with pytest.raises(DataError, match=r"rows.longest_document: 6 .*cache.* 7 "):
        prepare_cache(folder, "data.longest_document=7")
    (folder / "fineweb_train_000001.bin").rename(folder / "fineweb_train_000003.bin")
    with pytest.raises(DataError, match=r"train files: fineweb_train_000001.bin"):
        prepare_cache(folder)


@pytest.mark.parametrize(
    ("index", "value", "message"),
    [
        (0, 1, "begins with 1; .*20240520.*data.raw_tokens=true"),
        (0, 20240801, "version 1.*version 7"),
        (1, 2, ".*version 2.*version 1"),
        (2, 1501, "has 4024 bytes.* 4026"),
        (-1, 65535, ".*65535.*model.vocab_size=16.*model.vocab_size"),
    ],
)
def test_invalid_file_error_has_its_name_and_a_hint(folder: Path, index: int, value: int, message: str) -> None:
    file = folder / "fineweb_train_000001.bin"
    content = np.frombuffer(file.read_bytes(), "<i4").copy()
    content[index] = value
    file.write_bytes(content.tobytes())
    with pytest.raises(DataError, match=f"fineweb_train_000001.bin .*{message}"):
        prepare_cache(folder)


def test_raw_file_needs_only_a_positive_whole_number_of_tokens(tmp_path: Path) -> None:
    path = tmp_path / "shard.bin"
    for tokens in [0], [513], [1, 2], [1, 2, 3]:
        np.array(tokens, "<u2").tofile(path)
        assert read_token_file(path, raw=True).tolist() == tokens
        with pytest.raises(DataError, match=r"data.raw_tokens=true"):
            read_token_file(path)
    for size in 0, 1, 3:
        path.write_bytes(bytes(size))
        with pytest.raises(DataError, match=r"shard.bin is truncated"):
            read_token_file(path, raw=True)


def test_the_advice_for_wide_tokens_keeps_their_ids(tmp_path: Path) -> None:
    path = tmp_path / "train.bin"
    tokens = np.arange(0, 100_277, 100, dtype="<u4")
    tokens.tofile(path)
    with pytest.raises(DataError, match="write_token_file") as error:
        read_token_file(path, raw=True)
    assert "astype" not in str(error.value)
    write_token_file(path, tokens)
    assert read_token_file(path, raw=True).tolist() == tokens.tolist()


@pytest.mark.parametrize("raw", [False, True])
def test_a_numpy_file_gets_advice_to_convert_it(tmp_path: Path, raw: bool) -> None:
    np.save(tmp_path / "shard.npy", np.arange(6))
    with pytest.raises(DataError, match=r"numpy\.load.*write_token_file"):
        read_token_file(tmp_path / "shard.npy", raw=raw)


@pytest.mark.slow
def test_missing_files_and_wrong_begin_token_are_reported(folder: Path) -> None:
    with pytest.raises(DataError, match=r"no token 12.*data.document_begin=12"):
        prepare_cache(folder, "data.document_begin=12", "model.document_begin=12")
    (folder / "fineweb_val_000000.bin").unlink()
    with pytest.raises(DataError, match=r"fineweb_val_\*.bin.*data.validation_files=FOLDER"):
        prepare_cache(folder)
    with pytest.raises(DataError, match=r"nowhere: .*data.files=FOLDER"):
        prepare_cache(folder / "nowhere")
    with pytest.raises(DataError, match=r"data.files=null: .*data.files=FOLDER"):
        prepare_cache(folder, "data.files=null")


@pytest.mark.slow
def test_fixed_set_round_trips_through_the_published_layout(folder: Path) -> None:
    fixed = folder.parent / "dataset"
    config = build_config(folder, "data.fixed_tokens=120")
    run_preparation(config, verify=False, fixed_set=fixed)
    rows = np.load(fixed / "train_tokens.npy")
    assert rows.tolist() == read_rows(TokenCache.open(config.data.cache_dir))[:12]
    ends = np.load(fixed / "attention_segment_ends.npy")
    assert ends.dtype == np.int32 and not ends[:, 0].any() and (ends[:, -1] == LENGTH).all()
    checksum = sum((k + 1) * sum(row[:-1]) for k, row in enumerate(rows.tolist()))
    assert json.loads((fixed / "dataset_info.json").read_text())["checksum"] == checksum
    assert open_fixed_set(fixed, verify=True).segment_ends.min() > 0

    overrides = [f"data.validation_files={folder}", f"data.cache_dir={folder.parent}/again"]
    assert read_rows(prepare_cache(fixed, *overrides)) == rows.tolist()
    with pytest.raises(DataError, match=r"row 0 .*model.name=speedrun.*model.segment_cap=3"):
        prepare_cache(fixed, *overrides, "model.segment_cap=3")
    with pytest.raises(DataError, match=r"has rows of 10 predicted tokens.*model.context_length=20"):
        prepare_cache(fixed, *overrides[:1], f"data.cache_dir={folder.parent}/other", "model.context_length=20")
