"""Follow the changes that callbacks make to the options of the optimizer's parameter groups.

The rule: a change takes effect as in a plain torch loop, also across a resume, or a warning names it. A group is
identified by its first parameter, because loading a state replaces the groups' dicts.
"""

from __future__ import annotations

import math
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from numbers import Real
from typing import Any

import torch
from torch import Tensor

from llama_c4.optim.custom.state import StateCodec, UnsupportedState, is_same_state
from llama_c4.optim.group_options import iter_groups, list_hyperparameter_names, list_scheduled_options, select_options
from llama_c4.optim.optimizer import ParamGroup, get_rule, list_members
from llama_c4.trainer.fingerprints import fingerprint, iter_leaves

STEP_EVENT = "on_before_optimizer_step"
_POST_HOOK_EVENT = "a step post-hook"

Option = tuple[Tensor, str]
"""A group's first parameter, and the key of one of its options."""
SavedOption = dict[str, Any]
"""One option of one group in a checkpoint; see `OptionEdits.collect`."""


class _ResumedGroup(dict[str, Any]):
    """A group that records which of its restored values are read.

    Attributes:
        restored: Key → the value from the checkpoint.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.restored: dict[str, Any] = {}
        self.read_keys: set[str] = set()

    def __getitem__(self, key: str) -> Any:
        value = super().__getitem__(key)
        if key in self.restored and value is self.restored[key]:
            self.read_keys.add(key)
        return value

    def get(self, key: str, default: Any = None) -> Any:
        return self[key] if key in self else default  # noqa: SIM401 (this is `get`)

    def __reduce__(self) -> Any:
        return OrderedDict(self).__reduce__()  # `torch.load` accepts this class, but not a call of `dict`


class OptionEdits:
    """The options that each callback with `affects_training` has changed.

    Create it before a checkpoint is loaded or a callback runs. The options that a group then has are those that its
    optimizer reads.
    """

    def __init__(
        self, optimizer: torch.optim.Optimizer, parameters: Sequence[Tensor], warn: Callable[[str, str], None]
    ) -> None:
        """Remember the initial options.

        Args:
            parameters: The model's parameters. Checkpoints describe a group by their indices.
            warn: Receives a callback's name and a problem, and reports each such pair once.
        """
        self._optimizer = optimizer
        self._warn = warn
        self._parameter_indices = {p: index for index, p in enumerate(parameters)}
        self._codec = StateCodec(object, parameters)
        self._hyperparameter_names = list_hyperparameter_names(optimizer)

        self._initial = {first: select_options(group) for first, group in self._index_groups().items()}
        self._initial_texts = self._format_options()
        self._started_texts = self._initial_texts  # the options after `on_train_start`
        self._started_groups = self._initial  # likewise, as objects
        self._changed: dict[str, dict[Option, None]] = defaultdict(dict)  # callback → an ordered set

        # Scheduled options that were set outside `STEP_EVENT` since the last step → (callback, event, value).
        self._early_values: dict[Option, tuple[str, str, Any]] = {}
        # The values of scheduled options that callbacks found in `STEP_EVENT`, in this update and the previous one.
        self._step_values: dict[Option, list[Any]] = defaultdict(list)
        self._last_step_values: dict[Option, list[Any]] = {}

        self._called: set[tuple[str, str]] = set()  # (callback, event)
        self._read_options: set[tuple[str, Option]] = set()  # the restored values that callbacks' first calls have read

    def _index_groups(self) -> dict[Tensor, ParamGroup]:
        return {group["params"][0]: group for group, _ in iter_groups(self._optimizer)}

    def _format_options(self) -> dict[Option, str]:
        texts = {}
        for first, group in self._index_groups().items():
            for key, value in select_options(group).items():
                texts[first, key] = repr(value)
        return texts

    def _fingerprint_options(self, groups: Mapping[Tensor, ParamGroup]) -> dict[Option, list[Any]]:
        descriptions = {}
        for first, group in groups.items():
            for key, value in select_options(group).items():
                # A callback's own value may be large. It is saved from its creation on, so only that matters.
                is_own = key not in self._initial[first] and key not in self._hyperparameter_names
                descriptions[first, key] = [] if is_own else fingerprint(iter_leaves(value))
        return descriptions

    # --- changes without effect ---

    @contextmanager
    def watch(self, name: str, event: str) -> Iterator[None]:
        """Enclose a callback's method, record the options that it changes, and warn of those that nothing reads."""
        old_groups = self._index_groups()
        self._adopt_new_groups(old_groups, name, event)
        before = self._fingerprint_options(old_groups)
        if event == STEP_EVENT:
            for first, group in old_groups.items():
                for key in list_scheduled_options(group):
                    self._step_values[first, key].append(group.get(key))
        is_first_call = (name, event) not in self._called
        self._called.add((name, event))
        resumed_groups = {first: group for first, group in old_groups.items() if isinstance(group, _ResumedGroup)}
        for resumed in resumed_groups.values():
            resumed.read_keys.clear()
        yield

        for first, resumed in resumed_groups.items() if is_first_call else ():
            self._read_options.update((name, (first, key)) for key in resumed.read_keys)

        groups = self._index_groups()
        self._adopt_new_groups(groups, name, event)
        after = self._fingerprint_options(groups)
        changed_groups: dict[str, list[ParamGroup]] = defaultdict(list)
        for option in before | after:
            first, key = option
            if first not in groups or first not in old_groups or before.get(option) == after.get(option):
                continue
            group = groups[first]
            if key not in list_scheduled_options(group):
                self._changed[name][option] = None
                changed_groups[key].append(group)
                if is_first_call and (name, option) in self._read_options:
                    self._warn(
                        name,
                        f'it has read group["{key}"], which has its value from the checkpoint, and changed it. That is '
                        "harmless unless it expects the initial value. If it does, read that in on_train_start, and "
                        "train again.",
                    )
            elif event != STEP_EVENT and group is old_groups[first]:  # `load_state_dict` also loads an old rate
                self._early_values[option] = (name, event, group.get(key))

        for key, key_groups in changed_groups.items():
            if key in self._hyperparameter_names:
                self._warn_if_unread(name, key, key_groups)

    def watch_step_hooks(self, name: str, hook_ids: Sequence[int]) -> None:
        """Watch the step hooks that a callback has just registered, like its methods."""
        if not hook_ids:
            return
        for optimizer in {self._optimizer, *list_members(self._optimizer)}:
            if not {"_optimizer_step_pre_hooks", "_optimizer_step_post_hooks"} <= vars(optimizer).keys():
                continue  # a wrapper that skips the base constructor
            tables: dict[str, dict[int, Any]] = {
                STEP_EVENT: optimizer._optimizer_step_pre_hooks,
                _POST_HOOK_EVENT: optimizer._optimizer_step_post_hooks,
            }
            for event, hooks in tables.items():
                for hook_id in hooks.keys() & hook_ids:
                    hooks[hook_id] = self.watch(name, event)(hooks[hook_id])

    def _adopt_new_groups(self, groups: Mapping[Tensor, ParamGroup], name: str, event: str) -> None:
        """Remember the groups from `add_param_group`. The schedule overwrites a rate that such a group was given."""
        for first, group in groups.items():
            if first not in self._initial:
                self._initial[first] = select_options(group)
                if not _is_close(group.get("lr"), self._optimizer.defaults.get("lr")):
                    self._early_values[first, "lr"] = (name, event, group.get("lr"))

    def _warn_if_unread(self, name: str, key: str, changed_groups: Sequence[ParamGroup]) -> None:
        """Warn unless a group that reads the option has its new value. A loop over all groups is therefore harmless."""
        values = [group[key] for group in changed_groups if key in group]
        if not values:
            return
        options: set[str] = set()
        hint = "Unless this optimizer is a baseline that needs no such change, set one of these or edit the config."
        for group, unread_options in iter_groups(self._optimizer):
            read_options = self._initial[group["params"][0]].keys() - unread_options.keys()
            is_changed = any(group is changed for changed in changed_groups)
            # The loop may have assigned the value that this group already had.
            has_value = any(_is_close(group.get(key), value) for value in values)
            if key in read_options and (is_changed or has_value):
                return
            if is_changed:
                options |= read_options & self._hyperparameter_names
                hint = unread_options.get(key, hint)
        listed = ", ".join(sorted(options))
        self._warn(name, f'group["{key}"] has no effect, because the groups that it changed read only {listed}. {hint}')

    def end_step(self) -> None:
        """Warn if a schedule has overwritten a callback's value, unless that value only undid a change for a step."""
        groups = self._index_groups()
        for (first, key), (name, event, value) in self._early_values.items():
            used_value = groups.get(first, {}).get(key, value)
            harmless_values = [used_value, *self._last_step_values.get((first, key), ())]
            if event == _POST_HOOK_EVENT:  # it follows the step that has just ended
                harmless_values = self._step_values[first, key]
            if not any(_is_close(value, harmless) for harmless in harmless_values):
                self._warn(
                    name,
                    f'setting group["{key}"] in {event} has no effect, because a schedule overwrites it before each '
                    f"step. Keep your value or factor, and apply it in every {STEP_EVENT}.",
                )
        self._early_values.clear()
        self._last_step_values = self._step_values
        self._step_values = defaultdict(list)

    # --- checkpoints ---

    def collect(self, name: str) -> list[SavedOption]:
        """Describe the options that a callback has changed. Each description has these entries.

        parameters, key    the indices of the group's parameters, and the option's key
        value              the encoded value; absent if the option was removed or cannot be saved
        is_removed         whether the callback has removed the option
        is_in_place        whether it is still the object that it was after `on_train_start`
        initial, started   the option as text, before and after `on_train_start`; None if it was absent
        event              only for a scheduled option that awaits the check of `end_step`: the method that set it
        """
        groups = self._index_groups()
        events = {option: event for option, (owner, event, _) in self._early_values.items() if owner == name}
        saved_options = []
        for option in [*self._changed[name], *events]:
            first, key = option
            if first not in groups or not isinstance(key, str):
                continue
            group = groups[first]
            saved: SavedOption = {
                "parameters": self._list_indices(group),
                "key": key,
                "is_removed": key not in group,
                "is_in_place": group.get(key) is self._started_groups.get(first, {}).get(key),
                "initial": self._initial_texts.get(option),
                "started": self._started_texts.get(option),
            }
            value = group.get(key)
            if option in events:
                _, saved["event"], value = self._early_values[option]
                if any(_is_close(value, old) for old in self._last_step_values.get(option, ())):
                    continue
            with suppress(UnsupportedState):  # `on_train_start` may create it again, and otherwise the resume warns
                saved["value"] = self._codec.encode(value, key)
            saved_options.append(saved)
        return saved_options

    def _list_indices(self, group: ParamGroup) -> list[int]:
        return [self._parameter_indices.get(p, -1) for p in group["params"]]

    def _match(self, saved_options: Sequence[SavedOption]) -> Iterator[tuple[Option, ParamGroup, SavedOption]]:
        """Yield each saved option with the groups that it applies to. A branch may have split a group."""
        for first, group in self._index_groups().items():
            indices = set(self._list_indices(group))
            for entry in saved_options:
                if indices <= set(entry["parameters"]):
                    yield (first, entry["key"]), group, entry

    @contextmanager
    def show_initial_options(self, saved: Mapping[str, Sequence[SavedOption]]) -> Iterator[None]:
        """Enclose the start of the callbacks, given each one's result of `collect`.

        `on_train_start` finds the initial options, as it did in the first attempt, even if a custom optimizer has
        loaded later ones. A callback may therefore scale an option there, or keep it as the base of a schedule.
        """
        for member in list_members(self._optimizer):
            if any(saved.values()) and get_rule(member) is not None:  # nothing refers to its loaded groups yet
                member.param_groups = [_ResumedGroup(group) for group in member.param_groups]
        groups = self._index_groups()
        loaded_lrs = {first: group["lr"] for first, group in groups.items() if "lr" in group}
        for first in loaded_lrs:
            _copy_option(self._initial.get(first, {}), groups[first], "lr")
        for saved_options in saved.values():
            for (first, key), group, entry in self._match(saved_options):
                if "value" in entry:
                    _copy_option(self._initial[first], group, key)
        yield

        groups = self._index_groups()
        for first, lr in loaded_lrs.items():
            if first in groups and (first, "lr") not in self._early_values:
                groups[first]["lr"] = lr
        self._started_texts = self._format_options()
        self._started_groups = {first: select_options(group) for first, group in groups.items()}

    def has_other_start(self, saved_options: Sequence[SavedOption], changed_keys: Sequence[str]) -> bool:
        """Check whether a branch's changed settings give any saved option another value to start from."""
        changes_optimizer = any(key.startswith("optim.") for key in changed_keys)
        for option, _, entry in self._match(saved_options):
            initial = self._initial_texts.get(option)
            is_set_differently = self._started_texts.get(option) not in (initial, entry["started"])
            # A key of the callback's own may be a copy of any option, like torch's `initial_lr`.
            is_own = initial is None and entry["key"] not in self._hyperparameter_names
            if initial != entry["initial"] or is_set_differently or (is_own and changes_optimizer):
                return True
        return False

    def list_reset_keys(self, saved_options: Sequence[SavedOption]) -> list[str]:
        """List the options that lose a saved value, unless they now start from another value."""
        keys = set()
        for option, group, entry in self._match(saved_options):
            initial = self._initial_texts.get(option)
            is_replaced = initial != entry["initial"] or self._started_texts.get(option) != entry["started"]
            has_no_effect = "event" in entry or (initial is None and entry["key"] in self._hyperparameter_names)
            if not (is_replaced or has_no_effect or self._has_value(group, entry)):
                keys.add(entry["key"])
        return sorted(keys)

    def restore(self, name: str, saved_options: Sequence[SavedOption]) -> None:
        """Load a callback's result of `collect`, after `show_initial_options`."""
        for _, group, entry in self._match(saved_options):
            self._restore_option(name, group, entry)

    def _has_value(self, group: ParamGroup, entry: SavedOption) -> bool:
        key = entry["key"]
        with suppress(UnsupportedState):
            return key in group and is_same_state(self._codec.encode(group[key], key), entry.get("value"))
        return False

    def _restore_option(self, name: str, group: ParamGroup, entry: SavedOption) -> None:
        key = entry["key"]
        option = (group["params"][0], key)
        if "event" in entry:
            self._early_values[option] = (name, entry["event"], self._codec.decode(entry.get("value"), None, key))
            return

        self._changed[name][option] = None
        self._started_texts[option] = entry["started"]
        if entry["is_removed"]:
            group.pop(key, None)
            return
        if self._has_value(group, entry):
            return
        with suppress(UnsupportedState):
            if "value" in entry:
                self._assign(group, entry)
                return
        if key not in group:
            self._warn(name, f'group["{key}"] is lost, because a checkpoint cannot hold it. Set it in on_train_start.')

    def _assign(self, group: ParamGroup, entry: SavedOption) -> None:
        """Set a restored option. If the callback has changed it in place, it still refers to that object."""
        key = entry["key"]
        current = group.get(key)
        value = self._codec.decode(entry["value"], current, key)
        if entry["is_in_place"] and isinstance(current, list):
            current[:] = value
        elif entry["is_in_place"] and isinstance(current, Tensor):
            current.detach().copy_(value)
        else:
            group[key] = value
            # A warm-up of one of the betas has to read the other.
            if isinstance(group, _ResumedGroup) and key in self._initial[group["params"][0]] and key != "betas":
                group.restored[key] = value


def _copy_option(source: ParamGroup, group: ParamGroup, key: str) -> None:
    if key in source:
        group[key] = source[key]
    else:
        group.pop(key, None)


def _is_close(first: Any, second: Any) -> bool:
    """Compare two options up to rounding. A tensor on a GPU equals only itself, because reading it would wait."""
    numbers = []
    for value in (first, second):
        is_host_scalar = isinstance(value, Tensor) and value.is_cpu and value.numel() == 1
        if is_host_scalar or isinstance(value, Real):
            numbers.append(float(value))
    if len(numbers) == 2:
        return math.isclose(*numbers, rel_tol=1e-6)
    return fingerprint(iter_leaves(first)) == fingerprint(iter_leaves(second))
