"""Save and restore what the training callbacks and auxiliary losses remember on one rank, and have changed in the run.

The part `memory` of a checkpoint has these entries for each rank:

    entries     the changed values; see `memory`
    roots       config key → the paths of its callback, its classes, its modules and its hooks
    iterators   config key → the paths of the iterators that its `load_state_dict` must create again
    awaited     config key → path → the digest of each torch module that is left out, and must be loaded again
    edits       (target, writers, initial value as text) for each target that a callback has written; see `run_edits`
    groups      the indices of each group's parameters
    rates       see `CallbackRates.state_dict`
    hooks       see `CallbackHooks.state_dict`
"""

from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

from torch import nn

from llama_c4.config.errors import CheckpointError, TrainingError
from llama_c4.optim.custom.state import UnsupportedState
from llama_c4.trainer.aux_losses import defines_state_dict
from llama_c4.trainer.callbacks.memory import Snapshot
from llama_c4.trainer.callbacks.object_parts import MISSING, Parts, has_hidden_state
from llama_c4.trainer.callbacks.roots import RunObjects, list_roots
from llama_c4.trainer.callbacks.run_edits import format_path
from llama_c4.trainer.callbacks.training_calls import TrainingCalls
from llama_c4.trainer.rank_states import State

NO_MEMORY: State = {
    "entries": [],
    "roots": {},
    "iterators": {},
    "awaited": {},
    "edits": [],
    "groups": [],
    "rates": [],
    "hooks": {},
}
ACCEPT_HINT = "To continue with what on_train_start has made instead, add run.code_change=accept."
NEW_RUN_HINT = "Train again with another run.name; training.init_from takes only the weights."
LATE_HINT = "If training changes it, as it does an average, create it in on_train_start."
_ITERATOR_HINT = "create it again in load_state_dict, from what state_dict has saved."


