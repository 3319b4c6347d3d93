"""`data=tokens` on Parquet and Arrow files with a column `input_ids`."""

from pathlib import Path
from typing import Any

import datasets
import numpy as np
import pyarrow
import pytest
from pyarrow import ipc, parquet

from llama_c4.config.errors import DataError
from llama_c4.data.cache import TokenCache
from llama_c4.data.token_tables import read_token_table
from llama_c4.run.compose import compose_config
from llama_c4.run.preparation import run_preparation

ROWS = np.random.default_rng(0).integers(100, size=(12, 20)).tolist()
TOKENS = ("data=tokens", "data.files=in", "data.train_tokens=1000")


@pytest.fixture(autouse=True)
def _workspace(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def write(name: str, **columns: Any) -> Path:
    path = Path("in", name)
    path.parent.mkdir(parents=True, exist_ok=True)
    table = pyarrow.table(columns)
    if path.suffix == ".parquet":
        parquet.write_table(table, path)
    else:
        with ipc.new_file(path, table.schema) as writer:
            writer.write_table(table, max_chunksize=3)
    return path


def prepare(*overrides: str) -> list[list[int]]:
    """Prepare a cache, and return the tokens of its training and validation splits."""
    shape = ["model=tiny", "model.vocab_size=260", "model.context_length=16", "logging.progress=off"]
    budget = ["training.batch_tokens=32", "training.micro_batch_size=2", "training.total_updates=2"]
    config = compose_config([*shape, *budget, *overrides])
    run_preparation(config, verify=False, overrides=overrides)
    cache = TokenCache.open(config.data.cache_dir)
    return [split.read(0, split.num_tokens).tolist() for split in (cache.train, cache.validation)]


def join(rows: list[list[int]]) -> list[int]:
    return [token for row in rows for token in row]


@pytest.mark.parametrize("layout", ["data/{}-{}.parquet", "{}/{}.arrow"])
def test_the_rows_of_several_files_are_concatenated(layout: str) -> None:
    write(layout.format("train", 2), input_ids=ROWS[:4])
    write(layout.format("train", 10), input_ids=ROWS[4:8])
    write(layout.format("validation", 0), input_ids=ROWS[8:10])
    write(layout.format("test", 0), input_ids=ROWS[10:])
    write("another/train.parquet", input_ids=ROWS)
    assert prepare(*TOKENS) == [join(ROWS[:8]), join(ROWS[8:10])]


def test_a_saved_dataset_needs_a_validation_split() -> None:
    dataset = datasets.Dataset.from_dict({"input_ids": ROWS})
    dataset.train_test_split(2, shuffle=False).save_to_disk("in")
    write("train/cache-0123456789abcdef.arrow", input_ids=ROWS)
    with pytest.raises(DataError, match=r"no validation file.*data\.validation_files"):
        prepare(*TOKENS)
    assert prepare(*TOKENS, "data.validation_files=in/test") == [join(ROWS[:10]), join(ROWS[10:])]


def test_an_id_beyond_the_vocabulary_does_not_wrap_around() -> None:
    write("train.parquet", input_ids=ROWS)
    write("val.parquet", input_ids=[[2**32 + 1]])
    with pytest.raises(DataError, match=r"contains token 4294967297, but model\.vocab_size=260"):
        prepare(*TOKENS)


@pytest.mark.slow
@pytest.mark.parametrize("source", [("data=files", "data.files=in"), ("data=hub", "data.dataset=./in")])
@pytest.mark.parametrize("field", ["text", "input_ids"])
def test_a_text_source_names_this_one(source: tuple[str, str], field: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(datasets.config, "HF_DATASETS_CACHE", str(Path("hf").absolute()))
    write("train.parquet", input_ids=ROWS[:10])
    write("validation.parquet", input_ids=ROWS[10:])
    with pytest.raises(DataError, match="data=tokens"):
        prepare(*source, f"data.text_field={field}", "data.tokenizer=train", "data.prepare_processes=1")


@pytest.mark.parametrize(
    "column_type",
    [pyarrow.list_(pyarrow.int8()), pyarrow.large_list(pyarrow.uint16()), pyarrow.list_(pyarrow.int32(), 20)],
)
@pytest.mark.parametrize("name", ["a.parquet", "a.arrow"])
def test_any_list_of_integers_is_read(column_type: Any, name: str) -> None:
    path = write(name, input_ids=pyarrow.array(ROWS, column_type), labels=[1] * len(ROWS))
    assert np.concatenate(list(read_token_table(path))).tolist() == join(ROWS)


def test_masked_padding_is_dropped() -> None:
    mask = [[1, 1, 0], [0, 1, 1]]
    path = write(
        "a.parquet", input_ids=[[5, 0, 0], [0, 6, 7]], attention_mask=mask, labels=[[5, 0, -100], [-100, 6, 7]]
    )
    assert next(read_token_table(path)).tolist() == [5, 0, 6, 7]


BROKEN: dict[str, dict[str, Any]] = {
    "has the columns text": {"text": ["a"]},
    "input_ids has type string": {"input_ids": ["1 2"]},
    "input_ids has type list<.*double": {"input_ids": [[1.5]]},
    "input_ids has type list<.*list": {"input_ids": [[[1, 2]]]},
    "no nulls": {"input_ids": [[1, None]]},
    "contains -100": {"input_ids": [[1, -100]]},
    "attention_mask .* one integer for each token": {"input_ids": [[1, 2]], "attention_mask": [[1]]},
    "labels masks tokens": {"input_ids": [[1, 2]], "labels": [[-100, 2]]},
    "look padded": {"input_ids": [row + [0] * 8 for row in ROWS]},
}


@pytest.mark.parametrize("message", BROKEN)
def test_unusable_rows_are_rejected(message: str) -> None:
    with pytest.raises(DataError, match=message):
        list(read_token_table(write("a.parquet", **BROKEN[message])))


@pytest.mark.parametrize("name", ["a.parquet", "a.arrow"])
def test_a_truncated_file_is_rejected(name: str) -> None:
    path = write(name, input_ids=ROWS)
    path.write_bytes(path.read_bytes()[:200])
    with pytest.raises(DataError, match=name):
        list(read_token_table(path))
