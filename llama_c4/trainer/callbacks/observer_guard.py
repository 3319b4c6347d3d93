"""Fail a run whose observer changes the training. It would be pooled with runs that lack the observer."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from llama_c4.config.errors import TrainingError
from llama_c4.data.batch import Batch
from llama_c4.trainer.callbacks.hooks import CallbackHooks, HookCall, record_hooks, replaces_value
from llama_c4.trainer.callbacks.interface import TrainingContext
from llama_c4.trainer.callbacks.observer_check import Changes, ObserverCheck, differs
from llama_c4.trainer.callbacks.rates import STEP_EVENT
from llama_c4.training_plan import Update

NUM_THOROUGH_UPDATES = 3
"""All values are compared in this many updates after a start or a resume, and in each update before a validation."""


class ObserverGuard:
    """Calls the methods and hooks of observers, and rejects their changes. Create it before any callback runs.

    Attributes:
        hooks: The observers' hooks.
        is_tolerant: Whether to warn instead, because the run began before these checks and must still resume.
    """

    def __init__(
        self, model: nn.Module, optimizer: torch.optim.Optimizer, num_ranks: int, warn: Callable[[str, str], None]
    ) -> None:
        self._check = ObserverCheck(model, optimizer, num_ranks)
        self.is_tolerant = False
        self.hooks = CallbackHooks(self._choose_hook_call)
        self._called_hooks: set[int] = set()  # in this update
        self._warn = warn
        self._warned_names: set[str] = set()
        self._is_observing = False
        self._num_updates = 0
        # (observer, method or hook, part of the state) → whether it has changed, as a flag on the GPU
        self._deferred: dict[tuple[str, str, str], Tensor] = {}

    def start_update(self, update: Update) -> None:
        """Choose how many values to compare until the next update."""
        self._num_updates += 1
        self._called_hooks.clear()
        self.hooks.list_late_owners()  # forgets those that are gone
        self._check.reads_all_values = self._num_updates <= NUM_THOROUGH_UPDATES or update.ends_epoch

    def call(self, name: str, event: str, method: Callable[[TrainingContext], Any], context: TrainingContext) -> None:
        """Call an observer's method."""
        watch = self._check.watch(is_at_step=event == STEP_EVENT)
        with self._observe(name, is_start=event == "on_train_start"), watch as changes:
            method(context)
        self._reject_changes(name, event, changes)

    def compare_batch(self, name: str, event: str, context: TrainingContext, batch: Batch) -> None:
        """Compare an observer's copy of a batch with the original."""
        for copy, original in ((context.tokens, batch.tokens), (context.targets, batch.targets)):
            is_changed = not isinstance(copy, Tensor) or copy.device != original.device or differs(copy, original)
            self._reject_changes(name, event, [("batch", is_changed)])

    def reject_deferred_changes(self) -> None:
        """Reject the changes that only values on a GPU show. Waits for it, so call this where the run waits anyway."""
        for (name, source, part), is_changed in self._deferred.items():
            self._reject_changes(name, source, [(part, bool(is_changed))])
        self._deferred.clear()

    def reject(self, name: str, problem: str, hint: str | None = None) -> None:
        """Raise TrainingError for a callback's action. The default hint declares that the callback affects training."""
        hint = hint or (
            f"If that is intended, set callbacks.{name}.affects_training=true, which makes the callback part of the "
            "recipe."
        )
        if not self.is_tolerant:
            raise TrainingError(f"callbacks.{name}: {problem}. {hint}")
        if name not in self._warned_names:
            self._warned_names.add(name)
            self._warn(name, f"{problem}. This run continues only because an earlier version started it. {hint}")

    @contextmanager
    def _observe(self, name: str, *, is_start: bool = False) -> Iterator[None]:
        """Enclose an observer's code, and then watch the hooks that it has left."""
        self._is_observing = True
        try:
            with record_hooks() as handles:
                yield
        finally:
            self._is_observing = False
        self.hooks.add(f"callbacks.{name}", handles, is_start=is_start)

    def _choose_hook_call(self, key: str, hook_id: int, table: object) -> HookCall:
        return partial(self._call_hook, key.removeprefix("callbacks."), hook_id)

    def _call_hook(self, name: str, hook_id: int, hook: Callable[..., Any], args: Sequence[Any]) -> Any:
        # A hook of a pass or a step gets tensors or a tuple, unlike one on a state dict.
        is_training_hook = any(isinstance(arg, Tensor | tuple) for arg in args[:2])
        if self._is_observing or not is_training_hook:  # an observer may change the passes that it runs itself
            return hook(*args)

        # A pass has many hooks, so each is compared with the whole run only once, in a thorough update.
        is_first = self._check.reads_all_values and hook_id not in self._called_hooks
        self._called_hooks.add(hook_id)
        if isinstance(args[0], torch.optim.Optimizer):
            watch = self._check.watch(is_at_step=True)
        else:
            watch = self._check.watch_pass_hook(args, reads_run=is_first)
        with self._observe(name), watch as changes:
            result = hook(*args)
        source = f"its hook on the {type(args[0]).__name__}"
        self._reject_changes(name, source, changes)
        if replaces_value(result, args, hook_id):
            self.reject(name, f"{source} returned a new value instead of None")
        return result

    def _reject_changes(self, name: str, source: str, changes: Changes) -> None:
        changed_parts = []
        for part, is_changed in changes:
            if isinstance(is_changed, Tensor) and not is_changed.is_cpu:
                key = (name, source, part)
                self._deferred[key] = is_changed | self._deferred.get(key, False)
            elif is_changed and part not in changed_parts:
                changed_parts.append(part)
        if changed_parts:
            self.reject(name, f"{source} changed the {' and '.join(changed_parts)}")