class TrainingMemory:
    """The memory of all *owners*: the training callbacks and auxiliary losses. They may share objects.

    Attributes:
        owners: Config key → the callback or loss.
    """

    def __init__(self, owners: Mapping[str, Any], calls: TrainingCalls, run_objects: RunObjects) -> None:
        """Set up after the owners' constructors, before they run."""
        self.owners = owners
        self._hooks = calls.hooks
        self._edits = calls.edits
        self._rates = calls.rates
        self._memory = run_objects.build_memory(self.list_roots())
        self._awaited_modules: dict[str, dict[str, str]] = {}

    def list_roots(self) -> Parts:
        """Name the objects at which the owners' memory begins, and the values that they have written into the run."""
        roots: Parts = {}
        for key in self.owners:
            roots |= self._list_owner_roots(key)
        return roots | self._edits.read_values()

    def _list_owner_roots(self, key: str) -> Parts:
        return list_roots(key, self.owners[key], self._hooks)

    def _take_snapshot(self) -> Snapshot:
        return self._memory.take(self.list_roots())

    # --- saving ---

    def collect(self) -> tuple[State, dict[str, str]]:
        """Return this rank's part `memory` of a checkpoint, and the result of `list_obstacles`."""
        for key in self.owners:
            self._edits.record_hooked_modules(key, self._hooks.list_tables(key))
        for target, value in self._edits.list_unseen_edits().items():
            if not self._memory.take({format_path(target): value}).obstacles:  # it may be a cache, so never refuse
                self._edits.writers[target].update(self.owners)
        snapshot = self._take_snapshot()
        obstacles = self._list_late_hooks() | self._list_lost_values(snapshot)
        awaited = {key: self._hash_new_modules(snapshot, key) for key in self.owners}
        for key in self.owners:
            for holder in self._list_holders(snapshot, key):
                snapshot.leave_out(holder)

        edits = []
        for target, writers in self._edits.writers.items():
            edits.append((target, sorted(writers), self._edits.format_initial_value(target)))
        state = {
            "entries": self._memory.list_changes(snapshot),
            "roots": {key: list(self._list_owner_roots(key)) for key in self.owners},
            "iterators": {key: self._list_iterators(snapshot, key) for key in self.owners},
            "awaited": awaited,
            "edits": edits,
            "groups": self._edits.describe_groups(),
            "rates": self._rates.state_dict() if self.owners else [],
            "hooks": self._hooks.state_dict(),
        }
        return state, obstacles

    def list_start_paths(self, folder: Path) -> list[str]:
        """List the paths into a folder that the owners had after `on_train_start`, which `collect` leaves out."""
        prefixes = tuple(f"{spelling}/" for spelling in (folder, folder.absolute(), folder.resolve()))
        texts = [str(value) for value in self._memory.started.objects.values() if isinstance(value, str | Path)]
        return [text for text in texts if text.startswith(prefixes)]

    def list_obstacles(self, *, reads_memory: bool) -> dict[str, str]:
        """Map each owner that has something that a checkpoint cannot hold to its description, with the fix."""
        obstacles = self._list_late_hooks()
        if reads_memory:
            obstacles |= self._list_lost_values(self._take_snapshot())
        return obstacles

    def _list_late_hooks(self) -> dict[str, str]:
        obstacle = "a hook from after on_train_start. Register it there, and let it check run.step."
        return dict.fromkeys(self._hooks.list_late_owners(), obstacle)

    def _list_lost_values(self, snapshot: Snapshot) -> dict[str, str]:
        obstacles = {}
        for key in self.owners:
            written = [format_path(target) for target, writers in self._edits.writers.items() if key in writers]
            lost_paths = [path for path, root in snapshot.obstacles.items() if root in written]
            for path in self._list_unsaved_paths(snapshot, key):
                if not _is_in_new_module(snapshot, path):
                    lost_paths.append(path)
            if lost_paths:
                type_name = type(snapshot.objects[lost_paths[0]]).__name__
                obstacles[key] = f"{lost_paths[0]}, a {type_name}. Keep plain data instead, or {_ITERATOR_HINT}"
            if key.startswith("callbacks.") and self._edits.has_other_structure():
                obstacles[key] = "a new module or tensor of the model. Add it in a subclass of the model."
        return obstacles

    def _list_unsaved_paths(self, snapshot: Snapshot, key: str) -> list[str]:
        """List an owner's values that a checkpoint cannot hold. Its own `state_dict` may cover any."""
        if defines_state_dict(self.owners[key]):
            return []
        roots = self._list_owner_roots(key)
        return [path for path, root in snapshot.obstacles.items() if root in roots]

    def _list_holders(self, snapshot: Snapshot, key: str) -> list[str]:
        """List the outermost objects from after `on_train_start` that contain an owner's unsaved values."""
        paths = self._list_unsaved_paths(snapshot, key)
        return sorted({snapshot.holders[path] for path in paths if path in snapshot.holders})

    def _hash_new_modules(self, snapshot: Snapshot, key: str) -> dict[str, str]:
        """Hash each torch module that an owner must load again after a resume, such as a teacher."""
        holders = [path for path in self._list_holders(snapshot, key) if _is_in_new_module(snapshot, path)]
        digests = {path: snapshot.hash_values(path) for path in holders}
        return digests | self._awaited_modules.get(key, {})

    def _list_iterators(self, snapshot: Snapshot, key: str) -> list[str]:
        """List the paths of an owner's iterators and other values that change out of sight."""
        roots = self._list_owner_roots(key) if defines_state_dict(self.owners[key]) else {}
        paths = [path for path, root in snapshot.obstacles.items() if root in roots]
        return [path for path in paths if has_hidden_state(snapshot.objects[path])]

    # --- restoring ---

    def start(self) -> None:
        """Describe the objects as `on_train_start` has left them."""
        self._memory.start(self.list_roots(), self._edits.start_contents())

    def restore(self, saved: State, continuing: Collection[str], *, is_same_run: bool) -> None:
        """Restore what only continuing owners have written or hold, after `start`.

        Raises:
            CheckpointError: A saved value cannot be restored.
        """
        roots: dict[str, Any] = {}
        complete_roots = []
        for key in saved["roots"].keys() & continuing:
            roots |= dict.fromkeys(saved["roots"][key])
            if not defines_state_dict(self.owners[key]):
                complete_roots += saved["roots"][key]
        for key in saved["roots"].keys() & self.owners.keys() - set(continuing):
            for path in saved["roots"][key]:  # such as a module that it shares
                roots.pop(path, None)

        targets = []
        keeps_rates = saved["groups"] == self._edits.describe_groups()
        for (kind, owner, name), writers, _ in saved["edits"]:
            target = (kind, owner, name)
            if {*writers, *self._edits.writers.get(target, ())} <= set(continuing):
                targets.append(target)
                self._edits.writers[target].update(writers)
            elif kind == "group" and name == "lr":
                keeps_rates = False

        paths = [*sorted(roots), *map(format_path, targets)]
        try:
            values = self._memory.restore(dict(saved["entries"]), paths, complete_roots, is_same_run=is_same_run)
        except UnsupportedState as error:
            raise CheckpointError(f"this run cannot resume, because {error}. {NEW_RUN_HINT}") from error
        saved_paths = {path for path, _ in saved["entries"]}
        for target in targets:
            path = format_path(target)
            self._edits.write(target, values[path] if path in saved_paths else MISSING)

        for key in saved["hooks"].keys() & continuing:
            self._hooks.restore(key, saved["hooks"][key])
        self._rates.accept()
        self._rates.load_state_dict(saved["rates"] if keeps_rates else [])
        self._awaited_modules = {key: digests for key, digests in saved["awaited"].items() if key in continuing}

    def check_iterators(self, saved: State, continuing: Collection[str]) -> None:
        """Raise CheckpointError unless `load_state_dict` has replaced every iterator, whose position is not saved."""
        paths = [path for key in continuing for path in saved["iterators"].get(key, ())]
        if not paths:
            return
        objects = self._take_snapshot().objects
        started_ids = set(map(id, self._memory.started.objects.values()))
        for path in sorted(paths):
            if not has_hidden_state(objects.get(path)) or id(objects[path]) in started_ids:
                raise CheckpointError(
                    f"{path}: a checkpoint cannot hold this value. Edit the class to {_ITERATOR_HINT} Then resume "
                    "with run.code_change=accept."
                )

    def check_awaited_modules(self, *, accepts_others: bool) -> list[str]:
        """Check that the first update after a resume has loaded the modules that the checkpoint has left out.

        Returns:
            The paths of the modules that are missing or have other values.
        Raises:
            TrainingError: There is such a module, and `accepts_others` is False.
        """
        digests: dict[str, str] = {}
        for own_digests in self._awaited_modules.values():
            digests |= own_digests
        if not digests:
            return []

        snapshot = self._take_snapshot()
        paths = sorted(path for path, digest in digests.items() if snapshot.hash_values(path) != digest)
        if paths and not accepts_others:
            raise TrainingError(
                f"{paths[0]}: a checkpoint cannot hold this module, and the first update after the resume has not "
                f"loaded the same one again. {LATE_HINT} {ACCEPT_HINT}"
            )
        self._awaited_modules = {}
        return paths


def _is_in_new_module(snapshot: Snapshot, path: str) -> bool:
    """Check whether the outermost object from after `on_train_start` around a value is a torch module."""
    holder = snapshot.holders.get(path)
    return holder is not None and isinstance(snapshot.objects[holder], nn.Module)
