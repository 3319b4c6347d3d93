"""Summarize nested tensors and numbers, so that comparing two summaries reveals a change without keeping a copy."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

import torch
from torch import Tensor, nn

CONTAINERS = (dict, list, tuple, deque, set)
_INTEGER_TYPES = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}
"""Element size in bytes → the integer type of that size."""


def iter_leaves(value: Any, replace: Callable[[Any], Any] | None = None) -> Iterator[Any]:
    """Yield the values in Python's own nested containers, in order. Other mappings may read files, and stay closed.

    Args:
        replace: Converts each value first, such as an object to the dict of its attributes.
    """
    visited: dict[int, Any] = {}  # keeps each container alive, so that its id is not reused
    pending = [value]
    while pending:
        item = pending.pop()
        contents = item if replace is None else replace(item)
        if not isinstance(contents, CONTAINERS):
            yield contents
        elif id(item) not in visited:
            visited[id(item)] = item
            children = list(dict.values(contents) if isinstance(contents, dict) else contents)
            pending += reversed(children)


def is_plain_tensor(value: Any) -> bool:
    """Check for a dense tensor whose memory holds its values, unlike that of a quantized tensor."""
    if type(value) not in (Tensor, nn.Parameter):
        return False
    is_special = value.is_meta or value.is_quantized or value.is_nested or value.is_conj() or value.is_neg()
    return value.layout == torch.strided and not is_special


def read_checksums(tensors: Iterable[Tensor]) -> dict[int, int]:
    """Map the id of each dense tensor to the sum of its bit patterns. Waits once for each device."""
    sums_by_device: dict[torch.device, dict[int, Tensor]] = defaultdict(dict)
    for tensor in tensors:
        integer_type = _INTEGER_TYPES.get(tensor.element_size())
        if integer_type is not None and not tensor.is_sparse:
            bits = tensor.detach().view(integer_type)
            sums_by_device[tensor.device][id(tensor)] = bits.sum(dtype=integer_type).long()

    checksums: dict[int, int] = {}
    for sums in sums_by_device.values():
        values = torch.stack(list(sums.values())).tolist()
        checksums.update(zip(sums, values, strict=True))
    return checksums


def fingerprint(values: Iterable[Any], checksums: Mapping[int, int] | None = None) -> list[Any]:
    """Describe numbers and strings by their values, and other objects by their identities. Reads no tensor.

    A tensor also has its version counter, and its entry of `checksums`, which reveals a write through `.data`.
    """
    checksums = checksums or {}
    descriptions: list[Any] = []
    for value in values:
        if isinstance(value, Tensor):
            descriptions.append((id(value), value._version, checksums.get(id(value))))
        elif isinstance(value, float | int | str | None):
            descriptions.append(value if value == value else "nan")
        else:
            descriptions.append((id(value),))
    return descriptions
