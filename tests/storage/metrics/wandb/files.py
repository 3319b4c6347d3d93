"""Read W&B's offline files without a server. They are LevelDB-format logs with one protobuf per record."""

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
    """Read each offline attempt of a run, oldest first: run, exit code (None if unfinished), rows by step."""
    return [_piece(file) for file in sorted((run_dir / "wandb").glob("offline-run-*/run-*.wandb"))]


def whole_piece(run_dir: Path) -> dict[str, Any]:
    """Read a run's only offline attempt, waiting for W&B's service, which outlives the run, to finish it."""
    while True:
        (piece,) = pieces(run_dir)
        if piece["exit"] is not None:
            return piece
        time.sleep(0.05)


def _piece(file: Path) -> dict[str, Any]:
    from wandb.proto import wandb_internal_pb2

    attempt: dict[str, Any] = {"run": {}, "exit": None, "rows": {}}
    for data in _records(file.read_bytes()):
        record = wandb_internal_pb2.Record.FromString(data)
        kind = record.WhichOneof("record_type")
        if kind == "run":
            run, names = record.run, ("run_id", "project", "run_group", "display_name")
            attempt["run"] = {name: getattr(run, name) for name in names}
            attempt["run"] |= {"tags": list(run.tags), "config": _values(run.config.update)}
        elif kind == "history":
            row = _values(record.history.item)
            assert row["_step"] not in attempt["rows"], f"{file}: step {row['_step']} occurs twice"
            attempt["rows"][row["_step"]] = row
        elif kind == "exit":
            attempt["exit"] = record.exit.exit_code
    return attempt


def _values(items: Any) -> dict[str, Any]:
    return {item.key or ".".join(item.nested_key): json.loads(item.value_json) for item in items}


def _records(data: bytes) -> Iterator[bytes]:
    """Yield the complete records of a log, skipping a record that is still being written."""
    offset, record = HEADER_BYTES, b""
    while offset + HEADER_BYTES <= len(data):
        block_remainder = BLOCK_BYTES - offset % BLOCK_BYTES
        checksum, length, kind = struct.unpack_from("<IHB", data, offset)
        if block_remainder < HEADER_BYTES or kind == 0:  # the rest of a block is padding
            offset += block_remainder
            continue
        part = data[offset + HEADER_BYTES : offset + HEADER_BYTES + length]
        if len(part) < length:
            return
        assert zlib.crc32(bytes([kind]) + part) == checksum, f"corrupt at byte {offset}"
        offset += HEADER_BYTES + length
        record = part if kind in (FULL, FIRST) else record + part
        if kind in (FULL, LAST):
            yield record
