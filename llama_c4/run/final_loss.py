"""Read the loss that a run returns to Hydra's callbacks and sweepers. Does not import torch."""

import math
from pathlib import Path

from llama_c4.runtime.atomic_io import read_json
from llama_c4.runtime.file_lookup import is_file
from llama_c4.storage.checkpoint.paths import RESULT_FILE, STATUS_FILE
from llama_c4.storage.checkpoint.run_folder import read_status
from llama_c4.storage.metrics.records import STOPPED_EARLY, from_strict


def read_loss(folder: Path, result_name: str = RESULT_FILE) -> float | None:
    """Read a run's final validation loss in nats: inf if it diverged or was stopped early, None if it has none."""
    if not is_file(folder / result_name):
        is_diverged = is_file(folder / STATUS_FILE) and read_status(folder)["state"] == "diverged"
        return math.inf if is_diverged else None
    result = from_strict(read_json(folder / result_name))
    loss = math.inf if result.get("status") == STOPPED_EARLY else result.get("loss")
    if loss is None:
        return None
    return float(loss) if math.isfinite(loss) else math.inf
