"""The weights of any run, export or state file, with what they belong to."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from torch import Tensor

from llama_c4.checkpoint.epoch_checkpoint import read_export_weights
from llama_c4.checkpoint.format import KIND_ORDINARY, DamagedState, State, read_index, read_state
from llama_c4.checkpoint.header import Position, StateHeader
from llama_c4.checkpoint.paths import STATE_FILE, check_there, state_files
from llama_c4.checkpoint.run_folder import RESULT_FILE
from llama_c4.config.errors import CheckpointError
from llama_c4.model.arena import ArenaLayout


@dataclass(frozen=True, kw_only=True)
class Weights:
    """Attributes:
    path: The file or export they come from.
    weights: Name → tensor of one ordinary model, on the CPU; of packed workers, the mean of those in `workers`.
    workers: Worker → its weights, of those that had not diverged; empty for one model.
    """

    path: Path
    weights: Mapping[str, Tensor]
    workers: Mapping[int, Mapping[str, Tensor]]

    def of(self, worker: int | None) -> Mapping[str, Tensor]:
        """The weights of a packed worker; None is the model itself, or the workers' mean.

        Raises:
            CheckpointError: There is no such worker.
        """
        if worker is None:
            return self.weights
        if not self.workers:
            raise CheckpointError(f"{self.path}: is one model without workers; leave the worker out")
        if worker not in self.workers:
            there = ", ".join(map(str, self.workers))
            raise CheckpointError(f"{self.path}: has no worker {worker} that trained to this state, only {there}")
        return self.workers[worker]


@dataclass(frozen=True, kw_only=True)
class StoredWeights(Weights):
    """Attributes:
    header: What the state belongs to.
    position: How far it is.
    passed_over: What is wrong with states of the folder that are damaged.
    """

    header: StateHeader
    position: Position
    passed_over: tuple[str, ...] = ()


def load_weights(path: Path) -> StoredWeights:
    """Read weights after checking every byte.

    Args:
        path: A run folder (its furthest intact state), an export of an epoch, or a state file.
    """
    check_there(path)
    export = next((p for p in list(path.parents)[:2] if (p / STATE_FILE).is_file()), None)
    if export is not None and path.name != STATE_FILE:
        raise CheckpointError(
            f"{path}: is a part of an export and not a state; name {export} itself, with --worker K for one worker's"
        )
    if path.is_file():
        return _from_state(path, read_state(path))
    if (path / STATE_FILE).is_file():
        weights, _ = read_export_weights(path)
        index = read_index(path / STATE_FILE)
        if index.kind == KIND_ORDINARY:
            return _stored(path, index, weights, {})
        return _from_state(path, read_state(path / STATE_FILE))
    files = state_files(path)
    try:
        return _furthest(path, files)
    except CheckpointError:
        if all(file.exists() for file in files):
            raise
    return load_weights(path)  # the run goes on, and has replaced a rolling state by a further one


def _furthest(run_dir: Path, files: Sequence[Path]) -> StoredWeights:
    """The furthest intact one of the states of a run; if there are only damaged ones, each is named."""
    faults: list[str] = []
    found: list[tuple[Position, Path]] = []
    for file in files:
        try:
            found.append((Position.from_json(read_index(file).progress, file=str(file)), file))
        except DamagedState as error:
            faults.append(str(error))
    for _, file in sorted(found, reverse=True):
        try:
            return replace(_from_state(file, read_state(file)), passed_over=tuple(faults))
        except DamagedState as error:
            faults.append(str(error))
    listed = "".join(f"\n  {fault}" for fault in faults)
    empty = "holds no state; name a run that has trained, an export of an epoch or a state file"
    if (run_dir / RESULT_FILE).is_file():
        again = "run.on_finished=restart training.checkpoint_policy=final"
        empty = f"is finished, but no state of it is left; to have one, train it anew with {again}"
    reason = f"none of its states is intact:{listed}" if faults else empty
    raise CheckpointError(f"{run_dir}: {reason}")


def _from_state(path: Path, state: State) -> StoredWeights:
    try:
        engine = state.parts["engine"]
        if state.kind == KIND_ORDINARY:
            return _stored(path, state, engine["model"], {})
        layout, storage = ArenaLayout.from_json(engine["layout"]), engine["parameters"]
        trained = [i for i in range(len(storage)) if i not in engine["diverged"]]
    except (KeyError, TypeError):
        raise CheckpointError(f"{path}: holds no weights ({sorted(state.parts)})") from None
    return _stored(path, state, layout.mean(storage[trained]), {i: layout.worker(storage, i) for i in trained})


def _stored(
    path: Path, state: State, weights: Mapping[str, Tensor], workers: Mapping[int, Mapping[str, Tensor]]
) -> StoredWeights:
    return StoredWeights(
        path=path,
        weights=weights,
        workers=workers,
        header=StateHeader.from_json(state.header, file=str(path)),
        position=Position.from_json(state.progress, file=str(path)),
    )


def load_optimizer(stored: StoredWeights, worker: int | None) -> dict[str, Any] | None:
    """The state of the optimizer that belongs to weights, as `optim.state.optimizer_state` gives it.

    Returns:
        None for the mean of packed workers, which no optimizer has.
    """
    path = stored.path / STATE_FILE if stored.path.is_dir() else stored.path
    state = read_state(path)
    saved: dict[str, Any] = state.parts["engine"]["optimizer"]
    if state.kind == KIND_ORDINARY:
        return saved
    if worker is None:
        return None
    layout = ArenaLayout.from_json(state.parts["engine"]["layout"])
    moments = {moment: layout.worker(storage, worker) for moment, storage in saved["storages"].items()}
    step = saved["counts"][worker]
    parameters = {name: {"step": step, **{m: own[name] for m, own in moments.items()}} for name in layout.places}
    return {"name": saved["name"], "rule": saved["rule"], "parameters": parameters if step else {}}
