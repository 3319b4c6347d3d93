"""What is known of each micro-batch of one update, by its number, and the files in which a run keeps it.

    micro_batches/update_00000123.npz    loss_sum float64 [n], num_targets int64 [n]: one row for each micro-batch

Losses are those at the weights before the update. A file is written once its update is applied, whole or not at all,
and outlasts a loss of power as states do. Files past the state from which a run continues are removed, as their updates
are done again.
"""

from __future__ import annotations

import math
import zipfile
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from llama_c4.checkpoint.paths import MICRO_BATCHES_FOLDER
from llama_c4.runtime.atomic_io import make_folder, replace_file
from llama_c4.runtime.distributed import Ranks


class MicroBatches:
    """One row for each of n micro-batches: sum of target losses, and targets that count.

    Attributes:
        loss_sums: float64 [n] on the device, NaN where one is not done.
        num_targets: int64 [n] on the host, -1 where one is not done.
    """

    def __init__(self, count: int, *, device: torch.device) -> None:
        self.loss_sums = torch.full((count,), math.nan, dtype=torch.float64, device=device)
        self.num_targets = torch.full((count,), -1, dtype=torch.int64)

    def put(self, index: int, loss_sum: Tensor, num_targets: int) -> None:
        """Fill the row of a micro-batch.

        Raises:
            ValueError: it is filled already.
        """
        if self.num_targets[index] >= 0:
            raise ValueError(f"micro-batch {index} is done already")
        self.loss_sums[index], self.num_targets[index] = loss_sum, num_targets

    @property
    def done(self) -> list[int]:
        """Numbers of the micro-batches that are done."""
        return (self.num_targets >= 0).nonzero()[:, 0].tolist()

    def total_targets(self) -> int:
        """Targets of those that are done."""
        return int(self.num_targets.clamp(min=0).sum())

    def total_loss(self) -> Tensor:
        """Sum over those that are done, float64 []; correctly rounded, so the same for any order."""
        known = self.loss_sums.cpu()[self.num_targets >= 0].tolist()
        total = math.fsum(known) if all(map(math.isfinite, known)) else math.nan
        return torch.tensor(total, dtype=torch.float64, device=self.loss_sums.device)

    def add_up(self, ranks: Ranks) -> None:
        """Let every rank have the rows of all; each was filled by one of them."""
        is_done = self.num_targets >= 0
        losses = torch.where(is_done.to(self.loss_sums.device), self.loss_sums, 0.0)
        filled = self.num_targets + 1
        ranks.add_up([losses])
        ranks.add_up([filled])
        self.num_targets = filled - 1
        is_done = self.num_targets >= 0
        self.loss_sums = torch.where(is_done.to(self.loss_sums.device), losses, math.nan)

    def state_dict(self) -> dict[str, Tensor]:
        return {"loss_sums": self.loss_sums, "num_targets": self.num_targets}

    @classmethod
    def from_state(cls, state: dict[str, Tensor], *, device: torch.device) -> MicroBatches:
        """As it was saved."""
        found = cls(len(state["num_targets"]), device=device)
        found.loss_sums.copy_(state["loss_sums"])
        found.num_targets.copy_(state["num_targets"])
        return found


def path_of(run_dir: Path, update: int) -> Path:
    """The file of an update, by its number from 1 on."""
    return run_dir / MICRO_BATCHES_FOLDER / f"update_{update:08d}.npz"


def write_micro_batches(run_dir: Path, update: int, rows: MicroBatches) -> None:
    """Write the file of an update.

    Raises:
        ValueError: a micro-batch is missing.
        OSError: as the system reports it.
    """
    if len(rows.done) != len(rows.num_targets):
        raise ValueError(f"update {update} has {len(rows.done)} of {len(rows.num_targets)} micro-batches")
    make_folder(run_dir / MICRO_BATCHES_FOLDER)
    with replace_file(path_of(run_dir, update)) as file:
        np.savez(file, loss_sum=rows.loss_sums.cpu().numpy(), num_targets=rows.num_targets.numpy())


def read_micro_batches(run_dir: Path, update: int) -> dict[str, Any] | None:
    """The arrays of an update by name, or None where there is no file, or a damaged one: that is no record."""
    try:
        with np.load(path_of(run_dir, update), allow_pickle=False) as arrays:
            return {"loss_sum": arrays["loss_sum"], "num_targets": arrays["num_targets"]}
    except (FileNotFoundError, ValueError, KeyError, EOFError, zipfile.BadZipFile):
        return None


def cut_micro_batches(run_dir: Path, update: int) -> None:
    """Remove the files of the updates after this one."""
    for path in (run_dir / MICRO_BATCHES_FOLDER).glob("update_*.npz"):
        if int(path.stem.removeprefix("update_")) > update:
            path.unlink()
