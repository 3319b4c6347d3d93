"""The checkpoint format: values round-trip exactly, and any corruption is detected."""

import random
import struct
import zlib
from collections import OrderedDict
from collections.abc import Callable
from hashlib import sha256
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from llama_c4.config.errors import CheckpointError
from llama_c4.runtime.seeding import get_rng_state, restore_rng_state
from llama_c4.storage.checkpoint.format import (
    FOOTER_BYTES,
    FORMAT_VERSIONS,
    MAGIC,
    CorruptCheckpointError,
    read_checkpoint,
    read_index,
    write_checkpoint,
)

HEADER = {"recipe_identity": "ab", "config": "optim:\n  lr: 0.001  # η\n"}
PROGRESS = {"update": 3, "micro_step": 1, "sequences": 17}


def write(path: Path, parts: dict[str, Any], **options: Any) -> Path:
    write_checkpoint(path, parts, header=HEADER, progress=PROGRESS, **options)
    return path


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return write(tmp_path / "state.pt", {"engine": {"w": torch.arange(1000.0)}})


def with_footer(payload: bytes, index: bytes, /, *, version: int = 2, **false_lengths: int) -> bytes:
    """Build a file with valid checksums around arbitrary content and footer fields."""
    lengths = {"index": len(index), "payload": len(payload)} | false_lengths
    head = struct.pack("<8sIIQI", MAGIC, version, lengths["index"], lengths["payload"], zlib.crc32(index))
    body = payload + index + head + struct.pack("<I", zlib.crc32(head))
    return body + sha256(body).digest()


def split_file(path: Path) -> tuple[bytes, bytes]:
    """Return the payload and the index of a valid file."""
    data = path.read_bytes()
    index_bytes, payload_bytes = struct.unpack_from("<IQ", data, len(data) - FOOTER_BYTES + 12)
    return data[:payload_bytes], data[payload_bytes : payload_bytes + index_bytes]


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16, torch.int64, torch.uint8, torch.bool])
def test_tensors_of_every_dtype_round_trip_bitwise(tmp_path: Path, dtype: torch.dtype) -> None:
    tensor = torch.randn(3, 5).mul(3).to(dtype)
    empty = torch.empty(0, 4, dtype=dtype)
    checkpoint = read_checkpoint(write(tmp_path / "s.pt", {"engine": {"a": tensor, "b": [empty, tensor[0, 0]]}}))
    loaded = checkpoint.parts["engine"]
    assert loaded["a"].dtype == dtype and torch.equal(loaded["a"], tensor)
    assert loaded["b"][0].shape == (0, 4) and torch.equal(loaded["b"][1], tensor[0, 0])


def test_plain_values_round_trip(tmp_path: Path) -> None:
    part = {"n": 2**63, "x": 0.1, "s": "η", "none": None, "yes": True, "list": [1, (2, 3.5)], 7: {"deep": -1}}
    checkpoint = read_checkpoint(write(tmp_path / "s.pt", {"loader": part}))
    assert checkpoint.parts["loader"] == part and type(checkpoint.parts["loader"]["yes"]) is bool
    assert (checkpoint.header, checkpoint.progress, checkpoint.kind) == (HEADER, PROGRESS, "ordinary")


def test_file_is_readable_by_torch_load_with_weights_only(path: Path) -> None:
    payload = torch.load(path, weights_only=True)
    assert torch.equal(payload["parts"]["engine"]["w"], torch.arange(1000.0))
    assert payload["index"]["progress"] == PROGRESS


def test_the_index_is_read_without_the_payload(path: Path) -> None:
    checkpoint = read_index(path)
    assert (checkpoint.header, checkpoint.progress, checkpoint.parts) == (HEADER, PROGRESS, {})


def test_view_is_saved_without_its_base_storage(tmp_path: Path) -> None:
    large = torch.randn(1_000_000)
    path = write(tmp_path / "s.pt", {"engine": {"view": large[10:20], "column": large.view(1000, 1000)[:, 3]}})
    assert path.stat().st_size < 20_000
    assert torch.equal(read_checkpoint(path).parts["engine"]["view"], large[10:20])


def test_a_requires_grad_parameter_is_saved_as_a_plain_tensor(tmp_path: Path) -> None:
    weight = torch.nn.Parameter(torch.ones(3))
    loaded = read_checkpoint(write(tmp_path / "s.pt", {"engine": OrderedDict(w=weight)})).parts["engine"]
    assert type(loaded) is dict and type(loaded["w"]) is torch.Tensor and not loaded["w"].requires_grad


@pytest.mark.parametrize(
    ("part", "named"),
    [
        ({"a": np.float64(1.0)}, "engine.a is a numpy.float64"),
        ({"a": [1, {"b": object()}]}, "engine.a.1.b is a builtins.object"),
        ({(1, 2): 3}, "engine has the key (1, 2)"),
        ({"_orig_mod.w": torch.ones(1)}, "of a compiled module"),
        ({"layers._orig_mod.w": 1}, "of a compiled module"),
    ],
)
def test_unsupported_values_and_keys_are_rejected(tmp_path: Path, part: Any, named: str) -> None:
    with pytest.raises(ValueError, match=r"checkpoint|compiled") as caught:
        write(tmp_path / "s.pt", {"engine": part})
    assert named in str(caught.value)
    assert not list(tmp_path.iterdir())


def test_reading_does_not_touch_global_rng(path: Path) -> None:
    before, expected = get_rng_state(), (random.random(), torch.rand(1).item())
    restore_rng_state(before)
    read_checkpoint(path)
    assert (random.random(), torch.rand(1).item()) == expected


def flip_bit(position: int) -> Callable[[bytes], bytes]:
    """Invert one bit of the byte at a position, negative from the end."""

    def damage(data: bytes) -> bytes:
        at = position % len(data)
        return data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]

    return damage


