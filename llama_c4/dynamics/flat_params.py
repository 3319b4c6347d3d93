"""Flat vectors over the parameters of one model, blocks of parameters, and float64 sums over them.

A vector [D] holds the tensors of a model one after another, in the order of `named_parameters` and without padding; the
tied embedding stands there once. A partition names blocks, each a group of tensors.

Letters: D parameters.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor, nn

from llama_c4.model.arena import ParameterSlice

Partition = Mapping[str, tuple[str, ...]]
"""Block → names of its tensors; no tensor belongs to two blocks."""

_CHUNK = 1 << 20
"""Elements that are widened to float64 at once, so that a sum costs no second vector."""


@dataclass(frozen=True)
class FlatLayout:
    """Where every tensor lies in a flat vector.

    Attributes:
        places: Name → offset and shape, in order.
        size: D.
    """

    places: Mapping[str, ParameterSlice]
    size: int

    @classmethod
    def of(cls, shapes: Mapping[str, Sequence[int]]) -> FlatLayout:
        """Lay out tensors in the given order."""
        places: dict[str, ParameterSlice] = {}
        end = 0
        for name, shape in shapes.items():
            places[name] = ParameterSlice(end, tuple(shape))
            end += places[name].size
        return cls(places, end)

    @classmethod
    def of_model(cls, model: nn.Module) -> FlatLayout:
        """Lay out the parameters of a model."""
        return cls.of({name: p.shape for name, p in model.named_parameters()})

    def view(self, vector: Tensor, name: str) -> Tensor:
        """One tensor of a vector [D], no copy."""
        place = self.places[name]
        return vector[place.offset : place.offset + place.size].view(place.shape)

    def views(self, vector: Tensor) -> list[Tensor]:
        """All tensors of a vector [D], in order, no copies."""
        return [self.view(vector, name) for name in self.places]

    def named_views(self, vector: Tensor) -> Iterator[tuple[str, Tensor]]:
        """(name, tensor) pairs of a vector [D], no copies."""
        return ((name, self.view(vector, name)) for name in self.places)

    def flatten(self, tensors: Sequence[Tensor] | Mapping[str, Tensor]) -> Tensor:
        """A new vector [D] of tensors in order, or by name.

        Raises:
            ValueError: other names or shapes than those of the layout.
        """
        if isinstance(tensors, Mapping):
            if tensors.keys() != self.places.keys():
                raise ValueError(f"tensors {sorted(tensors)} are not those of the layout, {sorted(self.places)}")
            tensors = [tensors[name] for name in self.places]
        shapes = [tuple(t.shape) for t in tensors]
        if shapes != [place.shape for place in self.places.values()]:
            raise ValueError(f"tensors of shapes {shapes} are not those of the layout")
        return torch.cat([t.detach().reshape(-1) for t in tensors])

    def masked(self, vector: Tensor, names: Sequence[str]) -> Tensor:
        """A copy of a vector [D] that is zero outside the named tensors."""
        kept = torch.zeros_like(vector)
        for name in names:
            self.view(kept, name).copy_(self.view(vector, name))
        return kept


def by_tensor(layout: FlatLayout) -> Partition:
    """Every tensor a block."""
    return {name: (name,) for name in layout.places}


def by_layer(layout: FlatLayout) -> Partition:
    """The tensors of a layer a block (`layers.3`); what belongs to no layer is named by its first word."""
    return _grouped(layout, lambda words: ".".join(words[: 2 if words[0] == "layers" else 1]))


def by_kind(layout: FlatLayout) -> Partition:
    """Tensors of the same role in all layers a block (`attention.wq.weight`)."""
    return _grouped(layout, lambda words: ".".join(words[2 if words[0] == "layers" else 0 :]))


def _grouped(layout: FlatLayout, block_of: Callable[[list[str]], str]) -> Partition:
    blocks: dict[str, tuple[str, ...]] = {}
    for name in layout.places:
        block = block_of(name.split("."))
        blocks[block] = (*blocks.get(block, ()), name)
    return blocks


def dot(a: Tensor, b: Tensor) -> float:
    """<a, b> of two tensors of one shape, products and sum in float64."""
    left, right = a.reshape(-1), b.reshape(-1)
    chunks = zip(left.split(_CHUNK), right.split(_CHUNK), strict=True)
    return math.fsum(float(x.double() @ y.double()) for x, y in chunks)


def norm(a: Tensor) -> float:
    """Euclidean norm of a tensor, sum in float64."""
    return math.sqrt(dot(a, a))


def block_dots(layout: FlatLayout, partition: Partition, a: Tensor, b: Tensor) -> dict[str, float]:
    """Block → <a, b> over its tensors, for vectors [D]; they add up to <a, b> where the partition is complete."""
    return {
        block: math.fsum(dot(layout.view(a, name), layout.view(b, name)) for name in names)
        for block, names in partition.items()
    }
