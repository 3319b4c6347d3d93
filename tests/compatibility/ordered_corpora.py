"""Corpora whose order is stored in `document_order.yaml`. Never change one: add another.

The mixed order depends on the sizes of files, so these are the same with every version of zlib and pyarrow.
"""

import hashlib
import json
import struct
import zlib
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pyarrow
from pyarrow import ipc, parquet

from tests.data.mixed_cache import configure

GZIP_HEADER = b"\x1f\x8b\x08\x00\x00\x00\x00\x00\x00\xff"


@dataclass(frozen=True)
class Corpus:
    """Files in the folder `in`, and the settings that read them.

    Attributes:
        source: A key of `mixed_cache.SOURCES`.
        files: The number of texts in each file, by its name.
        overrides: Settings of `data`, without that prefix.
        joint: What stands between the texts of a plain file.
        group_rows: The rows of a row group or record batch.
        repeats: Scales the length of the texts.
        has_lists: One of every 150 rows of a JSON file has a list of strings instead of a text.
    """

    source: str
    files: dict[str, int]
    overrides: Sequence[str] = ()
    joint: str = "\n\n"
    group_rows: int = 25
    repeats: int = 1
    has_lists: bool = False

    def write(self) -> Any:
        """Write the files, and return the data config."""
        Path("in").mkdir()
        for file_index, (name, count) in enumerate(self.files.items()):
            texts = []
            for index in range(count):
                num_words = self.repeats * (3 + (index * index + file_index) % 23 + 5 * (file_index % 3))
                texts.append(f"{file_index} {index}" + " wörd" * num_words)
            Path("in", name).write_bytes(self._encode(name, texts))
        return configure(self.source, *(f"data.{override}" for override in self.overrides))

    def _encode(self, name: str, texts: list[str]) -> bytes:
        if name.endswith(".gz"):
            return _wrap_in_gzip(self._encode(name.removesuffix(".gz"), texts))
        if name.endswith(".txt"):
            return self.joint.join(texts).encode()
        if name.endswith(".csv"):
            return "\n".join(["text", *texts]).encode()
        if name.endswith((".parquet", ".arrow")):
            return _encode_table(name, texts, self.group_rows)
        rows: list[dict[str, Any]] = [{"text": text} for text in texts]
        if self.has_lists:
            for row in rows[7::150]:
                row["text"] = [row["text"], "another line"]
        if name.endswith(".json"):
            return json.dumps(rows).encode()
        return "".join(json.dumps(row) + "\n" for row in rows).encode()


def _wrap_in_gzip(content: bytes) -> bytes:
    """Store the content in uncompressed blocks, which are so short that the file's size differs clearly from it."""
    blocks = []
    for start in range(0, len(content), 16):
        block = content[start : start + 16]
        is_last = start + 16 >= len(content)
        blocks.append(struct.pack("<BHH", is_last, len(block), len(block) ^ 0xFFFF) + block)
    return GZIP_HEADER + b"".join(blocks) + struct.pack("<II", zlib.crc32(content), len(content))


