"""Call the user's callbacks from the training loop, write their metrics and checkpoint their state."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.utils.hooks import RemovableHandle

from llama_c4.config.errors import CheckpointError, TrainingError, did_you_mean
from llama_c4.data.batch import IGNORE_INDEX, Batch
from llama_c4.model.language_model import list_hook_tables
from llama_c4.optim.custom.state import KIND, StateCodec, UnsupportedState
from llama_c4.runtime.compilation import LossFunction
from llama_c4.runtime.seeding import fork_global_generators
from llama_c4.runtime.torch_internals import SkipIfMissing
from llama_c4.storage.metrics.records import Record
from llama_c4.storage.metrics.window import StepOutcome
from llama_c4.trainer.callback import Callback, TrainingContext
from llama_c4.trainer.single_model import SingleModelEngine
from llama_c4.training_plan import Progress, Update

STOPPED_BY = "stopped_by"
"""The key of a stop request in the runner's state."""
_CONTEXT_NAMES = tuple(field.name for field in dataclasses.fields(TrainingContext))
_AFTER_VALIDATION = ("on_validation_end", "on_train_end")
_INTEGER_TYPES = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}
"""Element size in bytes → the integer type of that size."""


@dataclass(frozen=True)
class NamedCallback:
    """A callback with its settings.

    Attributes:
        name: The name of its config entry, which is the `kind` of its records.
        class_path: Its target. Saved state is loaded only into a callback with the same name and target.
        affects_training: Whether it may change the weights, gradients, optimizer or batch.
    """

    name: str
    class_path: str
    callback: Any
    affects_training: bool

    def find_method(self, name: str) -> Callable[..., Any] | None:
        """Return a method, unless the callback lacks it or inherits the empty method of `Callback`."""
        method = getattr(self.callback, name, None)
        is_inherited = getattr(method, "__func__", None) is getattr(Callback, name)
        return None if is_inherited else method

    def encode_state(self, parameters: Sequence[Tensor]) -> Any:
        """Encode the state for a checkpoint; None if there is none. Tensors are restored to the parameters' device.

        Raises:
            TrainingError: The state contains a value that a checkpoint cannot hold.
        """
        if (state_dict := self.find_method("state_dict")) is None:
            return None
        try:
            return StateCodec(type(self.callback), parameters).encode(state_dict(), "state_dict()")
        except UnsupportedState as error:
            raise TrainingError(f"callbacks.{self.name}: {error}. Save tensors, numbers and containers.") from error

    def restore_state(self, encoded: Any, parameters: Sequence[Tensor]) -> None:
        """Load a result of `encode_state`.

        Raises:
            CheckpointError: The state cannot be restored safely.
        """
        if encoded is None or self.find_method("load_state_dict") is None:
            return
        try:
            codec = StateCodec(type(self.callback), parameters)
            state = codec.decode(encoded, self.callback.state_dict(), "state_dict()")
        except UnsupportedState as error:
            raise CheckpointError(f"callbacks.{self.name}: {error}. Rename the callback to drop its state.") from error
        self.callback.load_state_dict(state)


@dataclass(frozen=True)
class _WatchedHook:
    """A hook that calls `warn` if it returns anything other than None or the value that its result would replace.

    Attributes:
        replaced_index: The position of that value among the hook's arguments.
    """

    function: Callable[..., Any]  # not `hook`, which would replace the attribute of torch's own wrapper
    warn: Callable[[], None]
    replaced_index: int

    def __call__(self, *args: Any) -> Any:
        result = self.function(*args)
        if result is not None and result is not args[self.replaced_index]:
            self.warn()
        return result

    def __reduce__(self) -> tuple[Any, ...]:
        return partial, (self.function,)  # a pickled or copied model must not take the run along


