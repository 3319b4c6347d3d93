"""The files of a run in the layout in which full-batch runs are published as data sets.

    config.json, config.yaml, metrics.jsonl, result.json, tokenizer.json, tokenizer_info.json
    dynamics/scalars.jsonl, dynamics/arrays/step_000122.npz, dynamics/probe_set_DIGEST.safetensors
    micro_batches/step_000122.npz            loss and targets of every micro-batch
    gradients/step_000122.safetensors        gradient at the weights before the step
    updates/step_000122.safetensors          weights after the step less those before
    token_losses/step_000122.npy             losses at the weights before the step
    checkpoints/step_000123/                 weights after so many steps, and the state to resume from
    posthoc_curvature/step_000123/           analyses of such a state

Steps count from 0 there and updates from 1 here: update 123 is step 122, and the state behind it is checkpoint 123, the
weights at which the gradient of step 123 was taken.
"""

from __future__ import annotations

import hashlib
import re
import shutil
from pathlib import Path
from typing import BinaryIO

from safetensors.torch import save

from llama_c4.checkpoint.paths import (
    ANALYSIS_FOLDER,
    PROBE_SETS,
    PUBLISHED_ANALYSES,
    SCALARS_FILE,
    STEP_FOLDERS,
    SUMS_FILE,
    UNITS_FILE,
    WEIGHTS_FILE,
    state_files,
)
from llama_c4.checkpoint.weights import StoredWeights, load_weights
from llama_c4.config.errors import CheckpointError

RECORDS = (Path("metrics.jsonl"), SCALARS_FILE)
PLAIN_FILES = (Path("config.yaml"), Path("result.json"), UNITS_FILE)

_STEP_FILE = re.compile(r"update_(\d+)(\.\w+)")
_ANALYSED = re.compile(r"update_(\d+)")


def copy_run(run_dir: Path, folder: Path) -> None:
    """Copy what a run has into a new folder of the layout; nothing is changed but names.

    Raises:
        OSError: As the system reports it.
    """
    folder.mkdir(parents=True)
    _copy_states(run_dir, folder / "checkpoints")  # before the records, which have to reach as far if the run goes on
    probe_sets = (path.relative_to(run_dir) for path in sorted((run_dir / SCALARS_FILE.parent).glob(PROBE_SETS)))
    for file in filter(lambda name: (run_dir / name).is_file(), (*PLAIN_FILES, *probe_sets)):
        (folder / file).parent.mkdir(exist_ok=True)
        shutil.copyfile(run_dir / file, folder / file)
    for file in filter(lambda name: (run_dir / name).is_file(), RECORDS):
        (folder / file).parent.mkdir(exist_ok=True)
        whole, _, _ = (run_dir / file).read_bytes().rpartition(b"\n")  # a torn last line is no record
        (folder / file).write_bytes(whole + b"\n" if whole else b"")
    for place in STEP_FOLDERS:
        for path in sorted((run_dir / place).glob("update_*")):
            if name := _STEP_FILE.fullmatch(path.name):
                (folder / place).mkdir(parents=True, exist_ok=True)
                shutil.copyfile(path, folder / place / f"step_{int(name[1]) - 1:06d}{name[2]}")
    for path in sorted((run_dir / ANALYSIS_FOLDER).glob("update_*")):
        if (name := _ANALYSED.fullmatch(path.name)) and any(path.glob("*.json")):
            # Results alone: the folders of their parts name machines and may be at work.
            place = folder / PUBLISHED_ANALYSES / f"step_{int(name[1]):06d}"
            shutil.copytree(path, place, ignore=shutil.ignore_patterns("*.parts"))


def _copy_states(run_dir: Path, folder: Path) -> None:
    """Weights as safetensors and the whole state, of every update that has one."""
    for file in state_files(run_dir):
        try:
            with file.open("rb") as source:
                _copy_state(load_weights(file), source, folder)
        except (FileNotFoundError, CheckpointError):
            if file.exists():
                raise
            # The run goes on, and has replaced this rolling state by a further one.


def _copy_state(stored: StoredWeights, source: BinaryIO, folder: Path) -> None:
    place = folder / f"step_{stored.position.update:06d}"
    if place.exists():
        return
    (place / "resume_state").mkdir(parents=True)
    weights = {name: tensor.contiguous() for name, tensor in stored.weights.items()}
    (place / WEIGHTS_FILE).write_bytes(save(weights, metadata={"format": "pt"}))
    with (place / "resume_state" / "state.pt").open("wb") as copy:
        shutil.copyfileobj(source, copy)


def write_sums(folder: Path) -> int:
    """Write SHA256SUMS over every file of a folder, as `sha256sum -c` reads it; returns their number."""
    files = sorted(path for path in folder.rglob("*") if path.is_file() and path.name != SUMS_FILE)
    (folder / SUMS_FILE).write_text("".join(checksum_line(path, folder) for path in files), encoding="utf-8")
    return len(files)


def checksum_line(path: Path, root: Path) -> str:
    """Compute a file's line in the SHA256SUMS of the folder `root`."""
    with path.open("rb") as file:
        return f"{hashlib.file_digest(file, 'sha256').hexdigest()}  {path.relative_to(root).as_posix()}\n"
