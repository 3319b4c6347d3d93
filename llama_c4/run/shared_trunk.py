"""Save the trunk of a WSD run, and start a run from the trunk of a shorter run. See trunk_rules.py for the terms.

A trunk is copied into the longer run's folder as its first metric records and a recovery checkpoint. From there on, the
run is an ordinary interrupted run: it resumes like one, and no longer needs the shorter run.
"""

import os
from collections.abc import Mapping
from dataclasses import KW_ONLY, dataclass, replace
from pathlib import Path
from typing import Any, final

from llama_c4.config.errors import CheckpointError, DivergedError, RankError, TrainingError
from llama_c4.config.identity import run_folder
from llama_c4.config.schema import RunConfig
from llama_c4.run.checkpointing import hash_weights
from llama_c4.run.probes import SharedContext
from llama_c4.run.trunk_rules import (
    TRUNK_INFO_FILE,
    Trunk,
    describe_trunk,
    find_mismatch,
    find_obstacle,
    find_skipped_checkpoint,
    keeps_trunk,
    list_trunks,
    parse_trunk,
    read_trunk,
    shares_trunks,
)
from llama_c4.runtime.atomic_io import make_folder, write_json
from llama_c4.runtime.file_lookup import exists
from llama_c4.storage.checkpoint.components import OBSERVER_PREFIX, Components
from llama_c4.storage.checkpoint.format import read_checkpoint, write_checkpoint
from llama_c4.storage.checkpoint.header import CheckpointHeader, Position
from llama_c4.storage.checkpoint.paths import TRUNK_FILE, get_recovery_path, list_checkpoints
from llama_c4.storage.checkpoint.run_folder import read_status
from llama_c4.storage.metrics.logger import RunLogger
from llama_c4.trainer.engine import Engine
from llama_c4.training_plan import Progress

TRUNK_PART = f"{OBSERVER_PREFIX}trunk"
"""The part of trunk.pt that holds the `Trunk` and the text of metrics.jsonl."""
_CACHE_KEY = "token cache"


@dataclass(frozen=True)
class LoadedTrunk:
    """The verified contents of a shorter run's trunk.pt."""

    folder: Path
    position: Position
    state_dicts: Mapping[str, Any]
    records: str


def predict_start(config: RunConfig) -> Position | None:
    """Return the end of the trunk that a new run would probably start from, without reading any checkpoint."""
    own_trunk = describe_trunk(config)
    if own_trunk is None:
        return None
    for folder, trunk in list_trunks(run_folder(config).parent).items():
        if not trunk.precedes(own_trunk) or not os.access(folder / TRUNK_FILE, os.R_OK):
            continue
        if not find_mismatch(trunk, own_trunk, config) and not find_skipped_checkpoint(trunk, config):
            return _get_position(trunk)
    return None


def _get_position(trunk: Trunk) -> Position:
    return Position(update=trunk.update, sequences=trunk.sequences, micro_step=0)


