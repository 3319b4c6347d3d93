"""Which states of a run are analysed, and the weights that one of them has."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import torch
from torch import Tensor

from llama_c4.analysis.settings import At
from llama_c4.checkpoint.epoch_checkpoint import verify_export
from llama_c4.checkpoint.format import DamagedState, read_index, verify_state
from llama_c4.checkpoint.header import Position
from llama_c4.checkpoint.paths import EXPORT_FOLDER, STATE_FILE, run_folder_of, state_files
from llama_c4.checkpoint.weights import StoredWeights
from llama_c4.config.errors import CheckpointError, ConfigError
from llama_c4.config.schema import TopologyConfig
from llama_c4.config.workers import check_is_one_model


def states_at(path: Path, at: At) -> tuple[list[Path], list[str]]:
    """The states to analyse, by their updates; of several with the same weights one that is intact.

    Args:
        path: A run folder, an export of an epoch, or a state file.
        at: With a run folder alone.
    Returns:
        Their paths, and what is wrong with states of the folder that are damaged.
    Raises:
        CheckpointError: The run kept no intact state at one of these updates; tells at which it did.
        ConfigError: `at` for a single state.
    """
    if at is None or not path.exists():  # where there is nothing, whoever reads it tells
        return [path], []
    if path.is_file() or (path / STATE_FILE).is_file():
        raise ConfigError(f"--at chooses among the states of a run folder, and {path} is one state; leave --at out")
    found: dict[int, Path] = {}
    faults: list[str] = []
    for file in state_files(path):
        is_export = file.parent.parent.name == EXPORT_FOLDER
        try:
            update = Position.from_json(read_index(file).progress, file=str(file)).update
            if update not in found and (at == "all" or update in at):  # of the others the index is enough
                verify_export(file.parent) if is_export else verify_state(file)
        except DamagedState as error:
            faults.append(str(error))
            continue
        found.setdefault(update, file.parent if is_export else file)
    missing = [update for update in at if update not in found] if at != "all" else []
    if missing or not found:
        kept = f"kept states at updates {', '.join(map(str, sorted(found)))}" if found else "holds no intact state"
        damaged = "".join(f"\n  {fault}" for fault in faults)
        raise CheckpointError(
            f"--at={','.join(map(str, missing)) or at}: {path} {kept}; "
            f"training.checkpoint_policy=interval with training.checkpoint_every_epochs=1 keeps more{damaged}"
        )
    return [found[update] for update in sorted(found) if at == "all" or update in at], faults


@dataclass(frozen=True, eq=False)
class Subject:
    """The weights that are analysed.

    Attributes:
        name: `model`, `mean` or `worker_002`.
        update: Updates made before.
        weights: Name → tensor, on the CPU.
        workers: Those whose distances from `weights` can be measured; empty but for the mean.
        folder: Where the results about it lie.
    """

    name: str
    update: int
    weights: Mapping[str, Tensor]
    workers: Sequence[Mapping[str, Tensor]]
    folder: Path

    @property
    def digest(self) -> str:
        """SHA-256 over all weights, those of the workers among them."""
        digest = hashlib.sha256()
        for weights in (self.weights, *self.workers):
            for name in sorted(weights):
                digest.update(f"{name} {tuple(weights[name].shape)} {weights[name].dtype}".encode())
                digest.update(weights[name].contiguous().view(-1).view(torch.uint8).numpy().data)
        return digest.hexdigest()


def subject_of(stored: StoredWeights, topology: TopologyConfig, worker: int | None) -> Subject:
    """The model of a state, the mean of its packed workers, or one of them."""
    check_is_one_model(topology, worker, place=stored.path)
    is_mean = worker is None and bool(stored.workers)
    name = "model" if not stored.workers else "mean" if worker is None else f"worker_{worker:03d}"
    home = run_folder_of(stored.path) or stored.path.parent
    place = f"update_{stored.position.update:08d}" + ("" if worker is None else f"_{name}")
    return Subject(
        name=name,
        update=stored.position.update,
        weights=stored.of(worker),
        workers=list(stored.workers.values()) if is_mean else [],
        folder=home / "dynamics" / "analysis" / place,
    )
