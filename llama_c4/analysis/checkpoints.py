"""Select the checkpoints to analyze and the weights within each."""

import hashlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import torch
from torch import Tensor

from llama_c4.analysis.settings import UpdateSelection
from llama_c4.config.errors import CheckpointError, ConfigError
from llama_c4.config.schema import TopologyConfig
from llama_c4.config.workers import check_model_selection
from llama_c4.log import get_logger
from llama_c4.run.loading.pretrained import has_only_weights
from llama_c4.storage.checkpoint.epoch_checkpoint import verify_epoch_checkpoint
from llama_c4.storage.checkpoint.format import CorruptCheckpointError, read_index, verify_checkpoint
from llama_c4.storage.checkpoint.header import Position
from llama_c4.storage.checkpoint.paths import CHECKPOINTS_FOLDER, STATE_FILE, find_run_folder, list_checkpoints
from llama_c4.storage.checkpoint.weights import Weights

logger = get_logger(__name__)

STANDALONE_RESULTS = Path("outputs", "analyses")
"""Holds the results for weights without a checkpoint, whose own folder may be an export or the Hub cache."""


def find_checkpoints(path: Path, at: UpdateSelection) -> list[Path]:
    """Find the checkpoints to analyze, sorted by update: the first intact one of each. Warn about corrupt ones.

    Args:
        path: A run folder, an epoch checkpoint or a checkpoint file.
        at: Updates to select. Only valid for a run folder.

    Raises:
        CheckpointError: A requested update has no intact checkpoint. The message lists the available updates.
        ConfigError: `at` is given for a single checkpoint.
    """
    if at is None:
        return [path]
    if path.is_file() or (path / STATE_FILE).is_file() or has_only_weights(path):
        raise ConfigError(f"--at applies only to a run folder, but {path} is a single checkpoint. Remove --at.")
    if not path.exists():  # the loader reports a missing path
        return [path]

    def is_selected(update: int) -> bool:
        return at == "all" or update in at

    by_update, errors = _index_checkpoints(path, is_selected)
    missing = [update for update in at if update not in by_update] if at != "all" else []
    if missing or not by_update:
        updates = ", ".join(map(str, sorted(by_update)))
        available = f"has checkpoints at updates {updates}" if by_update else "has no intact checkpoint"
        details = "".join(f"\n  {message}" for message in errors)
        requested = ",".join(map(str, missing)) or at
        raise CheckpointError(
            f"--at={requested}: {path} {available}. To keep more checkpoints, train with "
            f"training.checkpoint_policy=interval training.checkpoint_every_epochs=1.{details}"
        )
    warn_about_skipped(errors)
    return [by_update[update] for update in sorted(by_update) if is_selected(update)]


def warn_about_skipped(errors: Iterable[str]) -> None:
    """Log the error of each corrupt checkpoint."""
    for error in errors:
        logger.warning(f"skipping checkpoint: {error}")


def _index_checkpoints(path: Path, is_selected: Callable[[int], bool]) -> tuple[dict[int, Path], list[str]]:
    """Map each saved update of a run folder to a checkpoint. Also return the errors of the corrupt checkpoints."""
    by_update: dict[int, Path] = {}
    errors: list[str] = []
    for file in list_checkpoints(path):
        is_epoch_checkpoint = file.parent.parent.name == CHECKPOINTS_FOLDER
        try:
            update = Position.from_json(read_index(file).progress, file=str(file)).update
            if is_selected(update) and update not in by_update:  # verify only the checkpoints that will be analyzed
                if is_epoch_checkpoint:
                    verify_epoch_checkpoint(file.parent)
                else:
                    verify_checkpoint(file)
        except CorruptCheckpointError as error:
            errors.append(str(error))
            continue
        by_update.setdefault(update, file.parent if is_epoch_checkpoint else file)
    return by_update, errors


@dataclass(frozen=True, eq=False)
class AnalyzedWeights:
    """The weights under analysis.

    Attributes:
        name: `model`, `mean` or a worker name such as `worker_002`.
        update: Number of completed updates; 0 if it is unknown.
        weights: Tensors by name, on the CPU.
        workers: The weights of each worker. Empty unless `weights` is the workers' mean.
        folder: Output folder for the results.
    """

    name: str
    update: int
    weights: Mapping[str, Tensor]
    workers: Sequence[Mapping[str, Tensor]]
    folder: Path

    @property
    def digest(self) -> str:
        """SHA-256 of all weights, including the workers'."""
        digest = hashlib.sha256()
        for weights in (self.weights, *self.workers):
            for name in sorted(weights):
                tensor = weights[name]
                digest.update(f"{name} {tuple(tensor.shape)} {tensor.dtype}".encode())
                tensor_bytes = tensor.contiguous().view(-1).view(torch.uint8)  # NumPy has no bfloat16
                digest.update(tensor_bytes.numpy().data)
        return digest.hexdigest()


def select_weights(stored: Weights, topology: TopologyConfig, worker: int | None) -> AnalyzedWeights:
    """Select a checkpoint's model, or for decentralized training the workers' mean or one worker."""
    checkpoint = stored.checkpoint
    if checkpoint is None:
        source = stored.path.absolute().parent if stored.path.is_file() else stored.path.absolute()
        folder = STANDALONE_RESULTS / source.name
        return AnalyzedWeights(name="model", update=0, weights=stored.select(worker), workers=[], folder=folder)

    check_model_selection(topology, worker, source=stored.path)
    if not stored.workers:
        name = "model"
    elif worker is None:
        name = "mean"
    else:
        name = f"worker_{worker:03d}"

    run_dir = find_run_folder(stored.path) or stored.path.parent
    folder_name = f"update_{checkpoint.position.update:08d}"
    if worker is not None:
        folder_name += f"_{name}"
    return AnalyzedWeights(
        name=name,
        update=checkpoint.position.update,
        weights=stored.select(worker),
        workers=list(stored.workers.values()) if name == "mean" else [],
        folder=run_dir / "dynamics" / "analysis" / folder_name,
    )
