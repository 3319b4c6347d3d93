"""Convert the callbacks' part of an earlier checkpoint, which has no memory and at most their changed options."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from llama_c4.trainer.callbacks.run_edits import format_path
from llama_c4.trainer.callbacks.states import NO_MEMORY, NO_STATE
from llama_c4.trainer.rank_states import State

STOPPED_BY = "stopped_by"
"""The key of a stop request in the runner's state."""
IS_TOLERANT = "tolerates_observers"
"""The key that marks a run which began without the errors of `ObserverGuard`, and must still resume."""


def migrate_state(saved: Mapping[str, Any], groups: Sequence[Sequence[int]]) -> State:
    """Return a runner's state in today's format. `groups` has the indices of each group's parameters."""
    if "memory" in saved:
        return dict(saved)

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
