"""Where states and dynamics lie in a run folder. Names carry the numbers in fixed widths: their order is progress."""

from __future__ import annotations

import os
import re
from pathlib import Path

from llama_c4.checkpoint.header import Position
from llama_c4.config.errors import CheckpointError

FINAL_FILE = "final.pt"
RESCUE_FOLDER = "rescue"
EXPORT_FOLDER = "checkpoints"
WEIGHTS_FILE = "model.safetensors"
CONFIG_FILE = "config.yaml"
HYDRA_FILE = "hydra.yaml"
STATUS_FILE = "status.json"
STATE_FILE = "state.pt"
TOKENIZER_FILE, TOKENIZER_INFO_FILE = "tokenizer.json", "tokenizer_info.json"

SCALARS_FILE = Path("dynamics", "scalars.jsonl")
UNITS_FILE = Path("dynamics", "units.json")
ARRAYS_FOLDER = Path("dynamics", "arrays")
ANALYSIS_FOLDER = Path("dynamics", "analysis")
MICRO_BATCHES_FOLDER = Path("micro_batches")
GRADIENTS_FOLDER, UPDATES_FOLDER, TOKEN_LOSSES_FOLDER = Path("gradients"), Path("updates"), Path("token_losses")
STEP_FOLDERS = (ARRAYS_FOLDER, MICRO_BATCHES_FOLDER, GRADIENTS_FOLDER, UPDATES_FOLDER, TOKEN_LOSSES_FOLDER)
"""With a file for each update that was measured, `update_00000123.*`."""
PROBE_SETS = "probe_set_*.safetensors"
"""Beside the scalars, whose rows name them."""
STEP_NAME = re.compile(r"step_(\d+)(\.\w+)?")
"""Of a file or folder in the published layout."""
PUBLISHED_ANALYSES = "posthoc_curvature"
SUMS_FILE = "SHA256SUMS"
"""At the top of a folder that was exported to be published."""

_FINAL_NAME = re.compile(r"final(-update-\d+)?\.pt")
_EXPORT_NAME = re.compile(r"epoch-\d+")
_RESCUE_NAME = re.compile(r"update-\d+-sequence-\d+\.pt")


def check_there(path: Path) -> None:
    """Raises CheckpointError where nothing has the name of a run, export or state."""
    if not path.exists():
        raise CheckpointError(f"{path}: no such run, export or state; `llama-c4 runs` lists the runs")


def run_folder_of(path: Path) -> Path | None:
    """The run folder that a path is or that a state lies in; None where it lies in none."""
    places = (path, *list(path.absolute().parents)[:3])
    return next((p for p in places if (p / CONFIG_FILE).is_file() and (p / STATUS_FILE).is_file()), None)


def lone_weights(path: Path) -> Path | None:
    """The safetensors file that a path names where no state belongs to it; None for runs, exports and states."""
    file = path / WEIGHTS_FILE if path.is_dir() else path
    is_lone = file.suffix == ".safetensors" and file.is_file() and not (file.parent / STATE_FILE).is_file()
    return file if is_lone and not (file.parent / STATUS_FILE).is_file() else None


def is_hydra_output(folder: Path) -> bool:
    """Return whether a folder is a `hydra.output_subdir`, whose config.yaml does not make it a run folder."""
    # Unlike Path.exists, os.access does not raise for a folder without search permission.
    names = {name for name in (HYDRA_FILE, "overrides.yaml", "metrics.jsonl") if os.access(folder / name, os.F_OK)}
    return names == {HYDRA_FILE, "overrides.yaml"}


def config_beside(path: Path) -> Path | None:
    """The folder with the config.yaml of a file: its own, or that of the export or run around it."""
    return next((p for p in list(path.absolute().parents)[:3] if (p / CONFIG_FILE).is_file()), None)


def export_folder(run_dir: Path, epoch: int) -> Path:
    """The export at the end of an epoch (1-based)."""
    return run_dir / EXPORT_FOLDER / f"epoch-{epoch:04d}"


def worker_weights_file(worker: int) -> Path:
    """The weights of one packed worker, relative to an export."""
    return Path(f"worker-{worker:03d}") / WEIGHTS_FILE


def final_path(update: int) -> Path:
    """The state after so many updates that is not the last one of its run folder, relative to it."""
    return Path(f"final-update-{update:08d}.pt")


def steps_in(folder: Path) -> list[tuple[Path, int]]:
    """What a folder of the published layout holds, each with its step, in their order."""
    found = [(path, STEP_NAME.fullmatch(path.name)) for path in sorted(folder.glob("step_*"))]
    return [(path, int(name[1])) for path, name in found if name]


def rescue_path(run_dir: Path, position: Position) -> Path:
    """The rolling state of a position."""
    return run_dir / RESCUE_FOLDER / f"update-{position.update:08d}-sequence-{position.sequences:012d}.pt"


def rescue_files(run_dir: Path) -> list[Path]:
    """Rolling states, the furthest last."""
    files = sorted((run_dir / RESCUE_FOLDER).glob("*.pt"))
    return [path for path in files if _RESCUE_NAME.fullmatch(path.name)]


def state_files(run_dir: Path) -> list[Path]:
    """Every file of a run folder that a run may continue from; what was set aside is left out."""
    finals = [path for path in sorted(run_dir.glob("*.pt")) if _FINAL_NAME.fullmatch(path.name) and path.exists()]
    folders = [path for path in sorted((run_dir / EXPORT_FOLDER).glob("*")) if _EXPORT_NAME.fullmatch(path.name)]
    exports = [folder / STATE_FILE for folder in folders]
    return [*finals, *filter(Path.is_file, exports), *rescue_files(run_dir)]
