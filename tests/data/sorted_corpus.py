"""Corpora that are sorted by source. Each source has its own letters, so any text shows where it is from."""

import gzip
import json
import random
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

import pyarrow
from pyarrow import ipc, parquet

from llama_c4.data.cache import TokenCache
from llama_c4.data.tokenization.tokenizer import load_cached_tokenizer
from tests.data.small_corpus import documents_of

LETTERS = ("abcdef", "ghijkl", "mnopqr", "stuvwx")


def draw_texts(seed: int, letters: str, *, count: int, words: int) -> list[str]:
    rng = random.Random(seed)
    vocabulary = ["".join(rng.choices(letters, k=4)) for _ in range(500)]
    return [" ".join(rng.choices(vocabulary, k=rng.randint(words // 2, 3 * words // 2))) for _ in range(count)]


def write_file(path: Path, texts: Sequence[str]) -> None:
    """Write documents in the format that the suffix names. Plain text has a blank line between them."""
    path.parent.mkdir(parents=True, exist_ok=True)
    rows = [{"text": text} for text in texts]
    lines = "".join(json.dumps(row) + "\n" for row in rows).encode()
    table = pyarrow.Table.from_pylist(rows)
    if path.suffix == ".parquet":
        parquet.write_table(table, path, row_group_size=40)
    elif path.suffix == ".arrow":
        with ipc.new_stream(str(path), table.schema) as writer:
            writer.write_table(table, max_chunksize=40)
    elif path.suffix == ".json":
        path.write_text(json.dumps(rows))
    elif path.suffix == ".csv":
        path.write_text("\n".join(["text", *texts]))
    elif path.suffix == ".txt":
        path.write_text("\n\n".join(texts))
    else:
        path.write_bytes(gzip.compress(lines) if path.suffix == ".gz" else lines)


def read_texts(cache: TokenCache) -> list[list[str]]:
    """Return the training and the validation documents."""
    assert cache.eos_id is not None
    tokenizer = load_cached_tokenizer(cache.path, cache.manifest["tokenizer"])
    splits = []
    for split in (cache.train, cache.validation):
        documents = documents_of(split.read(0, split.num_tokens), cache.eos_id)
        splits.append([tokenizer.decode(document) for document in documents])
    return splits


def measure_shares(texts: Sequence[str]) -> list[float]:
    """Compute each source's share of the letters."""
    counts = Counter("".join(texts))
    totals = [sum(counts[letter] for letter in letters) for letters in LETTERS]
    return [total / sum(totals) for total in totals]
