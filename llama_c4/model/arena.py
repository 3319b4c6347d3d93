"""The arena: one flat [N, D] buffer for the parameters of N workers.

Row i holds all parameters of worker i, and every named parameter is a view of the buffer. A tensor with n elements
occupies the columns [offset, offset + n). Offsets are multiples of 64, and the padding between tensors stays zero.
Tensors with weight decay (two or more dimensions) come first, so an element-wise optimizer needs only two contiguous
column ranges. Gradients and optimizer moments are stored in separate buffers with the same layout. Any such [N, D]
buffer is called a storage.
"""

import copy
import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from llama_c4.config.errors import CheckpointError
from llama_c4.model.llama import Llama
from llama_c4.runtime.process_state import ignore_warning

ALIGNMENT = 64
"""Alignment in elements: 256 bytes of float32, a multiple of the cache line size and of the widest GPU load."""


@dataclass(frozen=True)
class ParameterSlice:
    """The first column and the per-worker shape of a tensor in the arena."""

    offset: int
    shape: tuple[int, ...]

    @property
    def size(self) -> int:
        """Number of elements, excluding padding."""
        return math.prod(self.shape)


@dataclass(frozen=True)
class ArenaLayout:
    """The column ranges of all tensors, shared by all storages and workers.

    Attributes:
        slices: Column range of each parameter name, tensors with weight decay first.
        decayed: Columns [0, decayed) hold the tensors with weight decay and their padding.
        width: Total number of columns D, including padding.
    """

    slices: Mapping[str, ParameterSlice]
    decayed: int
    width: int

    @classmethod
    def from_shapes(cls, shapes: Mapping[str, tuple[int, ...]]) -> ArenaLayout:
        """Lay out one worker's tensors in the given order, moving tensors with weight decay to the front."""
        in_order = sorted(shapes.items(), key=lambda item: len(item[1]) < 2)  # a stable sort
        slices: dict[str, ParameterSlice] = {}
        end = decayed = 0
        for name, shape in in_order:
            slices[name] = ParameterSlice(end, tuple(shape))
            padding = -slices[name].size % ALIGNMENT
            end += slices[name].size + padding
            if len(shape) >= 2:
                decayed = end
        return cls(slices, decayed, end)

    def view(self, storage: Tensor, name: str) -> Tensor:
        """Return a view of the named tensor for all workers, [N, *shape]."""
        columns = self.slices[name]
        return storage[:, columns.offset : columns.offset + columns.size].unflatten(1, columns.shape)

    def worker_views(self, storage: Tensor, index: int) -> dict[str, Tensor]:
        """Return views of one worker's tensors, by name."""
        return {name: self.view(storage, name)[index] for name in self.slices}

    def mean(self, storage: Tensor) -> dict[str, Tensor]:
        """Average each tensor over the workers, in the storage's dtype."""
        return {name: self.view(storage, name).mean(dim=0) for name in self.slices}

    def to_json(self) -> dict[str, Any]:
        """Convert the layout to plain values for a checkpoint."""
        return {
            "alignment": ALIGNMENT,
            "decayed": self.decayed,
            "width": self.width,
            "places": {name: [columns.offset, list(columns.shape)] for name, columns in self.slices.items()},
        }

    @classmethod
    def from_json(cls, value: Mapping[str, Any]) -> ArenaLayout:
        """Restore the layout from a checkpoint.

        Raises:
            CheckpointError: The layout is corrupt, or differs from what this version computes for the same shapes.
        """
        try:
            layout = cls.from_shapes({name: tuple(shape) for name, (_, shape) in value["places"].items()})
        except (KeyError, TypeError, ValueError) as error:
            raise CheckpointError(
                "the checkpoint's parameter layout is corrupt. Resume from an earlier checkpoint."
            ) from error
        if layout.to_json() != dict(value):
            raise CheckpointError("the checkpoint's parameter layout is incompatible with this version of llama_c4")
        return layout


class Arena:
    """Flat storage for the parameters and gradients of a model with a worker axis.

    Attributes:
        layout: Column range of each parameter.
        num_workers: Number of workers, N.
        parameters: [N, D]. Every parameter of the model is a view of it.
        gradients: [N, D]. Every parameter's `.grad` is a view of it.
    """

    def __init__(self, model: Llama) -> None:
        """Move the model's parameters into the arena, keeping their values. Moving or casting the model later fails.

        Raises:
            ValueError: The model has no worker axis, or is already in an arena.
        """
        if model.num_workers is None or model.is_in_arena:
            raise ValueError("Arena expects a model that has a worker axis and is not already in an arena")
        _ignore_layout_warning()

        self.model = model
        self.num_workers = model.num_workers
        self.layout = ArenaLayout.from_shapes({name: tuple(p.shape[1:]) for name, p in model.named_parameters()})
        embedding = model.embedding.weight
        shape = (self.num_workers, self.layout.width)
        self.parameters = torch.zeros(shape, dtype=embedding.dtype, device=embedding.device)
        self.gradients = torch.zeros(shape, dtype=embedding.dtype, device=embedding.device)

        for name, p in list(model.named_parameters()):
            arena_view = self.layout.view(self.parameters, name)
            with torch.no_grad():
                arena_view.copy_(p)
            path, _, leaf = name.rpartition(".")
            setattr(model.get_submodule(path), leaf, nn.Parameter(arena_view))
        self.clear_gradients()
        model.is_in_arena = True

    def worker_models(self) -> list[Llama]:
        """Return one model per worker, whose parameters and gradients are views of that worker's row."""
        return [self._worker_model(i) for i in range(self.num_workers)]

    def _worker_model(self, index: int) -> Llama:
        weights = self.layout.worker_views(self.parameters, index)
        gradients = self.layout.worker_views(self.gradients, index)

        # `deepcopy` uses memo[id(x)] instead of copying x, so the result shares its tensors with the arena.
        memo = {id(shared): shared for shared in (self.model.config, *self.model.buffers())}
        for name, p in self.model.named_parameters():
            row_parameter = nn.Parameter(weights[name])
            row_parameter.grad = gradients[name]
            memo[id(p)] = row_parameter
        model = copy.deepcopy(self.model, memo)
        model.num_workers = None
        return model

    def check(self) -> None:
        """Check that the model's parameters and gradients are still views of the arena.

        Raises:
            RuntimeError: A tensor was replaced, e.g. by `load_state_dict(assign=True)`, by moving a submodule or by
                setting a gradient to None.
        """
        for name, p in self.model.named_parameters():
            view = self.layout.view(self.parameters, name)
            grad = self.layout.view(self.gradients, name)
            if not (_is_same_view(p, view) and p.grad is not None and _is_same_view(p.grad, grad)):
                raise RuntimeError(
                    f"{name} is no longer a view of its flat buffer (arena): the model was moved or cast, or its "
                    "tensors were replaced. Copy values in place instead (load_state_dict without assign)."
                )

    def clear_gradients(self) -> None:
        """Zero all gradients, and reattach any `.grad` that is None."""
        self.gradients.zero_()
        for name, p in self.model.named_parameters():
            if p.grad is None:
                p.grad = self.layout.view(self.gradients, name)


def _is_same_view(a: Tensor, b: Tensor) -> bool:
    return a.data_ptr() == b.data_ptr() and a.stride() == b.stride() and a.shape == b.shape and a.dtype == b.dtype


def _ignore_layout_warning() -> None:
    """Silence autograd's warning about strided gradients: arena gradients are strided views by design."""
    ignore_warning("grad and param do not obey the gradient layout contract")
