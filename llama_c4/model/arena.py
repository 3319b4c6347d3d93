"""The arena: the parameters of N packed workers in one matrix, and every named parameter a view of it.

A storage is [N, D]: row i holds all of worker i. A tensor of n elements takes the columns [offset, offset + n), and the
next one begins at a multiple of 64 elements; what lies between is padding, which stays zero. Tensors that weight decay
applies to (two or more dimensions) come first, so that an element-wise optimizer works on two runs of columns. The
gradients lie in a second storage of the same layout; an optimizer keeps its moments in more of them.

Letters: N workers, D columns.
"""

from __future__ import annotations

import copy
import math
import warnings
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from llama_c4.config.errors import CheckpointError
from llama_c4.model.llama import Llama
from llama_c4.runtime.process_state import remove_if_present, undo_after_call

ALIGNMENT = 64
"""Elements: 256 bytes of float32, a whole number of cache lines and of the widest loads of a GPU."""


@dataclass(frozen=True)
class ParameterSlice:
    """Where a tensor of one worker lies: its columns from `offset` on, and its shape."""

    offset: int
    shape: tuple[int, ...]

    @property
    def size(self) -> int:
        """Elements, without padding."""
        return math.prod(self.shape)


@dataclass(frozen=True)
class ArenaLayout:
    """Columns of every tensor, the same for all storages and workers.

    Attributes:
        places: Name → place, decayed tensors first.
        decayed: Columns of the decayed tensors, padding included: [0, decayed).
        width: D, padding included.
    """

    places: Mapping[str, ParameterSlice]
    decayed: int
    width: int

    @classmethod
    def of(cls, shapes: Mapping[str, tuple[int, ...]]) -> ArenaLayout:
        """Lay out tensors of one worker, in the given order but decayed ones first."""
        in_order = sorted(shapes.items(), key=lambda item: len(item[1]) < 2)  # stable
        places: dict[str, ParameterSlice] = {}
        end = decayed = 0
        for name, shape in in_order:
            places[name] = ParameterSlice(end, tuple(shape))
            end += -(-places[name].size // ALIGNMENT) * ALIGNMENT
            if len(shape) >= 2:
                decayed = end
        return cls(places, decayed, end)

    def view(self, storage: Tensor, name: str) -> Tensor:
        """The tensor of all workers: [N, *shape], no copy."""
        place = self.places[name]
        return storage[:, place.offset : place.offset + place.size].unflatten(1, place.shape)

    def worker(self, storage: Tensor, index: int) -> dict[str, Tensor]:
        """Name → tensor of one worker, no copies."""
        return {name: self.view(storage, name)[index] for name in self.places}

    def mean(self, storage: Tensor) -> dict[str, Tensor]:
        """Name → arithmetic mean over the workers, in the storage's own precision."""
        return {name: self.view(storage, name).mean(dim=0) for name in self.places}

    def to_json(self) -> dict[str, Any]:
        """Plain values, for a checkpoint."""
        return {
            "alignment": ALIGNMENT,
            "decayed": self.decayed,
            "width": self.width,
            "places": {name: [place.offset, list(place.shape)] for name, place in self.places.items()},
        }

    @classmethod
    def from_json(cls, value: Mapping[str, Any]) -> ArenaLayout:
        """The layout that a checkpoint describes.

        Raises:
            CheckpointError: it is not one that this version makes: other places than the rule gives.
        """
        try:
            layout = cls.of({name: tuple(shape) for name, (_, shape) in value["places"].items()})
        except (KeyError, TypeError, ValueError) as error:
            raise CheckpointError("the checkpoint's arena layout is damaged") from error
        if layout.to_json() != dict(value):
            raise CheckpointError("the checkpoint's arena has another layout than this version lays out")
        return layout


class Arena:
    """Parameters and gradients of a model with a worker axis, moved into two storages.

    Attributes:
        layout: Where everything lies.
        num_workers: N.
        parameters, gradients: [N, D]; every parameter and its `.grad` is a view.
    """

    def __init__(self, model: Llama) -> None:
        """Move the parameters of a model; it keeps its values, and cannot be moved or cast afterwards.

        Raises:
            ValueError: the model has no worker axis, or lies in an arena already.
        """
        if model.num_workers is None or model.is_bound:
            raise ValueError("an arena takes a model with a worker axis that lies in no arena yet")
        _ignore_layout_warning()
        self.model, self.num_workers = model, model.num_workers
        self.layout = ArenaLayout.of({name: tuple(p.shape[1:]) for name, p in model.named_parameters()})
        like = model.embedding.weight
        self.parameters, self.gradients = (
            torch.zeros(self.num_workers, self.layout.width, dtype=like.dtype, device=like.device) for _ in range(2)
        )
        for name, p in list(model.named_parameters()):
            view = self.layout.view(self.parameters, name)
            with torch.no_grad():
                view.copy_(p)
            _replace(model, name, nn.Parameter(view))
        self.clear_gradients()
        model.is_bound = True

    def worker_models(self) -> list[Llama]:
        """Every worker as an ordinary model, whose parameters and gradients are views of its row."""
        return [self._worker_model(i) for i in range(self.num_workers)]

    def _worker_model(self, index: int) -> Llama:
        shared = {id(part): part for part in (self.model.config, *self.model.buffers())}
        rows, gradients = (self.layout.worker(s, index) for s in (self.parameters, self.gradients))
        for name, p in self.model.named_parameters():
            shared[id(p)] = own = nn.Parameter(rows[name])
            own.grad = gradients[name]
        model = copy.deepcopy(self.model, shared)
        model.num_workers = None
        return model

    def check(self) -> None:
        """Make sure that the parameters and gradients of the model are still those of the arena.

        Raises:
            RuntimeError: something took their place: an assigned state, a moved part, a gradient set to None.
        """
        for name, p in self.model.named_parameters():
            own, grad = self.layout.view(self.parameters, name), self.layout.view(self.gradients, name)
            if not (_same_memory(p, own) and p.grad is not None and _same_memory(p.grad, grad)):
                raise RuntimeError(
                    f"{name} no longer lies in its arena: the model was moved, cast or given other tensors; copy "
                    "values into it instead (load_state_dict without assign)"
                )

    def clear_gradients(self) -> None:
        """Zero all gradients, and attach them where they are not."""
        self.gradients.zero_()
        for name, p in self.model.named_parameters():
            if p.grad is None:
                p.grad = self.layout.view(self.gradients, name)


def _replace(model: nn.Module, name: str, parameter: nn.Parameter) -> None:
    path, _, leaf = name.rpartition(".")
    setattr(model.get_submodule(path), leaf, parameter)


def _same_memory(a: Tensor, b: Tensor) -> bool:
    return a.data_ptr() == b.data_ptr() and a.stride() == b.stride() and a.shape == b.shape and a.dtype == b.dtype


def _ignore_layout_warning() -> None:
    """Silence autograd's warning about strided gradients: arena gradients are strided views by design."""
    previous = list(warnings.filters)
    warnings.filterwarnings("ignore", message="grad and param do not obey the gradient layout contract")
    if warnings.filters[0] not in previous:
        undo_after_call(remove_if_present, warnings.filters, warnings.filters[0])
