"""Find, wrap and follow the torch hooks of callbacks. A resume has only those of `on_train_start`."""

import sys
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch.nn.modules import module as torch_module
from torch.utils.hooks import RemovableHandle

from llama_c4.optim.optimizer import list_members
from llama_c4.runtime.torch_internals import SkipIfMissing
from llama_c4.trainer.callbacks.fingerprints import fingerprint, iter_leaves
from llama_c4.trainer.callbacks.rates import POST_HOOK_EVENT, STEP_EVENT

HookCall = Callable[[Callable[..., Any], Sequence[Any]], Any]
"""Given a hook and its arguments, calls it."""


@dataclass(frozen=True)
class WatchedHook:
    """Replaces a hook in torch's table, and passes it with its arguments to `call`."""

    function: Callable[..., Any]  # not `hook`, which would replace the attribute of torch's own wrapper
    call: HookCall

    def __call__(self, *args: Any) -> Any:
        return self.call(self.function, args)

    def __reduce__(self) -> tuple[Any, ...]:
        return partial, (self.function,)  # a pickled or copied model must not take the run along


@contextmanager
def record_hooks() -> Iterator[list[RemovableHandle]]:
    """Provide the handles of all hooks that the block registers.

    Only the handle's constructor sees every kind: no table lists the hooks on activations or autograd nodes.
    """
    handles: list[RemovableHandle] = []
    initialize = RemovableHandle.__init__

    def record(handle: RemovableHandle, *args: Any, **kwargs: Any) -> None:
        initialize(handle, *args, **kwargs)
        handles.append(handle)

    RemovableHandle.__init__ = record  # type: ignore[method-assign, assignment]
    try:
        yield handles
    finally:
        RemovableHandle.__init__ = initialize  # type: ignore[method-assign]


def replaces_value(result: Any, args: Sequence[Any], hook_id: int) -> bool:
    """Check whether a hook has returned anything other than None or the value that its result replaces."""
    owner = args[0]
    is_ignored = isinstance(owner, torch.optim.Optimizer) and not isinstance(result, tuple)  # as from a step post-hook
    if result is None or is_ignored:
        return False

    replaced = args[-1:]
    if _is_backward_hook(owner, hook_id):  # (module, grad_input, grad_output)
        replaced = args[1:2]
    elif type(args[-1]) is dict and isinstance(result, tuple):  # a pre-hook that gets (owner, args, kwargs)
        replaced = args[1:]
    return fingerprint(iter_leaves(result)) != fingerprint(iter_leaves(replaced))


def _is_backward_hook(owner: Any, hook_id: int) -> bool:
    with SkipIfMissing():
        if isinstance(owner, torch.nn.Module):
            return hook_id in owner._backward_hooks or hook_id in torch_module._global_backward_hooks
    return False


class CallbackHooks:
    """The hooks of each callback, by its config key."""

    def __init__(self, choose_call: Callable[[str, int, object], HookCall | None]) -> None:
        """Set up without any hooks.

        Args:
            choose_call: Given a callback's key, a hook's id and its table, returns what calls that hook. With None,
                torch calls it directly.
        """
        self._choose_call = choose_call
        self._start_hooks: dict[str, list[tuple[RemovableHandle, Any]]] = defaultdict(list)
        self._late_handles: dict[str, list[RemovableHandle]] = defaultdict(list)

    def add(self, key: str, handles: Sequence[RemovableHandle], *, is_start: bool) -> None:
        """Record and wrap a callback's new hooks. A model with hooks runs eagerly, so no wrapper is compiled."""
        for handle in filter(_is_registered, handles):
            table: Any = handle.hooks_dict_ref()
            hook = table[handle.id]
            if is_start:
                self._start_hooks[key].append((handle, hook))
            else:
                self._late_handles[key].append(handle)
            if (call := self._choose_call(key, handle.id, table)) is not None:
                table[handle.id] = WatchedHook(hook, call)

    def list_start_hooks(self, key: str) -> list[Any]:
        """List the functions that a callback has registered at its start. Their closures are part of its memory."""
        return [hook for _, hook in self._start_hooks[key]]

    def list_tables(self, key: str) -> list[object]:
        """List the tables in which a callback has registered hooks at its start."""
        return [table for handle, _ in self._start_hooks[key] if (table := handle.hooks_dict_ref()) is not None]

    def list_late_owners(self) -> list[str]:
        """List the callbacks with a hook from after their start that is still registered."""
        for handles in self._late_handles.values():
            handles[:] = filter(_is_registered, handles)
        return [key for key, handles in self._late_handles.items() if handles]

    def state_dict(self) -> dict[str, list[bool]]:
        """Describe which hooks from each callback's start are still registered."""
        return {key: [_is_registered(handle) for handle, _ in hooks] for key, hooks in self._start_hooks.items()}

    def restore(self, key: str, are_registered: Sequence[bool]) -> None:
        """Remove the hooks that a callback had removed, unless its start has registered others this time."""
        if len(are_registered) == len(self._start_hooks[key]):
            for (handle, _), is_registered in zip(self._start_hooks[key], are_registered, strict=True):
                if not is_registered:
                    handle.remove()

    def remove_all(self) -> None:
        """Remove every hook. A global one would otherwise change the next run of this process."""
        for hooks in self._start_hooks.values():
            for handle, _ in hooks:
                handle.remove()
        for handles in self._late_handles.values():
            for handle in handles:
                handle.remove()


def find_step_event(optimizer: torch.optim.Optimizer, table: object) -> str | None:
    """Name the event of a table of step hooks. Return None for any other table."""
    with SkipIfMissing():
        module = sys.modules["torch.optim.optimizer"]  # torch.optim hides it
        pre_tables = [module._global_optimizer_pre_hooks]
        post_tables = [module._global_optimizer_post_hooks]
        for member in (optimizer, *list_members(optimizer)):
            pre_tables.append(vars(member).get("_optimizer_step_pre_hooks"))
            post_tables.append(vars(member).get("_optimizer_step_post_hooks"))
        for event, tables in ((STEP_EVENT, pre_tables), (POST_HOOK_EVENT, post_tables)):
            if any(table is other for other in tables):
                return event
    return None


def list_forward_tables(model: torch.nn.Module) -> list[dict[int, Any]]:
    """List the tables of the hooks that are called in the model's forward pass."""
    tables = []
    with SkipIfMissing():
        tables += [torch_module._global_forward_pre_hooks, torch_module._global_forward_hooks]
        for module in model.modules():
            tables += [module._forward_pre_hooks, module._forward_hooks]
    return tables


def _is_registered(handle: RemovableHandle) -> bool:
    return handle.id in (handle.hooks_dict_ref() or ())
