"""Convert the callbacks' part of an earlier checkpoint. Only this module knows their formats."""

from collections.abc import Mapping, Sequence
from typing import Any

from llama_c4.trainer.callbacks.observer_memory import NO_OBSERVER_MEMORY
from llama_c4.trainer.callbacks.run_edits import format_path
from llama_c4.trainer.callbacks.states import NO_STATE
from llama_c4.trainer.callbacks.training_memory import NO_MEMORY
from llama_c4.trainer.rank_states import OTHER_RANKS, State

STOPPED_BY = "stopped_by"
"""The key of a stop request in the runner's state."""
IS_TOLERANT = "tolerates_observers"
"""The key that marks a run which began without the errors of `ObserverGuard`, and must still resume."""
PARENT_SEED = "parent_seed"
"""In the state that a branch has from its parent, the key of that run's `initial_seed`."""


def migrate_state(saved: Mapping[str, Any], groups: Sequence[Sequence[int]], initial_seed: int | None) -> State:
    """Return a runner's state in today's format.

    Args:
        groups: The indices of each group's parameters.
        initial_seed: The seed that builds the run's first weights, or None if they come from another run.
    """
    state = dict(saved)
    if "memory" not in state:
        state = _convert_0_21(state, groups)
    if "starts" not in saved:
        state = _convert_0_22(state, saved.get(PARENT_SEED, initial_seed))
    return state


def _convert_0_22(saved: State, initial_seed: int | None) -> State:
    """Convert a state that has no memory of observers, and no record of the first `on_train_start`."""
    callbacks = {}
    observer_memory = NO_OBSERVER_MEMORY | {"lost": "an earlier version has not saved its memory"}
    for name, entry in saved["callbacks"].items():
        callbacks[name] = entry | {"memory": observer_memory}  # only an observer reads it

    memory = _convert_rank_memory(saved["memory"])
    if OTHER_RANKS in memory:
        memory[OTHER_RANKS] = [rank | {"state": _convert_rank_memory(rank["state"])} for rank in memory[OTHER_RANKS]]

    starts = []
    if initial_seed is not None:  # otherwise, the first weights are gone
        keys = [f"callbacks.{name}" for name in callbacks]
        starts.append({"keys": keys, "seed": initial_seed, "sequences": 0, "weights": None})
    # An object with an obstacle was saved in part, and would replace what `on_train_start` makes.
    return saved | {"callbacks": callbacks, "memory": memory, "starts": starts, "can_accept": False}


def _convert_rank_memory(memory: State) -> State:
    rates = [group | {"rate": [*group["rate"], None]} for group in memory["rates"]]  # without the next step's rate
    return memory | {"rates": rates, "awaited": {}}


def _convert_0_21(saved: State, groups: Sequence[Sequence[int]]) -> State:
    """Convert a state that has no memory, and at most the callbacks' changed options."""
    memory = NO_MEMORY | {"entries": [], "edits": [], "groups": groups}
    for name, callback in saved["callbacks"].items():
        key = f"callbacks.{name}"
        has_lost_attributes = bool(saved.get("attributes", {}).get(key, {}).get("changed"))
        if callback["state"] is None and has_lost_attributes:  # it may read its base again, and needs the initial one
            continue
        for option in callback.get("options", ()):
            for index, group in enumerate(groups):
                if set(group) <= set(option["parameters"]):
                    _add_option(memory, key, index, option)
    return {**NO_STATE, STOPPED_BY: None, IS_TOLERANT: True, **saved, "memory": memory}


def _add_option(memory: State, writer: str, index: int, option: Mapping[str, Any]) -> None:
    is_saved = "value" in option or option["is_removed"]
    if "event" in option or not is_saved:  # the first had no effect
        return
    target = ("group", index, option["key"])
    memory["edits"].append((target, [writer], option["initial"] or "None"))
    if option["is_removed"]:
        return

    path = format_path(target)
    value = option["value"]
    if option["is_in_place"] and isinstance(value, list):  # the callback holds this list too
        items = {f"[{number}]": item for number, item in enumerate(value)}
        memory["entries"].append((path, {"origin": path, "class": ["builtins", "list"], "labels": list(items)}))
        memory["entries"] += [(path + label, {"value": item}) for label, item in items.items()]
    else:
        memory["entries"].append((path, {"value": value}))
