"""Add results that are computed after training to the summary of a run's existing W&B run.

They do not go to the history, because W&B's steps only increase: rows after the last step would make it drop the
records of a resumed or extended run.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from llama_c4.config.errors import TrainingError
from llama_c4.runtime.folder_lock import LOCK_FILE, is_locked
from llama_c4.storage.metrics.scalars import read_history, select_scalars
from llama_c4.storage.metrics.wandb.environment import read_mode
from llama_c4.storage.metrics.wandb.process import SHUTDOWN_SECONDS
from llama_c4.storage.metrics.wandb.run_identity import read_run
from llama_c4.storage.metrics.wandb.sink import upload_records


def update_summary(run_dir: Path, values: Mapping[str, float | None]) -> None:
    """Add values to the summary. Do nothing if the run has not logged to W&B, or WANDB_MODE disables it.

    Raises:
        TrainingError: The run is training, or W&B failed.
        UserError: A file of the run, or WANDB_MODE, is invalid.
    """
    run = read_run(run_dir)
    if run is None or (mode := read_mode() or run.mode) == "off":
        return
    if is_locked(run_dir / LOCK_FILE):
        raise TrainingError(f"{run_dir} is training, and its W&B run takes only one writer")
    # An offline process cannot read the earlier summary, so repeat it, or `wandb sync` could replace it.
    latest = {key: value for record in read_history(run_dir) for key, value in select_scalars(record).items()}
    upload_records(run_dir, replace(run, mode=mode), [], summary={**latest, **values}, seconds=SHUTDOWN_SECONDS)
