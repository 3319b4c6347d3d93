"""Encoded state survives `weights_only=True`, and decoding runs no code that a checkpoint names."""

import copy
import importlib
import io
import pickle
import random
import sys
from collections import Counter, OrderedDict, UserDict, defaultdict, deque
from dataclasses import dataclass
from enum import Enum
from functools import partial
from types import SimpleNamespace
from typing import Any, NamedTuple

import numpy as np
import pytest
import torch

from llama_c4.optim.custom.state import KIND, StateCodec, UnsupportedState
from llama_c4.storage.checkpoint.format import to_plain
from tests.optim.custom.pickle_payload import CALLS, Payload, record_call

PARAMETER = torch.nn.Parameter(torch.zeros(2))


class Owner:
    """Stands for the optimizer class, whose module determines the classes that may be rebuilt."""


class Mode(Enum):
    FAST = 1


class Pair(NamedTuple):
    left: int
    right: float


class Options(dict[str, int]):
    pass


class Wrapped(UserDict[str, int]):
    pass


@dataclass
class Projector:
    rank: int

    def __post_init__(self) -> None:
        CALLS.append("constructor")


class Finalized:
    def __del__(self) -> None:
        CALLS.append("finalizer")


CODEC = StateCodec(Owner, [PARAMETER])


def round_trip(value: Any, initial: Any = None) -> Any:
    torch.save(to_plain(CODEC.encode(value, "state"), key_path="state"), file := io.BytesIO())
    CALLS.clear()
    return CODEC.decode(torch.load(io.BytesIO(file.getvalue()), weights_only=True), initial, "state")


@pytest.mark.parametrize(
    "value",
    [
        {1, 2}, frozenset({(1, "a")}), (1, [2.5, None]), {0.5: 1, (1, 2): 3, None: 4}, {KIND: "set"}, 1j, b"\x00raw",
        bytearray(b"1"), pickle.dumps(0.1), deque([1, 2], maxlen=3), OrderedDict(b=1, a=2), Counter("aab"),
        frozendict(a=(1,)),
        defaultdict(list, a=[1]), torch.bfloat16, torch.Size([2, 3]), torch.device("cpu"), np.float32(0.1),
        np.arange(6).reshape(2, 3).T, SimpleNamespace(a=1), Mode.FAST, Pair(1, 2.0), Options(a=1), Projector(4),
    ],
    ids=lambda value: type(value).__name__,
)  # fmt: skip
def test_value_keeps_its_type_and_contents(value: Any) -> None:
    decoded = round_trip(value)
    assert type(decoded) is type(value) and repr(decoded) == repr(value) and not CALLS


def test_other_mapping_becomes_a_dict() -> None:
    assert round_trip(Wrapped(a=1)) == {"a": 1}


def test_tensors_keep_dtype_and_strides_and_parameters_their_identity() -> None:
    columns = torch.arange(12).view(3, 4).T[:2]
    decoded, parameter = round_trip([columns, PARAMETER])
    assert torch.equal(decoded, columns) and decoded.stride() == columns.stride() and parameter is PARAMETER


@pytest.mark.parametrize(
    ("generator", "draw"),
    [
        (torch.Generator(), lambda generator: float(torch.rand((), generator=generator))),
        (random.Random(1), random.Random.random),
        (np.random.default_rng(1), np.random.Generator.random),
        (np.random.RandomState(1), np.random.RandomState.rand),
    ],
)
def test_generator_continues_its_stream(generator: Any, draw: Any) -> None:
    draw(generator)
    assert draw(round_trip(generator)) == draw(generator)


def test_functions_and_pickled_code_come_only_from_the_new_instance() -> None:
    state = {"groups": [{"schedule": partial(abs), "pickled": pickle.dumps(Payload())}]}
    initial = copy.deepcopy(state)
    assert round_trip(state, initial) == initial and not CALLS
    with pytest.raises(UnsupportedState, match=r"state\.groups\.0\.schedule is a function"):
        round_trip(state)


@pytest.mark.parametrize("prefix", [b"", pickle.dumps(1)])
@pytest.mark.parametrize("protocol", [0, 2, 5])
def test_pickle_that_refers_to_code_is_rejected(protocol: int, prefix: bytes) -> None:
    with pytest.raises(UnsupportedState, match="record_call"):
        round_trip(prefix + pickle.dumps([Payload()], protocol), pickle.dumps(0.1))
    assert not CALLS


@pytest.mark.parametrize("opcodes", [b"Pid\n0", b"U\x02\xc3\xa90"], ids=["persistent id", "non-ASCII string"])
def test_the_check_does_not_stop_at_opcodes_that_torch_load_reads(opcodes: bytes) -> None:
    with pytest.raises(UnsupportedState):
        round_trip(opcodes + pickle.dumps(Payload(), 0), pickle.dumps(0.1))
    assert not CALLS


def test_archive_and_unencoded_bytes_are_rejected() -> None:
    torch.save(Payload(), file := io.BytesIO())
    with pytest.raises(UnsupportedState, match="archive"):
        round_trip(file.getvalue())
    with pytest.raises(UnsupportedState, match="unencoded bytes"):
        CODEC.decode({"schedule": pickle.dumps(Payload())}, None, "state")


@pytest.mark.parametrize(
    "class_name",
    [(__name__, "Finalized"), (record_call.__module__, "record_call"), (__name__, "SimpleNamespace"),
     ("functools", "partialmethod"), ("llama_c4.optim.param_groups", "Group"), ("this", "Anything")],
)  # fmt: skip
def test_foreign_class_is_neither_imported_nor_created(class_name: tuple[str, str]) -> None:
    CALLS.clear()
    with pytest.raises(UnsupportedState, match=class_name[1]):
        CODEC.decode({KIND: "object", "contents": [class_name, None, {}]}, None, "state")
    assert not CALLS and "this" not in sys.modules


def test_class_in_a_file_with_the_name_of_a_standard_module_is_rebuilt(tmp_path, monkeypatch):
    (tmp_path / "pyclbr.py").write_text("class Window:\n    pass\n")  # like sched.py, but no library here imports it
    monkeypatch.syspath_prepend(tmp_path)
    window = importlib.import_module("pyclbr").Window()
    window.length = 3
    codec = StateCodec(type(window), [PARAMETER])
    restored = codec.decode(codec.encode(window, "state"), None, "state")
    assert type(restored) is type(window)
    assert restored.length == 3
