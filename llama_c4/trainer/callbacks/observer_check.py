"""Find out whether a callback that only observes has changed the training state, without waiting for the device."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from operator import is_
from typing import Any

import torch
from torch import Tensor, nn

from llama_c4.model.ops.linear import is_transformed
from llama_c4.optim.group_options import select_options
from llama_c4.optim.optimizer import list_members
from llama_c4.trainer.callbacks.fingerprints import fingerprint, iter_leaves, omit_versions, summarize_values

Changes = list[tuple[str, Tensor | bool]]
"""Parts of the training state, each with whether it has changed. A flag that is a tensor is still on its device."""
_Parts = dict[str, list[Any]]
"""The name of a part of the training state, as an error uses it → its values."""


class ObserverCheck:
    """Compares the model and the optimizer before and after a call.

    Identities and version counters reveal every change except a write through `.data` or NumPy, or to an inference
    tensor. A sample of each tensor reveals such a write if it changes most elements. A write that leaves the
    checksums as they were is no change, and that part has checksums from then on. Without checksums every write counts,
    because samples miss a sparse one.

    Attributes:
        reads_all_values: Whether to compare a checksum of each tensor too, which costs two passes over it.
    """

    def __init__(self, model: nn.Module, optimizer: torch.optim.Optimizer, num_ranks: int) -> None:
        self.reads_all_values = True
        self._rewritten_parts: set[str] = set()
        self._model = model
        self._parameters = list(model.parameters())
        self._optimizer = optimizer
        self._num_ranks = num_ranks
        # Numbers such as dropout rates. Attributes that callbacks add later are their own.
        self._float_names: dict[nn.Module, list[str]] = {}
        for module in model.modules():
            self._float_names[module] = [key for key, value in vars(module).items() if type(value) is float]

    @contextmanager
    def watch(self, *, is_at_step: bool) -> Iterator[Changes]:
        """Enclose a method or a step hook, and restore the train/eval mode. The provided list then has its changes.

        Args:
            is_at_step: Whether the update's gradients are complete. They then have checksums in every update, because
                measuring their norm with `clip_grad_norm_` rewrites them.
        """
        summed_parts = self._rewritten_parts | {"gradients"} if is_at_step else self._rewritten_parts
        modes = [(module, module.training) for module in self._model.modules()]
        changes: Changes = []
        with self._compare(self._list_all_parts, changes, summed_parts):
            yield changes
            for module, is_training in modes:
                if module.training != is_training:
                    module.training = is_training

    @contextmanager
    def watch_pass_hook(self, args: Sequence[Any], *, reads_run: bool) -> Iterator[Changes]:
        """Enclose a hook of a forward or backward pass. The provided list then has its changes.

        Args:
            args: The hook's arguments.
            reads_run: Whether to compare samples of the whole run too, and not only the hook's module, its arguments
                and the groups' options.
        """
        changes: Changes = []
        rest = self._compare(self._list_unhooked_parts, changes, None) if reads_run else nullcontext()
        options = self._list_assigned_options()
        with self._compare(lambda: self._list_hooked_parts(args), changes, self._rewritten_parts), rest:
            yield changes
        new_options = self._list_assigned_options()
        is_same = len(new_options) == len(options) and all(map(is_, new_options, options, strict=True))
        if not is_same and fingerprint(new_options) != fingerprint(options):
            changes.append(("optimizer's hyperparameters", True))

    @contextmanager
    def _compare(
        self, list_parts: Callable[[], _Parts], changes: Changes, always_summed: set[str] | None
    ) -> Iterator[None]:
        """Compare the parts around a block.

        Args:
            always_summed: The parts that have checksums even without `reads_all_values`. None reads only samples.
        """
        reads_values = not is_transformed()  # no tensor may leave a `torch.func` transform
        old_parts = list_parts()  # keeps the identities from being reused
        summed_parts: set[str] = set()
        if reads_values and always_summed is not None:
            summed_parts = set(old_parts if self.reads_all_values else always_summed)

        def describe(name: str, values: list[Any]) -> tuple[list[Any], dict[Any, Tensor]]:
            return fingerprint(values), summarize_values(values if reads_values else [], name in summed_parts)

        before = {name: describe(name, values) for name, values in old_parts.items()}
        yield
        for name, values in list_parts().items():
            old_fingerprint, old_summaries = before[name]
            new_fingerprint, new_summaries = describe(name, values)
            is_changed = new_fingerprint != old_fingerprint
            if is_changed and name in summed_parts and name != "arguments":  # autograd rejects a rewritten activation
                self._rewritten_parts.add(name)
                is_changed = omit_versions(new_fingerprint) != omit_versions(old_fingerprint)
            if is_changed or new_summaries.keys() != old_summaries.keys():
                changes.append((name, True))
            else:
                changes += [(name, differs(old, new_summaries[key])) for key, old in old_summaries.items()]

    def _list_all_parts(self) -> _Parts:
        parts = self._list_module_parts(self._model)
        states = [list(getattr(member, "state", {}).values()) for member in list_members(self._optimizer)]
        return parts | {
            "gradients": [p.grad for p in parts["weights"]],
            "requires_grad flags": [p.requires_grad for p in parts["weights"]],
            "optimizer's hyperparameters": self._list_options(),
            "optimizer's state": list(iter_leaves(states)),
        }

    def _list_hooked_parts(self, args: Sequence[Any]) -> _Parts:
        owner = args[0]
        parts = self._list_module_parts(owner) if isinstance(owner, nn.Module) else {}
        if isinstance(owner, nn.Parameter):
            parts["gradients"] = [owner.grad]
        tensors = [value for value in iter_leaves(args) if isinstance(value, Tensor)]
        return parts | {"arguments": tensors, "requires_grad flags": [tensor.requires_grad for tensor in tensors]}

    def _list_unhooked_parts(self) -> _Parts:
        return {
            "weights": self._parameters,
            # With several ranks, another thread may be reducing the gradients.
            "gradients": [p.grad for p in self._parameters if self._num_ranks == 1],
            "requires_grad flags": [p.requires_grad for p in self._parameters],
            "optimizer's hyperparameters": self._list_options(),
        }

    def _list_module_parts(self, root: nn.Module) -> _Parts:
        attributes: list[Any] = []
        for module in root.modules():
            attributes.append(module.training)
            attributes += [vars(module).get(key) for key in self._float_names.get(module, ())]
        return {"weights": list(root.parameters()), "buffers": list(root.buffers()), "modules' attributes": attributes}

    def _list_assigned_options(self) -> list[Any]:
        """List the groups' values without opening them, which is fast enough for each hook of a pass."""
        values: list[Any] = []
        for group in self._optimizer.param_groups:
            values += group.values()
        return values

    def _list_options(self) -> list[Any]:
        options: list[Any] = []
        for member in list_members(self._optimizer):
            options += [[len(group["params"]), select_options(group)] for group in member.param_groups]
        return list(iter_leaves(options))


def differs(first: Tensor, second: Tensor) -> Tensor | bool:
    """Compare two tensors without waiting for the device."""
    return first.shape != second.shape or (first != second).any()