CORRUPTIONS: dict[str, Callable[[bytes], bytes]] = {
    "empty": lambda data: b"",
    "cut in the payload": lambda data: data[: len(data) // 2],
    "cut in the footer": lambda data: data[:-10],
    "footer gone": lambda data: data[:-FOOTER_BYTES],
    "first bytes gone": lambda data: data[3:],
    "flipped first byte": flip_bit(0),
    "flipped weight": flip_bit(2000),
    "flipped index": flip_bit(-FOOTER_BYTES - 5),
    "flipped magic": flip_bit(-FOOTER_BYTES),
    "flipped length": flip_bit(-FOOTER_BYTES + 16),
    "flipped digest": flip_bit(-1),
    "bytes added": lambda data: data + b"\0" * 7,
    "bytes added before the footer": lambda data: data[:-FOOTER_BYTES] + b"x" + data[-FOOTER_BYTES:],
    "zeros": lambda data: bytes(len(data)),
    "text": lambda data: b"update,loss\n" * 100,
    "another archive": lambda data: b"PK\x03\x04" + bytes(500),
}


@pytest.mark.parametrize("name", CORRUPTIONS)
def test_corruption_is_rejected_with_the_path(path: Path, name: str) -> None:
    path.write_bytes(CORRUPTIONS[name](path.read_bytes()))
    with pytest.raises(CorruptCheckpointError) as caught:
        read_checkpoint(path)
    assert str(path) in str(caught.value)


@pytest.mark.slow
@settings(max_examples=150, deadline=None)
@given(data=st.data())
def test_any_flipped_bit_is_detected(tmp_path_factory: pytest.TempPathFactory, data: st.DataObject) -> None:
    path = write(tmp_path_factory.mktemp("s") / "s.pt", {"engine": {"w": torch.arange(50.0)}})
    content = bytearray(path.read_bytes())
    content[data.draw(st.integers(0, len(content) - 1))] ^= 1 << data.draw(st.integers(0, 7))
    path.write_bytes(content)
    with pytest.raises(CheckpointError):
        read_checkpoint(path)


@pytest.mark.slow
@settings(max_examples=100, deadline=None)
@given(data=st.data())
def test_any_truncation_is_detected(tmp_path_factory: pytest.TempPathFactory, data: st.DataObject) -> None:
    path = write(tmp_path_factory.mktemp("s") / "s.pt", {"engine": {"w": torch.arange(50.0)}})
    content = path.read_bytes()
    path.write_bytes(content[: data.draw(st.integers(0, len(content) - 1))])
    for read in (read_checkpoint, read_index):
        with pytest.raises(CorruptCheckpointError):
            read(path)


@pytest.mark.parametrize(
    ("version", "age"), [(max(FORMAT_VERSIONS.values()) + 1, "newer"), (99, "newer"), (1, "older"), (0, "older")]
)
def test_unsupported_version_is_rejected_but_not_as_corrupt(path: Path, version: int, age: str) -> None:
    path.write_bytes(with_footer(*split_file(path), version=version))
    with pytest.raises(CheckpointError, match=f"version {version} is {age}") as caught:
        read_checkpoint(path)
    assert not isinstance(caught.value, CorruptCheckpointError)


@pytest.mark.parametrize("lengths", [{"payload": 2**63}, {"index": 2**32 - 1}, {"payload": 0}, {"payload": 10}])
def test_lengths_that_do_not_match_the_file_size_are_rejected(path: Path, lengths: dict[str, int]) -> None:
    path.write_bytes(with_footer(*split_file(path), **lengths))
    with pytest.raises(CorruptCheckpointError, match=rf"{path.stat().st_size} bytes, expected \d+"):
        read_index(path)


class MaliciousPayload:
    def __reduce__(self) -> Any:
        return (Path.touch, (Path("executed"),))


def test_pickled_code_is_rejected_and_not_executed(path: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    torch.save({"index": {}, "parts": MaliciousPayload()}, tmp_path / "evil.pt")
    path.write_bytes(with_footer((tmp_path / "evil.pt").read_bytes(), split_file(path)[1]))
    with pytest.raises(CheckpointError, match=r"not written .*llama_c4"):
        read_checkpoint(path)
    assert not (tmp_path / "executed").exists()


def test_payload_that_differs_from_the_index_is_rejected(path: Path) -> None:
    payload, index = split_file(path)
    path.write_bytes(with_footer(payload, index.replace(b'"update":3', b'"update":4')))
    with pytest.raises(CheckpointError, match=r"payload .* index"):
        read_checkpoint(path)


def test_a_missing_file_is_named(tmp_path: Path) -> None:
    with pytest.raises(CheckpointError, match=r"gone\.pt .*read.*No such file"):
        read_checkpoint(tmp_path / "gone.pt")


def test_oversized_index_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match=r"index has 70\d+ bytes"):
        write_checkpoint(tmp_path / "s.pt", {}, header={"config": "x" * 70_000}, progress=PROGRESS)
    write_checkpoint(tmp_path / "s.pt", {"a": {}}, header={"config": "x" * 59_000}, progress=PROGRESS)
    assert torch.load(tmp_path / "s.pt", weights_only=True)["parts"] == {"a": {}}


@pytest.mark.cuda
def test_gpu_tensors_load_on_the_cpu(tmp_path: Path) -> None:
    tensor = torch.randn(100, device="cuda")
    loaded = read_checkpoint(write(tmp_path / "s.pt", {"engine": {"w": tensor[3:50]}})).parts["engine"]["w"]
    assert loaded.device.type == "cpu" and torch.equal(loaded, tensor[3:50].cpu())
