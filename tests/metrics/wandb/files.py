"""What W&B wrote offline, read without a server: its files are logs of LevelDB's format with a protobuf a record."""

from __future__ import annotations

import json
import struct
import time
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

HEADER_BYTES, BLOCK_BYTES = 7, 32768
FULL, FIRST, MIDDLE, LAST = 1, 2, 3, 4


def pieces(run_dir: Path) -> list[dict[str, Any]]:
    """Every offline piece of a run folder, oldest first: run, exit code (None without an end), rows by step."""
    return [_piece(file) for file in sorted((run_dir / "wandb").glob("offline-run-*/run-*.wandb"))]


def whole_piece(run_dir: Path) -> dict[str, Any]:
    """The only piece of a run, as soon as W&B's service, which outlives the run, has written its end."""
    while True:
        (piece,) = pieces(run_dir)
        if piece["exit"] is not None:
            return piece
        time.sleep(0.05)


def _piece(file: Path) -> dict[str, Any]:
    from wandb.proto import wandb_internal_pb2

    found: dict[str, Any] = {"run": {}, "exit": None, "rows": {}}
    for data in _records(file.read_bytes()):
        record = wandb_internal_pb2.Record.FromString(data)
        kind = record.WhichOneof("record_type")
        if kind == "run":
            run, names = record.run, ("run_id", "project", "run_group", "display_name")
            found["run"] = {name: getattr(run, name) for name in names}
            found["run"] |= {"tags": list(run.tags), "config": _values(run.config.update)}
        elif kind == "history":
            row = _values(record.history.item)
            assert row["_step"] not in found["rows"], f"{file}: step {row['_step']} is there twice"
            found["rows"][row["_step"]] = row
        elif kind == "exit":
            found["exit"] = record.exit.exit_code
    return found


def _values(items: Any) -> dict[str, Any]:
    return {item.key or ".".join(item.nested_key): json.loads(item.value_json) for item in items}


def _records(data: bytes) -> Iterator[bytes]:
    """The whole records of a log; one that is still being written is left out."""
    place, record = HEADER_BYTES, b""
    while place + HEADER_BYTES <= len(data):
        left = BLOCK_BYTES - place % BLOCK_BYTES
        checksum, length, kind = struct.unpack_from("<IHB", data, place)
        if left < HEADER_BYTES or kind == 0:  # the rest of a block is padding
            place += left
            continue
        part = data[place + HEADER_BYTES : place + HEADER_BYTES + length]
        if len(part) < length:
            return
        assert zlib.crc32(bytes([kind]) + part) == checksum, f"damaged at byte {place}"
        place += HEADER_BYTES + length
        record = part if kind in (FULL, FIRST) else record + part
        if kind in (FULL, LAST):
            yield record
