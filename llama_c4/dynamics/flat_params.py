"""Flat parameter vectors, partitions of the parameters into blocks, and float64 inner products.

A flat vector [D] concatenates a model's trainable tensors in `named_parameters` order without padding. A tied embedding
appears once. A partition groups the tensors into named blocks.

Notation: D = number of parameters.
"""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

import torch
from torch import Tensor, nn

from llama_c4.model.arena import ParameterSlice

Partition = Mapping[str, tuple[str, ...]]
"""Block name → names of its tensors. Blocks are disjoint."""

_CHUNK_SIZE = 1 << 20
"""Number of elements cast to float64 at a time, so that an inner product does not allocate a full-size copy."""


@dataclass(frozen=True)
class FlatLayout:
    """Offset and shape of each tensor in a flat vector.

    Attributes:
        slices: Offset and shape by tensor name, in order.
        size: D.
    """

    slices: Mapping[str, ParameterSlice]
    size: int

    @classmethod
    def from_shapes(cls, shapes: Mapping[str, Sequence[int]]) -> FlatLayout:
        """Lay out tensors in the given order."""
        slices: dict[str, ParameterSlice] = {}
        end = 0
        for name, shape in shapes.items():
            slices[name] = ParameterSlice(end, tuple(shape))
            end += slices[name].size
        return cls(slices, end)

    @classmethod
    def from_model(cls, model: nn.Module) -> FlatLayout:
        """Lay out the trainable parameters of a model."""
        return cls.from_shapes({name: p.shape for name, p in model.named_parameters() if p.requires_grad})

    def view(self, vector: Tensor, name: str) -> Tensor:
        """Return a view of one tensor in a flat vector [D]."""
        tensor_slice = self.slices[name]
        return vector[tensor_slice.offset : tensor_slice.offset + tensor_slice.size].view(tensor_slice.shape)

    def views(self, vector: Tensor) -> list[Tensor]:
        """Return views of all tensors in a flat vector [D], in order."""
        return [self.view(vector, name) for name in self.slices]

    def named_views(self, vector: Tensor) -> Iterator[tuple[str, Tensor]]:
        """Yield a (name, view) pair for each tensor in a flat vector [D]."""
        return ((name, self.view(vector, name)) for name in self.slices)

    def flatten(self, tensors: Sequence[Tensor] | Mapping[str, Tensor]) -> Tensor:
        """Concatenate tensors, given in order or by name, into a new flat vector [D].

        Raises:
            ValueError: The names or shapes do not match the layout.
        """
        if isinstance(tensors, Mapping):
            if tensors.keys() != self.slices.keys():
                raise ValueError(f"tensor names {sorted(tensors)} do not match the layout: {sorted(self.slices)}")
            tensors = [tensors[name] for name in self.slices]
        shapes = [tuple(t.shape) for t in tensors]
        if shapes != [tensor_slice.shape for tensor_slice in self.slices.values()]:
            raise ValueError(f"tensor shapes {shapes} do not match the layout")
        return torch.cat([t.detach().to_dense().reshape(-1) for t in tensors])

    def masked(self, vector: Tensor, names: Sequence[str]) -> Tensor:
        """Return a copy of a flat vector [D] that is zero outside the named tensors."""
        result = torch.zeros_like(vector)
        for name in names:
            self.view(result, name).copy_(self.view(vector, name))
        return result


def by_tensor(layout: FlatLayout) -> Partition:
    """Partition the parameters into one block per tensor."""
    return {name: (name,) for name in layout.slices}


def by_layer(layout: FlatLayout) -> Partition:
    """Partition the parameters by layer (`layers.3`). Other tensors are grouped by their module."""

    def get_layer_name(parts: list[str]) -> str:
        module_end = max(1, len(parts) - 1)
        end = _find_layer_end(parts) or module_end
        return ".".join(parts[:end])

    return _group_tensors(layout, get_layer_name)


def by_kind(layout: FlatLayout) -> Partition:
    """Partition the parameters by their role across layers (`attention.wq.weight`)."""

    def get_role_name(parts: list[str]) -> str:
        within_layer = parts[_find_layer_end(parts) :]
        # Nothing follows the index of an `nn.ParameterList` entry, so `scales.0` has the role `scales`.
        return ".".join(within_layer or parts[:-1] or parts)

    return _group_tensors(layout, get_role_name)


def _find_layer_end(parts: list[str]) -> int:
    """Count the name components up to the first index, which `nn.ModuleList` gives its layers; 0 if there is none."""
    for position, part in enumerate(parts, start=1):
        if part.isdigit():
            return position
    return 0


def _group_tensors(layout: FlatLayout, get_block_name: Callable[[list[str]], str]) -> Partition:
    blocks: dict[str, tuple[str, ...]] = {}
    for name in layout.slices:
        block_name = get_block_name(name.split("."))
        blocks[block_name] = (*blocks.get(block_name, ()), name)
    return blocks


def dot(a: Tensor, b: Tensor) -> float:
    """Compute the inner product of two tensors of the same shape in float64."""
    a_chunks = a.reshape(-1).split(_CHUNK_SIZE)
    b_chunks = b.reshape(-1).split(_CHUNK_SIZE)
    return math.fsum(float(x.double() @ y.double()) for x, y in zip(a_chunks, b_chunks, strict=True))


def norm(a: Tensor) -> float:
    """Compute the Euclidean norm of a tensor in float64."""
    return math.sqrt(dot(a, a))


def block_dots(layout: FlatLayout, partition: Partition, a: Tensor, b: Tensor) -> dict[str, float]:
    """Compute <a, b> of flat vectors [D] for each block. The values sum to <a, b> if the blocks cover all tensors."""
    dots = {}
    for block, names in partition.items():
        tensor_dots = [dot(layout.view(a, name), layout.view(b, name)) for name in names]
        dots[block] = math.fsum(tensor_dots)
    return dots


@contextmanager
def swap_weights(parameters: Sequence[nn.Parameter], layout: FlatLayout, weights: Tensor) -> Iterator[None]:
    """Temporarily load flat weights [D] into the parameters. They are restored bit-exactly, even after an error."""

    @torch.no_grad()
    def load(values: Sequence[Tensor]) -> None:
        for p, value in zip(parameters, values, strict=True):
            p.copy_(value)

    originals = [p.detach().clone() for p in parameters]
    try:
        load(layout.views(weights))
        yield
    finally:
        load(originals)
