"""Save and restore what callbacks remember on each rank: their `state_dict` and the group options that they changed."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, cast

from torch import Tensor

from llama_c4.config.errors import CheckpointError, TrainingError
from llama_c4.config.formatting import format_count
from llama_c4.optim.custom.state import StateCodec, UnsupportedState, is_same_state
from llama_c4.trainer.aux_losses import AuxLosses
from llama_c4.trainer.callback import Callback
from llama_c4.trainer.fingerprints import iter_leaves
from llama_c4.trainer.option_edits import OptionEdits, SavedOption
from llama_c4.trainer.rank_states import State, add_other_ranks, select_rank
from llama_c4.trainer.single_model import SingleModelEngine
from llama_c4.trainer.unsaved_state import UnsavedState, defines_state_dict

BRANCH_CHANGES = "branch_changes"
"""The entry of a parent's state that lists the keys of the settings that its branch changes."""
_STATE_DICT_HINT = (
    "Define state_dict and load_state_dict. If no result depends on it, a state_dict that returns {} and an empty "
    "load_state_dict silence this warning."
)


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

    @property
    def key(self) -> str:
        """Its section of the config."""
        return "aux_losses" if isinstance(self.callback, AuxLosses) else f"callbacks.{self.name}"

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


class CallbackStates:
    """Collects and restores the callbacks' states, and warns of anything that a resume loses.

    A callback's group options are restored together or not at all. They are not if it has no `state_dict` and has lost
    an attribute: a schedule that reads its base from the groups in its first call must then find the initial value.
    """

    def __init__(
        self,
        callbacks: Sequence[NamedCallback],
        engine: SingleModelEngine,
        option_edits: OptionEdits,
        warn: Callable[[str], None],
    ) -> None:
        """Set up without communicating. `warn` reports each message once."""
        self._callbacks = callbacks
        self._model = engine.model
        self._ranks = engine.runtime.ranks
        self._option_edits = option_edits
        self._warn = warn

        owners: dict[str, Any] = {}
        for named in callbacks:
            if isinstance(named.callback, AuxLosses):
                owners |= named.callback.list_functions()
            elif named.affects_training:
                owners[named.key] = named.callback
        self._unsaved_state = UnsavedState(owners, engine.model, engine.optimizer)
        self._reported_owners: set[str] = set()

        states = weakref.ref(self)  # the ranks must not keep a finished run's model alive
        self.collect = self._ranks.register("callbacks", lambda: cast("CallbackStates", states())._collect())

    def _collect(self) -> State:
        """Encode the states. As `collect`, all ranks must call this, or rank 0 in `Ranks.rank_zero_work`."""
        parameters = list(self._model.parameters())
        entries = {}
        for named in self._callbacks:
            state = {"state": named.encode_state(parameters)}
            if named.affects_training:
                state["options"] = self._option_edits.collect(named.name)
                state = add_other_ranks(state, self._ranks)
            entries[named.name] = {"class_path": named.class_path, **state}

        attributes, changes = self._unsaved_state.collect()
        for rank_changes in self._ranks.gather(changes):
            for key, name in rank_changes.items():
                self._report(key, f"self.{name} has changed during training, but a resumed run would lose it")
        attributes = add_other_ranks(attributes, self._ranks)
        return {"callbacks": entries, "attributes": attributes, "num_ranks": self._ranks.size}

    def end_update(self) -> None:
        """Warn if a resumed callback has initialized an attribute differently than before the interruption."""
        for key, name in self._unsaved_state.end_update().items():
            self._report(key, f"self.{name} has another value than before the run was interrupted")

    def _report(self, key: str, problem: str) -> None:
        if key not in self._reported_owners:
            self._reported_owners.add(key)
            self._warn(f"{key}: {problem}, because checkpoints do not save it. {_STATE_DICT_HINT}")

    @contextmanager
    def restore(self, saved: Mapping[str, Any]) -> Iterator[None]:
        """Enclose `on_train_start`, and then load a result of `collect`. All ranks must call this.

        Raises:
            TrainingError: A callback's state cannot be saved.
        """
        has_same_ranks = saved.get("num_ranks") == self._ranks.size
        rank = self._ranks.rank if has_same_ranks else 0
        states = {}
        for named in self._callbacks:
            entry = saved["callbacks"].get(named.name)
            if entry is not None and entry["class_path"] == named.class_path:
                parts = {key: value for key, value in entry.items() if key not in ("class_path", "logged")}
                states[named.name] = select_rank(parts, rank)
        options: dict[str, Sequence[SavedOption]] = {}
        for named in self._callbacks:
            if named.affects_training:
                options[named.name] = states.get(named.name, {}).get("options", ())

        with self._option_edits.show_initial_options(options):
            yield
            for named in self._callbacks:
                self._load_state(named, states.get(named.name))
                if named.name in states and named.affects_training and not has_same_ranks:
                    self._warn_about_rank_count(named, saved.get("num_ranks"))

        branch_changes = saved.get(BRANCH_CHANGES)
        attributes = select_rank(saved.get("attributes", {}), rank)
        is_same_run = has_same_ranks and branch_changes is None
        lost_attributes = self._unsaved_state.start(attributes, compares_constants=is_same_run)
        # Listed first, because two callbacks may have changed the same option.
        reset_keys = {name: self._option_edits.list_reset_keys(entries) for name, entries in options.items()}
        for named in self._callbacks:
            if named.affects_training:
                lost_names = lost_attributes.get(named.key, [])
                self._restore_options(
                    named, options[named.name], reset_keys[named.name], lost_names, branch_changes or ()
                )

    def _load_state(self, named: NamedCallback, saved: State | None) -> None:
        parameters = list(self._model.parameters())
        if saved is None:
            named.encode_state(parameters)  # fails now instead of at the first checkpoint
            return
        named.restore_state(saved["state"], parameters)
        if not is_same_state(named.encode_state(parameters), saved["state"]):
            self._warn(
                f"{named.key}: state_dict() differs from the state that was just loaded. load_state_dict is called "
                "after on_train_start, and must restore everything."
            )

    def _warn_about_rank_count(self, named: NamedCallback, num_saved: int | None) -> None:
        """Warn that all ranks have got rank 0's state. Even a state that was equal may be one rank's part of a sum."""
        state_dict = named.find_method("state_dict")
        if state_dict is None or not list(iter_leaves(state_dict())):
            return
        if num_saved is not None:
            cause = f"the checkpoint has {format_count(num_saved, 'rank')}, but this run has {self._ranks.size}"
        elif self._ranks.size > 1:
            cause = "an earlier version saved no other"
        else:
            return
        self._warn(
            f"{named.key}: every rank gets the state of rank 0, because {cause}. If that state describes a rank's own "
            "micro-batches, the result differs from that of an uninterrupted run. In that case, train again."
        )

    def _restore_options(
        self,
        named: NamedCallback,
        options: Sequence[SavedOption],
        reset_keys: Sequence[str],
        lost_names: Sequence[str],
        branch_changes: Sequence[str],
    ) -> None:
        """Restore a callback's options, unless they rest on an attribute or a setting that is no longer the same.

        Args:
            reset_keys: The options whose saved values differ from those at the start.
            lost_names: The callback's attributes that this rank's start has not restored.
        """
        all_names: set[str] = set()
        for rank_names in self._ranks.gather(lost_names):  # the ranks must agree, and only rank 0 logs
            all_names.update(rank_names)
        lost = ", ".join(f"self.{name}" for name in sorted(all_names))
        has_other_start = bool(branch_changes) and self._option_edits.has_other_start(options, branch_changes)

        reason = None
        if lost and not defines_state_dict(named.callback):
            reason = f"it has no state_dict to restore {lost}"
        elif any(key.startswith(f"{named.key}.") for key in branch_changes):
            reason = "this branch changes its settings"
        elif self._ranks.any(has_other_start):
            reason = "this branch changes a setting that they may be derived from"
        if reason is None:
            self._option_edits.restore(named.name, options)

        keys = ", ".join(reset_keys)
        if keys and reason:
            self._warn(
                f"{named.key}: the group options that it had changed ({keys}) return to their initial values, because "
                f"{reason}. That is harmless if it sets them in every update."
            )
        elif keys and lost:
            self._warn(
                f"{named.key}: its changes of the groups ({keys}) are restored, but not {lost}. If its next changes "
                "depend on such an attribute, the result is wrong. In that case, save the attribute in state_dict, and "
                "train again."
            )