@final
@dataclass(eq=False)
class TrunkSharing:
    """The trunk sharing of one run, whose folder must be locked. It does nothing for other schedules than WSD.

    Attributes:
        lineage: The additional fields of this attempt's line in lineage.jsonl; empty unless it has adopted a trunk.
    """

    config: RunConfig
    shared: SharedContext
    folder: Path
    _: KW_ONLY
    header: CheckpointHeader
    components: Components
    logger: RunLogger
    engine: Engine

    def __post_init__(self) -> None:
        """Describe the run's trunk without reading any checkpoint."""
        self.lineage: dict[str, str] = {}
        self._cache = self.shared.cache

        self._own_trunk = describe_trunk(self.config)
        self._save_at: int | None = None
        if self._own_trunk is not None:
            machine = {key: value for key, value in self.header.machine.items() if not key.startswith("data.")}
            machine |= {
                "precision": self.header.precision,
                "ranks": self.shared.runtime.ranks.size,
                "in a pack": self.engine.is_lane,  # the batched kernels of a pack round differently
                _CACHE_KEY: self.shared.cache.identity,
                "validation tokens": self.shared.cache.validation.num_tokens,
            }
            self._own_trunk = replace(self._own_trunk, machine=machine)

    def load(self) -> LoadedTrunk | None:
        """Load the longest trunk that a run without checkpoints can start from, and log why others are not used."""
        if not shares_trunks(self.config) or self.config.training.source_digest or list_checkpoints(self.folder):
            return None
        if self._own_trunk is None:
            self.logger.message(f"the WSD trunk is not shared: {find_obstacle(self.config)}")
            return None

        for folder, trunk in list_trunks(self.folder.parent).items():
            if not trunk.precedes(self._own_trunk):
                continue
            try:
                return self._load(folder, trunk)
            except CheckpointError as error:
                self.logger.message(f"not starting from the trunk of {folder}: {error}")
        self.logger.message(f"no shorter run in {self.folder.parent} has a trunk to share; training from scratch")
        return None

    def _load(self, folder: Path, trunk: Trunk) -> LoadedTrunk:
        """Read a shorter run's trunk.pt. Raises CheckpointError with the reason if this run cannot use it."""
        if mismatch := self._find_mismatch(trunk) or find_skipped_checkpoint(trunk, self.config):
            raise CheckpointError(mismatch)
        path = folder / TRUNK_FILE
        if not exists(path):
            status = read_status(folder)
            raise CheckpointError(f"it has no {TRUNK_FILE} ({status['state']} at update {status.get('update')})")
        state_dicts = dict(read_checkpoint(path).parts)
        part = state_dicts.pop(TRUNK_PART, {})
        if parse_trunk(part.get("trunk")) != trunk:
            raise CheckpointError(f"{path} does not match {TRUNK_INFO_FILE}")
        return LoadedTrunk(folder, _get_position(trunk), state_dicts, part["records"])

    def _find_mismatch(self, trunk: Trunk) -> str | None:
        assert self._own_trunk is not None
        # Extending a cache keeps the order of the first pass, but moves the start of the second.
        if trunk.machine.get(_CACHE_KEY) in self._cache.ancestors and self.config.data.passes == 1:
            trunk = replace(trunk, machine={**trunk.machine, _CACHE_KEY: self._cache.identity})
        return find_mismatch(trunk, self._own_trunk, self.config)

    def adopt(self, loaded: LoadedTrunk) -> None:
        """Write a trunk's records and then its recovery checkpoint, so that a kill leaves a new or a resumable run.

        Call this before loading a checkpoint, while the engine has its initial weights.

        Raises:
            TrainingError: A file cannot be written.
        """
        self._announce()
        self.logger.replace_records(loaded.records)
        path = get_recovery_path(self.folder, loaded.position)
        make_folder(path.parent)
        self._write(path, loaded.position, loaded.state_dicts)
        self.lineage = {"trunk": loaded.folder.name, "initial_weights": hash_weights(self.engine)}
        self.logger.message(f"starting from the trunk of {loaded.folder}: {loaded.position.update} updates are shared")

    def begin(self, progress: Progress) -> None:
        """Decide whether this attempt saves trunk.pt. Call this after any checkpoint has been loaded."""
        if self._own_trunk is None or not keeps_trunk(self.config) or progress.update > self._own_trunk.update:
            return
        if progress.sequences == 0:
            self._announce()
        # A trunk that was trained with changing settings or code equals no run from scratch.
        announced = read_trunk(self.folder)
        if announced is None or announced.total_targets != self._own_trunk.total_targets:
            self.logger.message(f"not saving {TRUNK_FILE}: the run began with another budget or without trunk sharing")
        elif mismatch := self._find_mismatch(announced):
            self.logger.message(f"not saving {TRUNK_FILE}, because the first attempt differs: {mismatch}")
        else:
            self._save_at = self._own_trunk.update
            self._own_trunk = announced

    def _announce(self) -> None:
        if self._own_trunk is not None and keeps_trunk(self.config):
            write_json(self.folder / TRUNK_INFO_FILE, self._own_trunk.to_json())

    def save_if_due(self, progress: Progress) -> None:
        """Save trunk.pt after the trunk's last update. A failed write is logged, because the run does not need it."""
        if self._own_trunk is None or progress.update != self._save_at:
            return
        try:
            with self.logger.phase("saving"):
                part = {"trunk": self._own_trunk.to_json(), "records": self.logger.read_records()}
                state_dicts = self.components.collect() | {TRUNK_PART: part}
                self._write(self.folder / TRUNK_FILE, _get_position(self._own_trunk), state_dicts)
        except DivergedError, RankError:  # detected while collecting the state; not a write error
            raise
        except TrainingError as error:
            self.logger.message(f"warning: longer runs cannot start from this run's trunk: {error}")

    def _write(self, path: Path, position: Position, state_dicts: Mapping[str, Any]) -> None:
        write_checkpoint(
            path, state_dicts, header=self.header.to_json(), progress=vars(position), kind=self.engine.checkpoint_kind
        )
