"""Read the column `input_ids` of Parquet and Arrow files, as Hugging Face `datasets` saves a tokenized dataset."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
lazy import pyarrow
lazy from pyarrow import compute, ipc, parquet

from llama_c4.config.errors import DataError
from llama_c4.data.cache import Tokens
from llama_c4.data.sources.text_files import translate_read_errors

TABLE_SUFFIXES = (".parquet", ".arrow")
_BATCH_ROWS = 1024
_PADDING_TOKENS = 8
"""A row that starts or ends with this many equal tokens looks padded."""


def read_token_table(path: Path) -> Iterator[Tokens]:
    """Yield the rows' tokens in order, concatenated in pieces [n], without those whose `attention_mask` is 0.

    Raises:
        DataError: The file cannot be read, has no token ids, or has tokens that were not meant to be predicted.
    """
    try:
        with translate_read_errors(path), pyarrow.OSFile(str(path)) as file:
            if path.suffix == ".parquet":
                batches = parquet.ParquetFile(file).iter_batches(_BATCH_ROWS)
            elif file.read_at(6, 0) == b"ARROW1":
                reader = ipc.open_file(file)
                batches = map(reader.get_batch, range(reader.num_record_batches))
            else:
                file.seek(0)
                batches = ipc.open_stream(file)
            for batch in batches:
                yield _select_tokens(path, batch)
    except pyarrow.ArrowInvalid as error:
        raise DataError(f"{path} is not a valid {path.suffix} file ({error}). Download or write it again.") from error


def _select_tokens(path: Path, batch: Any) -> Tokens:
    names = batch.schema.names
    if "input_ids" not in names:
        raise DataError(f"{path} has the columns {', '.join(names)}; expected input_ids. For text, use data=files.")
    tokens, lengths = _read_column(path, batch, "input_ids")

    is_kept = np.ones(len(tokens), dtype=bool)
    if "attention_mask" in names:
        mask, _ = _read_column(path, batch, "attention_mask", lengths)
        is_kept = mask != 0
    elif _looks_padded(tokens, lengths):
        raise DataError(
            f"{path}: the rows look padded, because many start or end with {_PADDING_TOKENS} equal tokens. Add a "
            "column attention_mask, which is 0 for padding and 1 for all other tokens."
        )
    if "labels" in names and hasattr(batch.schema.field("labels").type, "value_type"):  # else a class for each row
        labels, _ = _read_column(path, batch, "labels", lengths)
        if (labels[is_kept] < 0).any():
            raise DataError(f"{path}: labels masks tokens, but every token would be trained on. Remove that column.")

    tokens = tokens[is_kept]
    if tokens.min(initial=0) < 0:
        raise DataError(f"{path}: input_ids contains {tokens.min()}; expected ids >= 0. Tokenize the text again.")
    return tokens.astype(np.uint64)


def _read_column(path: Path, batch: Any, name: str, id_lengths: Any = None) -> tuple[np.ndarray, np.ndarray]:
    """Return a list column's concatenated values, and its rows' lengths, which must equal any `id_lengths`."""
    column = batch.column(name)
    if hasattr(column.type, "value_type"):
        values = column.flatten().to_numpy(zero_copy_only=False)  # a null turns integers into floats
        lengths = compute.list_value_length(column).fill_null(0).to_numpy()
        if values.dtype.kind in "iub" and (id_lengths is None or np.array_equal(lengths, id_lengths)):
            return values, lengths
    raise DataError(
        f"{path}: {name} has type {column.type}; expected lists with one integer for each token, and no nulls. "
        "Tokenize the text again."
    )


def _looks_padded(tokens: np.ndarray, lengths: np.ndarray) -> bool:
    """Check whether more than a quarter of the rows start or end with `_PADDING_TOKENS` equal tokens."""
    num_padded = 0
    for row in np.split(tokens, np.cumsum(lengths)[:-1]):
        edges = row[:_PADDING_TOKENS], row[-_PADDING_TOKENS:]
        if len(row) > _PADDING_TOKENS and any(edge.min() == edge.max() for edge in edges):
            num_padded += 1
    return num_padded > max(1, len(lengths) / 4)
