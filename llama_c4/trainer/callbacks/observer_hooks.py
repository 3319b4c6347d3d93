"""Find the torch hooks that a piece of code registers, and check whether a hook's result replaces a value."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch.nn.modules import module as torch_module
from torch.utils.hooks import RemovableHandle

from llama_c4.runtime.torch_internals import SkipIfMissing
from llama_c4.trainer.callbacks.fingerprints import fingerprint, iter_leaves


@dataclass(frozen=True)
class WatchedHook:
    """Replaces a hook in torch's table, and passes it with its arguments to `call`."""

    function: Callable[..., Any]  # not `hook`, which would replace the attribute of torch's own wrapper
    call: Callable[[Callable[..., Any], Sequence[Any]], Any]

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
