"""Call the methods and hooks of the callbacks that affect training, and follow what they change."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from llama_c4.optim.optimizer import list_members
from llama_c4.trainer.callbacks.hooks import (
    CallbackHooks,
    HookCall,
    find_step_event,
    list_forward_tables,
    replaces_value,
)
from llama_c4.trainer.callbacks.observer_check import ObserverCheck
from llama_c4.trainer.callbacks.rates import POST_HOOK_EVENT, CallbackRates
from llama_c4.trainer.callbacks.run_edits import RunEdits


class TrainingCalls:
    """The counterpart of `ObserverGuard`. Create it before a checkpoint is loaded or a callback runs.

    Attributes:
        rates: The groups' rates.
        hooks: The hooks of the callbacks that affect training.
        edits: What they have written into the run.
    """

    def __init__(
        self, model: nn.Module, optimizer: torch.optim.Optimizer, num_ranks: int, rates: CallbackRates
    ) -> None:
        self.rates = rates
        self.hooks = CallbackHooks(self._choose_hook_call)
        self.edits = RunEdits(model, optimizer)
        self._optimizer = optimizer
        self._is_in_call = False

        self._check = ObserverCheck(model, optimizer, num_ranks)
        self._forward_tables = {id(table): table for table in list_forward_tables(model)}
        self._forward_hook_owners: dict[int, str] = {}
        # The id of each forward hook that a validation has called → whether it has changed anything, maybe on a GPU
        self._changes_validation: dict[int, Tensor | bool] = {}

    def call(self, key: str, event: str, function: Callable[[], Any]) -> Any:
        """Call a method or a step hook of the callback with this config key, and record its changes."""
        self._is_in_call = True
        try:
            with self.edits.watch(key):
                result = function()
                self.rates.notice(event)
        finally:
            self._is_in_call = False
        return result

    def list_model_changes(self) -> list[str]:
        """Describe what the callbacks have left in the model, beyond its weights and buffers. Waits for the device.

        A forward hook does not count if validations have called it without any effect.
        """
        owners = set()
        for table in self._forward_tables.values():
            for hook_id in table.keys() & self._forward_hook_owners.keys():
                if self._changes_validation.get(hook_id, True):
                    owners.add(self._forward_hook_owners[hook_id])
        hooks = [f"a forward hook of {key}" for key in sorted(owners)]
        return hooks + self.edits.list_model_changes()

    def _choose_hook_call(self, key: str, hook_id: int, table: object) -> HookCall | None:
        if (event := find_step_event(self._optimizer, table)) is not None:
            return partial(self._call_step_hook, key, event)
        if id(table) in self._forward_tables:
            self._forward_hook_owners[hook_id] = key
            return partial(self._call_forward_hook, hook_id)
        return None

    def _call_step_hook(self, key: str, event: str, hook: Callable[..., Any], args: Sequence[Any]) -> Any:
        optimizer = args[0]
        is_own = any(optimizer is own for own in (self._optimizer, *list_members(self._optimizer)))
        if self._is_in_call or not is_own:  # a method may take a step, and a global hook sees every optimizer
            return hook(*args)
        if event == POST_HOOK_EVENT:
            self.rates.show_next(optimizer)
        return self.call(key, event, partial(hook, *args))

    def _call_forward_hook(self, hook_id: int, hook: Callable[..., Any], args: Sequence[Any]) -> Any:
        """Call a forward hook, and find out whether it changes a validation."""
        has_changed = self._changes_validation.get(hook_id, False)
        is_validation = not (torch.is_grad_enabled() or self._is_in_call)
        if has_changed is True or not is_validation:
            return hook(*args)

        is_first_call = hook_id not in self._changes_validation
        with self._check.watch_pass_hook(args, reads_run=is_first_call) as changes:
            result = hook(*args)
        for _, is_changed in changes:
            has_changed = has_changed | is_changed
        self._changes_validation[hook_id] = replaces_value(result, args, hook_id) or has_changed
        return result
