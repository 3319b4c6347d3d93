"""Per-micro-batch losses and token counts of a full-batch update, and their files in the run folder.

    micro_batches/update_00000123.npz    loss_sum float64 [n], num_targets int64 [n]: one row per micro-batch

Losses are computed at the weights before the update. Each file is written after its update, atomically and durably,
like a checkpoint. On resume, files newer than the checkpoint are deleted, because their updates will be repeated.
"""

import math
import zipfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from llama_c4.config.errors import TrainingError
from llama_c4.runtime.atomic_io import atomic_write, make_folder
from llama_c4.runtime.distributed.ranks import Ranks
from llama_c4.storage.checkpoint.paths import MICRO_BATCHES_FOLDER
from llama_c4.trainer.engine import Engine
from llama_c4.training_plan import Progress, Update


class MicroBatchRecords:
    """The loss sum and the number of tokens with non-ignored labels for each of an update's n micro-batches.

    Attributes:
        loss_sums: float64 [n] on the device; NaN for pending micro-batches.
        num_targets: int64 [n] on the CPU; -1 for pending micro-batches.
    """

    def __init__(self, count: int, *, device: torch.device) -> None:
        self.loss_sums = torch.full((count,), math.nan, dtype=torch.float64, device=device)
        self.num_targets = torch.full((count,), -1, dtype=torch.int64)

    def put(self, index: int, loss_sum: Tensor, num_targets: int) -> None:
        """Record a completed micro-batch.

        Raises:
            ValueError: The micro-batch is already recorded.
        """
        if self.num_targets[index] >= 0:
            raise ValueError(f"micro-batch {index} was already added")
        self.loss_sums[index] = loss_sum
        self.num_targets[index] = num_targets

    @property
    def done(self) -> list[int]:
        """Indices of the completed micro-batches."""
        return (self.num_targets >= 0).nonzero()[:, 0].tolist()

    def total_targets(self) -> int:
        """Count the tokens of the completed micro-batches."""
        return int(self.num_targets.clamp(min=0).sum())

    def total_loss(self) -> Tensor:
        """Sum the completed losses into a float64 scalar. The sum is correctly rounded, so order does not matter."""
        losses = self.loss_sums.cpu()[self.num_targets >= 0].tolist()
        total = math.fsum(losses) if all(map(math.isfinite, losses)) else math.nan
        return torch.tensor(total, dtype=torch.float64, device=self.loss_sums.device)

    def all_reduce(self, ranks: Ranks) -> None:
        """Merge the records of all ranks. Each micro-batch must have been recorded by at most one rank."""
        is_done = self.num_targets >= 0
        losses = torch.where(is_done.to(self.loss_sums.device), self.loss_sums, 0.0)
        counts_plus_one = self.num_targets + 1  # pending entries become 0, so they do not affect the sum
        ranks.all_reduce([losses])
        ranks.all_reduce([counts_plus_one])
        self.num_targets = counts_plus_one - 1
        is_done = self.num_targets >= 0
        self.loss_sums = torch.where(is_done.to(self.loss_sums.device), losses, math.nan)

    def state_dict(self) -> dict[str, Tensor]:
        return {"loss_sums": self.loss_sums, "num_targets": self.num_targets}

    @classmethod
    def from_state(cls, state: dict[str, Tensor], *, device: torch.device) -> MicroBatchRecords:
        """Restore the records from a `state_dict`."""
        records = cls(len(state["num_targets"]), device=device)
        records.loss_sums.copy_(state["loss_sums"])
        records.num_targets.copy_(state["num_targets"])
        return records


class MicroBatchWriter:
    """`Probe` that writes every update's micro-batch losses to the run folder. It logs no record."""

    def __init__(self, run_dir: Path, get_records: Callable[[], MicroBatchRecords]) -> None:
        self._run_dir = run_dir
        self._get_records = get_records

    def should_measure(self, update: Update) -> bool:
        return True

    def measure(self, engine: Engine, progress: Progress) -> None:
        """Write the file of the update that just finished.

        Raises:
            TrainingError: The file cannot be written.
        """
        try:
            write_micro_batches(self._run_dir, progress.update, self._get_records())
        except OSError as error:
            raise TrainingError(
                f"{self._run_dir}: cannot write the losses of update {progress.update}: {error.strerror}"
            ) from error


def micro_batches_path(run_dir: Path, update: int) -> Path:
    """Return the path of the file for a one-based update number."""
    return run_dir / MICRO_BATCHES_FOLDER / f"update_{update:08d}.npz"


def write_micro_batches(run_dir: Path, update: int, records: MicroBatchRecords) -> None:
    """Write the records of an update.

    Raises:
        ValueError: A micro-batch is missing.
        OSError: The file cannot be written.
    """
    if len(records.done) != len(records.num_targets):
        raise ValueError(f"update {update} has {len(records.done)} of {len(records.num_targets)} micro-batches")
    make_folder(run_dir / MICRO_BATCHES_FOLDER)
    with atomic_write(micro_batches_path(run_dir, update)) as file:
        np.savez(file, loss_sum=records.loss_sums.cpu().numpy(), num_targets=records.num_targets.numpy())


def read_micro_batches(run_dir: Path, update: int) -> dict[str, Any] | None:
    """Read the arrays of an update by name. Return None if the file is missing or corrupt."""
    try:
        with np.load(micro_batches_path(run_dir, update), allow_pickle=False) as arrays:
            return {"loss_sum": arrays["loss_sum"], "num_targets": arrays["num_targets"]}
    except FileNotFoundError, ValueError, KeyError, EOFError, zipfile.BadZipFile:
        return None


def delete_micro_batches_after(run_dir: Path, update: int) -> None:
    """Delete the files of all updates after `update`."""
    for path in (run_dir / MICRO_BATCHES_FOLDER).glob("update_*.npz"):
        if int(path.stem.removeprefix("update_")) > update:
            path.unlink()