class CallbackRunner:
    """The `Hooks` for a list of callbacks, and their checkpoint component.

    Each call has its own random stream, derived from the seed and the position. A callback's random numbers therefore
    neither change the run nor depend on interruptions.

    Attributes:
        stopped_by: The name of the callback that has set `should_stop`, or None. It is equal on all ranks.
        batch_callbacks: The names of the callbacks that can replace the micro-batches of the plan.
    """

    def __init__(
        self,
        callbacks: Sequence[NamedCallback],
        context: TrainingContext,
        engine: SingleModelEngine,
        progress: Progress,
        *,
        seed: int,
        log_record: Callable[[Record], None],
        log: Callable[[str], None],
        loss_function: LossFunction | None,
    ) -> None:
        self._callbacks = [(named, dataclasses.replace(context, logged={})) for named in callbacks]
        self._engine = engine
        self._progress = progress
        self._seed = seed
        self._context_length = context.config.model.context_length
        self._device = next(engine.model.parameters()).device
        self._log_record = log_record
        self._log = log
        self._model = engine.model  # reading `engine.model` again would select the training weights
        self._saved: Mapping[str, Any] = {}

        # Numbers such as dropout rates. Attributes that callbacks add later are their own.
        self._module_settings = _list_float_attributes(engine.model)

        self._started_update = 0
        self.stopped_by: str | None = None
        # The auxiliary losses are a callback too, but they neither stop a run nor modify gradients.
        intervening = [named for named in callbacks if named.affects_training and named.callback is not loss_function]
        self._can_stop = bool(intervening)
        self.batch_callbacks = [named.name for named in intervening if named.find_method("on_micro_batch_start")]
        self._observer_hook_ids: set[int] = set()
        self._replacing_observers: set[str] = set()
        self._checked_attributes: set[tuple[str, str]] = set()
        # (observer, event) → whether it has changed a batch of this update. The flags stay on the device until its end.
        self._batch_edits: dict[tuple[str, str], Tensor | bool] = {}

        self.loss_function = loss_function
        hooked = [named for named in callbacks if named.find_method("on_before_optimizer_step")]
        self.before_optimizer_step: Callable[[Update], None] | None = None
        if hooked:
            self.before_optimizer_step = lambda update: self._call("on_before_optimizer_step", update.number)
        self.modifies_gradients = any(named.affects_training for named in hooked)
        # Such a callback may modify gradients, and is not called on a rank without data.
        self.needs_local_gradients = any(named.find_method("on_micro_batch_end") is not None for named in intervening)

    def start_training(self) -> None:
        """Call `on_train_start`, and then restore the saved states, which replace whatever that call initialized.

        Raises:
            TrainingError: A callback's state cannot be saved.
        """
        for _, context in self._callbacks:
            context.is_resumed = self._progress.sequences > 0
        self._call("on_train_start", self._progress.update)

        parameters = list(self._model.parameters())
        for named, context in self._callbacks:
            entry = self._saved.get(named.name)
            if entry is None or entry["class_path"] != named.class_path:
                named.encode_state(parameters)  # fails now instead of at the first checkpoint
                continue
            named.restore_state(entry["state"], parameters)
            context.logged = {name: tuple(sums) for name, sums in entry["logged"].items()}
            if not _is_same_state(named.encode_state(parameters), entry["state"]):
                self._log(
                    f"warning: callbacks.{named.name}: state_dict() differs from the state that was just loaded. "
                    "load_state_dict is called after on_train_start, and must restore everything."
                )

        self._saved = {}
        self._agree_on_stop()
        if self._started_update <= self._progress.update:  # otherwise, the pending values belong to the current update
            self._write_records()

    @contextmanager
    def micro_batch(self, batch: Batch, update: Update) -> Iterator[Batch]:
        """Enclose the forward and backward pass of a micro-batch, and provide the batch that the callbacks leave."""
        if self._started_update < update.number:
            self._started_update = update.number
            self._call("on_update_start", update.number)
        if len(batch.tokens):
            batch = self._call_with_batch("on_micro_batch_start", update.number, batch)
            yield batch
            self._call_with_batch("on_micro_batch_end", update.number, batch)
        else:  # this rank has no share of the micro-step
            yield batch
        self._agree_on_stop()

    def end_update(self, update: Update, outcome: StepOutcome, lr: float) -> None:
        """Notify the callbacks of a finished update, and write the metrics that they logged during it."""
        for (name, event), is_edited in self._batch_edits.items():
            if is_edited:
                raise _build_change_error(name, event, ["batch"])
        self._batch_edits.clear()

        if any(named.find_method("on_update_end") or context.logged for named, context in self._callbacks):
            outcome.check()
            metrics = {"loss": float(outcome.loss), "grad_norm": float(outcome.grad_norm), "lr": lr}
            self._call("on_update_end", update.number, metrics=metrics)
            self._write_records()
        self._agree_on_stop()

    def end_probes(self, update: Update, records: Sequence[Record]) -> None:
        """Notify the callbacks if the records of this update include a validation."""
        for record in records:
            if record["kind"] == "validation":
                self._call("on_validation_end", update.number, metrics=record)
                self._write_records()
                self._agree_on_stop()

    def end_training(self, final_validation: Record) -> None:
        """Notify the callbacks that the run has finished."""
        self._call("on_train_end", self._progress.update, metrics=final_validation)
        self._write_records()

    def remove_observer_hooks(self) -> None:
        """Remove the hooks of the callbacks that only observe, so that they neither see nor affect later passes."""
        for hooks in list_hook_tables(self._model):
            for hook_id in hooks.keys() & self._observer_hook_ids:
                del hooks[hook_id]

    def _call(self, event: str, step: int, *, metrics: Record | None = None) -> None:
        """Call the method named `event`, such as "on_update_end", of every callback that defines it."""
        for named, context in self._callbacks:
            if named.find_method(event) is not None:
                context.tokens = context.targets = None
                self._call_method(named, context, event, step, metrics)

    def _call_with_batch(self, event: str, step: int, batch: Batch) -> Batch:
        """Call a method for micro-batches. Each callback gets the batch that the previous one has left."""
        for named, context in self._callbacks:
            if named.find_method(event) is None:
                continue
            context.tokens = batch.tokens
            context.targets = batch.targets
            is_user_callback = named.callback is not self.loss_function
            if is_user_callback:  # copies, because the stream and an optimizer's closure may use the tensors again
                context.tokens = batch.tokens.clone()
                context.targets = batch.targets.clone()
            self._call_method(named, context, event, step)
            if not named.affects_training:  # writes through `.numpy()` or `.data` show only in the values
                is_edited = _differs(context.tokens, batch.tokens) | _differs(context.targets, batch.targets)
                self._batch_edits[named.name, event] = is_edited | self._batch_edits.get((named.name, event), False)
            elif is_user_callback and event == "on_micro_batch_start":
                batch = _read_batch(named.name, context, batch)
        return batch

    def _call_method(
        self, named: NamedCallback, context: TrainingContext, event: str, step: int, metrics: Record | None = None
    ) -> None:
        if event in _AFTER_VALIDATION and not named.affects_training:
            self._engine.evaluation_model()  # selects the weights that the validation record describes
        else:
            self._engine.use_training_weights()
        context.step = step
        context.metrics = dict(metrics or {})

        method = getattr(named.callback, event)
        purpose = f"callback {named.name} {event}"
        with fork_global_generators(self._seed, purpose, self._progress.sequences, device=self._device):
            if named.affects_training:
                method(context)
            else:
                first_hook_id = RemovableHandle.next_id
                with self._require_unchanged(named, context, event):
                    method(context)
                self._watch_hooks(named.name, set(range(first_hook_id, RemovableHandle.next_id)))
        self._warn_about_ignored_attributes(named, context)

    def _watch_hooks(self, name: str, hook_ids: set[int]) -> None:
        """Record and wrap an observer's new hooks. A model with hooks runs eagerly, so no wrapper is compiled."""
        if not hook_ids:
            return
        self._observer_hook_ids.update(hook_ids)
        # A module's backward hook gets (module, grad_input, grad_output), and replaces grad_input.
        backward_ids: set[int] = set()
        with SkipIfMissing():
            for module in self._model.modules():
                backward_ids.update(module._backward_hooks)
        for hooks in list_hook_tables(self._model):
            for hook_id in hooks.keys() & hook_ids:
                replaced_index = 1 if hook_id in backward_ids else -1
                hooks[hook_id] = _WatchedHook(hooks[hook_id], partial(self._warn_about_hook, name), replaced_index)

    def _warn_about_hook(self, name: str) -> None:
        if name not in self._replacing_observers:
            self._replacing_observers.add(name)
            self._log(
                f"warning: callbacks.{name}: its hook returned a value, which replaces the model's own and can change "
                f"the loss. Return None, or set callbacks.{name}.affects_training=true, which makes the callback part "
                "of the recipe. To change the saved model too, subclass it."
            )

    def _agree_on_stop(self) -> None:
        """Share a stop request among the ranks, before any checkpoint can follow it. Does not wait for the device."""
        if not self._can_stop or self.stopped_by is not None:
            return
        ranks = self._engine.runtime.ranks
        names = [named.name for named, context in self._callbacks if named.affects_training and context.should_stop]
        if ranks.any(bool(names)):
            self.stopped_by = min(name for rank_names in ranks.gather(names) for name in rank_names)

    def _warn_about_ignored_attributes(self, named: NamedCallback, context: TrainingContext) -> None:
        """Warn once about an observer's stop request, and about each new attribute that looks like a misspelling."""
        for key, value in vars(context).items():
            is_ignored_stop = key == "should_stop" and not named.affects_training and value
            if key in _CONTEXT_NAMES and not is_ignored_stop:
                continue
            if (named.name, key) in self._checked_attributes:
                continue
            self._checked_attributes.add((named.name, key))

            if key == "should_stop":
                hint = f"set callbacks.{named.name}.affects_training=true, which makes the callback part of the recipe."
            else:  # other libraries call the flag stop_training or should_training_stop
                is_stop_flag = isinstance(value, bool) and "stop" in key.lower()
                hint = did_you_mean("should_stop" if is_stop_flag else key, _CONTEXT_NAMES, prefix="run.", cutoff=0.85)
            if hint:
                self._log(f"warning: callbacks.{named.name}: run.{key} has no effect on training; {hint}")

    @contextmanager
    def _require_unchanged(self, named: NamedCallback, context: TrainingContext, event: str) -> Iterator[None]:
        """Restore the train/eval mode after a call, and fail if it changed the training state.

        Such a run would otherwise be pooled with runs that lack the callback.
        """
        # Detecting writes through `.data` costs two passes over the weights, which is too much for every micro-batch.
        reads_values = context.tokens is None
        batch_tensors = [tensor for tensor in (context.tokens, context.targets) if tensor is not None]
        batch_versions = _fingerprint(batch_tensors, reads_values=False)
        modes = [(module, module.training) for module in self._model.modules()]
        before = self._describe_state(reads_values)
        yield
        for module, is_training in modes:
            module.training = is_training
        after = self._describe_state(reads_values)
        changed = [name for name in before if before[name] != after[name]]
        if batch_tensors:
            is_replaced = context.tokens is not batch_tensors[0] or context.targets is not batch_tensors[1]
            if is_replaced or _fingerprint(batch_tensors, reads_values=False) != batch_versions:
                changed.append("batch")
        if changed:
            raise _build_change_error(named.name, event, changed)

    def _describe_state(self, reads_values: bool) -> dict[str, Any]:
        """Summarize everything that an observing callback must not change, under the names that the error uses."""
        model = self._model
        parameters = list(model.parameters())
        gradients = [p.grad for p in parameters if p.grad is not None]
        hyperparameters = []
        for group in self._engine.optimizer.param_groups:
            numbers = {key: value for key, value in group.items() if isinstance(value, float | int | tuple)}
            hyperparameters.append(numbers)

        return {
            "weights": _fingerprint(parameters, reads_values),
            "gradients": _fingerprint(gradients, reads_values),
            "buffers": _fingerprint(list(model.buffers()), reads_values=False),
            "modules' attributes": [repr(vars(module).get(key)) for module, key in self._module_settings],
            "requires_grad flags": [p.requires_grad for p in parameters],
            "optimizer's hyperparameters": hyperparameters,
        }

    def _write_records(self) -> None:
        position = {"update": self._progress.update, "targets": self._progress.sequences * self._context_length}
        for named, context in self._callbacks:
            means = {name: total / weight for name, (total, weight) in context.logged.items() if weight}
            context.logged.clear()
            if means:
                self._log_record({"kind": named.name, **position, **means})

    def state_dict(self) -> dict[str, Any]:
        """Return each callback's state, and the metrics that it has logged in an unfinished update."""
        entries: dict[str, dict[str, Any]] = {}
        for named, context in self._callbacks:
            entries[named.name] = {
                "class_path": named.class_path,
                "state": named.encode_state(list(self._model.parameters())),
                "logged": {name: list(sums) for name, sums in context.logged.items()},
            }
        return {"started_update": self._started_update, "callbacks": entries, STOPPED_BY: self.stopped_by}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Keep a saved state for `start_training`. Callbacks may be added and removed when a run resumes."""
        self._started_update = state["started_update"]
        self._saved = state["callbacks"]
        self.stopped_by = state.get(STOPPED_BY)

    def get_loaded_state(self) -> dict[str, Any]:
        """Return the state that `load_state_dict` has kept, to send it to other ranks before `start_training`."""
        return {"started_update": self._started_update, "callbacks": self._saved, STOPPED_BY: self.stopped_by}


def _build_change_error(name: str, event: str, changed: Sequence[str]) -> TrainingError:
    return TrainingError(
        f"callbacks.{name}: {event} changed the {' and '.join(changed)}. If that is intended, set "
        f"callbacks.{name}.affects_training=true, which makes the callback part of the recipe."
    )


def _differs(copy: Tensor, original: Tensor) -> Tensor | bool:
    """Check whether a copy has changed, without waiting for the device."""
    return copy.shape != original.shape or (copy != original).any()


def _read_batch(name: str, context: TrainingContext, original: Batch) -> Batch:
    """Return the batch that a callback has left, with its targets counted again. Waits for the device.

    Raises:
        TrainingError: The tokens and targets do not form a batch.
    """
    device = original.tokens.device
    tensors = []
    for key in ("tokens", "targets"):
        value = getattr(context, key)
        if not isinstance(value, Tensor) or value.dtype != torch.int64 or value.dim() != 2 or not value.numel():
            actual = f"{value.dtype} {list(value.shape)}" if isinstance(value, Tensor) else f"a {type(value).__name__}"
            raise TrainingError(
                f"callbacks.{name}: on_micro_batch_start left run.{key} as {actual}; expected a non-empty int64 tensor "
                f"[B, T]. To leave tokens out of the loss, set their targets to {IGNORE_INDEX}."
            )
        tensors.append(value.to(device).contiguous())

    tokens, targets = tensors
    if tokens.shape != targets.shape:
        raise TrainingError(
            f"callbacks.{name}: on_micro_batch_start left run.tokens with shape {list(tokens.shape)} and run.targets "
            f"with shape {list(targets.shape)}; expected equal shapes. Slice both alike."
        )
    num_targets = int((targets != IGNORE_INDEX).sum())
    return dataclasses.replace(original, tokens=tokens, targets=targets, num_targets=num_targets)


def _list_float_attributes(model: torch.nn.Module) -> list[tuple[torch.nn.Module, str]]:
    """List the float attributes of all modules, such as (dropout, "p")."""
    attributes: list[tuple[torch.nn.Module, str]] = []
    for module in model.modules():
        for key, value in vars(module).items():
            if type(value) is float:
                attributes.append((module, key))
    return attributes


def _is_same_state(first: Any, second: Any) -> bool:
    """Compare two encoded states. NaN equals NaN."""
    if isinstance(first, Tensor) and isinstance(second, Tensor):
        if first.shape != second.shape:
            return False
        is_equal = torch.isclose(first.cpu(), second.cpu().to(first.dtype), rtol=0, atol=0, equal_nan=True)
        return bool(is_equal.all())
    if isinstance(first, dict) and isinstance(second, dict):
        if first.get(KIND) in ("set", "frozenset"):  # their order differs between processes
            return first[KIND] == second.get(KIND)
        return first.keys() == second.keys() and all(_is_same_state(first[key], second[key]) for key in first)
    if isinstance(first, list | tuple) and isinstance(second, list | tuple):
        return len(first) == len(second) and all(map(_is_same_state, first, second))
    return repr(first) == repr(second)


def _fingerprint(tensors: Sequence[Tensor], reads_values: bool) -> list[Any]:
    """Describe tensors by their identities and version counters and, optionally, the sums of their bit patterns."""
    versions = [(id(tensor), tensor._version) for tensor in tensors]
    if not (reads_values and tensors):
        return versions
    dense = [tensor.detach() for tensor in tensors if not tensor.is_sparse]
    bits = [tensor.view(_INTEGER_TYPES[tensor.element_size()]) for tensor in dense]
    checksums = torch.stack([values.sum(dtype=values.dtype).long() for values in bits])
    return [*versions, *checksums.tolist()]
