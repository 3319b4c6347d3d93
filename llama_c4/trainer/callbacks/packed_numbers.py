"""Save a long container of numbers in a callback's memory as one tensor of bytes, instead of one entry per item."""

import io
import pickle
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Mapping
from itertools import chain, islice
from typing import Any

import torch
from torch import Tensor

from llama_c4.optim.custom.state import DataUnpickler

MIN_PACKED_ITEMS = 100
_CONTAINERS = (list, deque, set, dict, OrderedDict, defaultdict, Counter)


def pack_numbers(value: Any, start: int, run_names: Mapping[int, str]) -> Tensor | None:
    """Pack a container's items from the index `start` on, if they are many numbers or tuples of numbers.

    Args:
        run_names: The `id()` of each of the run's own objects → its name. Such a number differs in each process.
    """
    if type(value) not in _CONTAINERS or len(value) - start < MIN_PACKED_ITEMS:
        return None
    items = list(islice(value.items() if isinstance(value, dict) else value, start, None))
    leaves = items
    while (types := set(map(type, leaves))) == {tuple}:
        leaves = list(chain.from_iterable(leaves))
    if not types <= {bool, int, float, type(None)} or not run_names.keys().isdisjoint(leaves):
        return None
    return torch.frombuffer(bytearray(pickle.dumps(items, protocol=5)), dtype=torch.uint8)


def unpack_numbers(packed: Tensor) -> list[Any]:
    """Read the items from a result of `pack_numbers`."""
    return list(DataUnpickler(io.BytesIO(packed.cpu().numpy().data)).load())