def _encode_table(name: str, texts: list[str], group_rows: int) -> bytes:
    """Write a table, and pad it to a size that depends only on its rows."""
    table = pyarrow.table({"text": texts})
    sink = pyarrow.BufferOutputStream()
    if name.endswith(".parquet"):
        options = {"compression": "none", "use_dictionary": False, "write_statistics": False}
        parquet.write_table(table, sink, row_group_size=group_rows, **options)
        content = sink.getvalue().to_pybytes()
        (footer_bytes,) = struct.unpack("<I", content[-8:-4])
        padding_start = len(content) - 8 - footer_bytes
    else:
        with ipc.new_stream(sink, table.schema) as writer:
            writer.write_table(table, max_chunksize=group_rows)
        content = sink.getvalue().to_pybytes()
        padding_start = len(content)
    size = 2000 + 400 * (len(texts) // group_rows) + sum(len(text.encode()) + 8 for text in texts)
    return content[:padding_start] + bytes(size - len(content)) + content[padding_start:]


def hash_splits(splits: Sequence[Sequence[str]]) -> str:
    return hashlib.sha256(json.dumps(splits).encode()).hexdigest()[:16]


def _shards(suffix: str, count: int, texts: int = 150) -> dict[str, int]:
    return {f"train-{index:02}.{suffix}": texts + index % 4 * texts // 2 for index in range(count)}


PART = "validation_tokens=2000"
IN_ORDER = "shuffle_documents=0"
PARAGRAPHS = r"separator='\n\n'"
FORMATS = {f"train.{suffix}": 300 for suffix in ("jsonl", "jsonl.gz", "json", "json.gz", "parquet", "arrow")}

CORPORA = {
    "jsonl": Corpus("files", {"train.jsonl": 1500}),
    "jsonl, part of validation": Corpus("files", _shards("jsonl", 3), [PART]),
    "jsonl, validation file": Corpus("files", _shards("jsonl", 3) | {"val.jsonl": 200}, [PART]),
    "gzip": Corpus("files", {"train.jsonl.gz": 600}),
    "gzip shards": Corpus("files", _shards("jsonl.gz", 70, texts=30), [PART]),
    "arrays": Corpus("files", _shards("json", 3), [PART]),
    "parquet": Corpus("files", _shards("parquet", 3)),
    "parquet, one group": Corpus("files", {"train.parquet": 900}, [PART], group_rows=900),
    "parquet, many groups": Corpus("files", {"train.parquet": 900}, [PART], group_rows=10),
    "arrow": Corpus("files", _shards("arrow", 3), [PART]),
    "arrow, one batch": Corpus("files", {"train.arrow": 900}, group_rows=900),
    "formats": Corpus("files", FORMATS, ["holdout_every=7"]),
    "formats, in order": Corpus("files", FORMATS, [IN_ORDER]),
    "formats, in order, part of validation": Corpus("files", FORMATS, [IN_ORDER, PART]),
    "lists": Corpus("files", {"a.jsonl": 600, "b.json": 600, "c.jsonl.gz": 600}, has_lists=True),
    "texts": Corpus("files", _shards("txt", 45, texts=30)),
    "few texts": Corpus("files", _shards("txt", 4)),
    "ends of texts": Corpus("files", _shards("txt", 4), ["holdout_fraction=0.1", PART]),
    "paragraphs": Corpus("files", {"a.txt": 900, "b.txt.gz": 300}, [PARAGRAPHS]),
    "paragraphs, blank lines with a space": Corpus("files", {"a.txt": 900}, [PARAGRAPHS, PART], joint="\n \n"),
    "lines": Corpus("files", {"a.txt": 900}, [r"separator='\n'", PART], joint="\r\n"),
    "special token": Corpus("files", {"a.txt": 900}, ["separator='<s>'"], joint="<s>"),
    "long texts": Corpus("files", {"a.txt": 150, "b.txt": 200, "c.txt": 2}, repeats=100),
    "long texts, part of validation": Corpus("files", {"a.txt": 150, "b.txt.gz": 150}, [PART], repeats=100),
    "long rows": Corpus("files", {"train.jsonl": 5, "val.jsonl": 1}, repeats=25_000),
    "uneven": Corpus("files", {"a.txt": 100, "b.txt": 10, "c.jsonl": 300}),
    "uneven, part of validation": Corpus("files", {"a.txt": 100, "b.txt": 10, "c.jsonl": 300}, [PART]),
    "hub, jsonl": Corpus("hub", _shards("jsonl", 3)),
    "hub, gzip": Corpus("hub", {"train.jsonl.gz": 600}, ["holdout_every=10"]),
    "hub, parquet": Corpus("hub", _shards("parquet", 3) | {"validation.parquet": 100}, [PART]),
    "hub, csv": Corpus("hub", _shards("csv", 3)),
    "hub, texts": Corpus("hub", _shards("txt", 45, texts=5)),
    "hub, in order": Corpus("hub", _shards("jsonl", 3), [IN_ORDER]),
    "remote, parquet": Corpus("remote", _shards("parquet", 18, texts=30)),
    "remote, one parquet file": Corpus("remote", {"train.parquet": 600, "validation.parquet": 50}),
    "remote, parquet in order": Corpus("remote", _shards("parquet", 3), [IN_ORDER]),
    "remote, jsonl": Corpus("remote", _shards("jsonl", 3), [PART]),
    "remote, gzip": Corpus("remote", _shards("jsonl.gz", 3)),
    "remote, arrays": Corpus("remote", _shards("json", 2)),
    "remote, csv": Corpus("remote", _shards("csv", 2)),
}
PREPARED_CORPORA = ("formats", "lists", "gzip shards", "hub, csv", "remote, parquet")
"""The order of their finished caches is stored too, which includes the shuffle buffer."""
