"""File and folder names inside a run folder. Numbers are zero-padded, so names sort by training progress."""

import os
import re
import sys
from collections.abc import Iterator
from fnmatch import fnmatchcase
from functools import partial
from pathlib import Path

from llama_c4.config.errors import CheckpointError, raise_if_disk_failure
from llama_c4.config.formatting import quote_path
from llama_c4.runtime.code_version import PACKAGE_DIR
from llama_c4.runtime.file_lookup import exists, is_file, list_folder
from llama_c4.runtime.user_code.record import VERSIONS_FILE
from llama_c4.storage.checkpoint.header import Position

FINAL_FILE = "final.pt"
RECOVERY_FOLDER = "rescue"
CHECKPOINTS_FOLDER = "checkpoints"
TRUNK_FILE = "trunk.pt"
WEIGHTS_FILE = "model.safetensors"
SEARCH_FILE = "search.json"
LOSSES_FILE = "losses.json"
SUPERSEDED_SUFFIX = ".superseded"
"""Ends the folder name of a run that a study has kept but no longer counts."""
CONFIG_FILE = "config.yaml"
HYDRA_FILE = "hydra.yaml"
STATUS_FILE = "status.json"
METRICS_FILE = "metrics.jsonl"
RESULT_FILE = "result.json"
BEST_FILE = "best.json"
ENVIRONMENT_FILE = "environment.json"
LINEAGE_FILE = "lineage.jsonl"
DIFF_FILE = "package.diff"
"""The diff of a run's latest attempt. It is empty if there were no edits, and missing if that is unknown."""
LOG_FILE = "run.log"
STATE_FILE = "state.pt"
EMA_FOLDER = "ema"
TOKENIZER_FILE = "tokenizer.json"
TOKENIZER_INFO_FILE = "tokenizer_info.json"

SCALARS_FILE = Path("dynamics", "scalars.jsonl")
UNITS_FILE = Path("dynamics", "units.json")
ARRAYS_FOLDER = Path("dynamics", "arrays")
ANALYSIS_FOLDER = Path("dynamics", "analysis")
MICRO_BATCHES_FOLDER = Path("micro_batches")
GRADIENTS_FOLDER = Path("gradients")
UPDATES_FOLDER = Path("updates")
TOKEN_LOSSES_FOLDER = Path("token_losses")
STEP_FOLDERS = (ARRAYS_FOLDER, MICRO_BATCHES_FOLDER, GRADIENTS_FOLDER, UPDATES_FOLDER, TOKEN_LOSSES_FOLDER)
"""Folders with one file per measured update, named `update_00000123.*`."""
RECORD_NAMES = (*dict.fromkeys(folder.parts[0] for folder in STEP_FOLDERS), METRICS_FILE)
"""The files and folders that grow during training. An attempt truncates them to the checkpoint that it loads."""
RUN_NAMES = frozenset(
    {
        CONFIG_FILE,
        STATUS_FILE,
        RESULT_FILE,
        BEST_FILE,
        ENVIRONMENT_FILE,
        DIFF_FILE,
        LINEAGE_FILE,
        LOG_FILE,
        *RECORD_NAMES,
        FINAL_FILE,
        TRUNK_FILE,
        CHECKPOINTS_FOLDER,
        RECOVERY_FOLDER,
        "trunk.json",
        "origin.json",
        "conventions.json",
        EMA_FOLDER,
        ".lock",
        "code",
        "evaluations.jsonl",
        "other_caches",
        "samples.json",
        "tasks",
        "validation_sums",
        "wandb.json",
        TOKENIZER_FILE,
        TOKENIZER_INFO_FILE,
    }
)
"""Every file and folder that belongs to the run itself, so that no Hydra output may take its name."""
PROBE_SET_PATTERN = "probe_set_*.safetensors"
"""Glob pattern of the probe sets, next to `SCALARS_FILE`: fixed samples of sequences for measuring dynamics."""
STEP_NAME = re.compile(r"step_(\d+)(\.\w+)?")
"""Name of a per-step file or folder in a run exported as a dataset; see `results/published/layout.py`."""
PUBLISHED_ANALYSES = "posthoc_curvature"  # folder of the curvature analyses in an exported run
CHECKSUMS_FILE = "SHA256SUMS"
"""The checksum list at the root of a dataset export."""
RUNS_TABLE_FILE = "runs.jsonl"
"""The loss table of an exported folder of runs."""
REPEAT_SCRIPT = "repeat.sh"
"""The script that repeats an exported study."""
PACKAGES_FOLDER = Path("submitted", "packages")
"""The copies of llama_c4 in a job folder; see `launch.package_copy`."""

_MAX_CHECKPOINT_DEPTH = 3
"""Number of parent folders to search, as from RUN/checkpoints/epoch-0004/state.pt up to RUN."""
_FINAL_NAME = re.compile(r"final(-update-\d+)?\.pt")
_OLD_RUN_NAME = re.compile(r"\.old-\d+$")
_PACKAGE_HASH = re.compile(r"[0-9a-f]{12}")
_EPOCH_NAME = re.compile(r"epoch-\d+")
_RECOVERY_NAME = re.compile(r"update-\d+-sequence-\d+\.pt")


def check_path_exists(path: Path) -> None:
    """Raise CheckpointError if the path of a run or checkpoint does not exist."""
    if path.exists():
        return
    if path.parent.name == CHECKPOINTS_FOLDER and (path.parent.parent / CONFIG_FILE).is_file():
        epochs = sorted(folder.name for folder in path.parent.glob("epoch-*") if _EPOCH_NAME.fullmatch(folder.name))
        if len(epochs) > 6:
            epochs = [*epochs[:3], "…", *epochs[-2:]]
        if epochs:
            raise CheckpointError(f"{path} does not exist. Choose from {', '.join(epochs)}.")
        raise CheckpointError(
            f"{path} does not exist: the run has no epoch checkpoints. Name its folder, {path.parent.parent}, or "
            "train it again under another run.name with training.checkpoint_policy=interval."
        )
    raise CheckpointError(f"{path} does not exist. List the runs with `llama-c4 runs`.")


def find_run_folder(path: Path) -> Path | None:
    """Return the run folder that is `path` or contains the checkpoint at `path`, or None if there is none."""
    parents = path.absolute().parents[:_MAX_CHECKPOINT_DEPTH]
    for folder in (path, *parents):
        if (folder / CONFIG_FILE).is_file() and (folder / STATUS_FILE).is_file():
            return folder
    return None


def find_enclosing_run(file: Path) -> Path | None:
    """Return the run folder or export that contains a file, directly or through a link, or None."""
    markers = (CONFIG_FILE, VERSIONS_FILE, STATUS_FILE, FINAL_FILE, WEIGHTS_FILE, RESULT_FILE)
    installations = (Path(sys.prefix), Path(sys.base_prefix), PACKAGE_DIR)
    for location in (file.absolute(), file.resolve()):
        if any(location.is_relative_to(installation) for installation in installations):
            continue
        for folder in location.parents:
            names = {name for name in markers if os.access(folder / name, os.F_OK)}
            # Any project may have a config.yaml, so it counts only together with another marker.
            if VERSIONS_FILE in names or (CONFIG_FILE in names and len(names) > 1):
                return folder
    return None


def find_standalone_weights(path: Path) -> Path | None:
    """Return the safetensors file that is `path` or is in the folder `path`.

    Return None if there is no such file, or if its folder is a run folder or an epoch checkpoint.
    """
    file = path / WEIGHTS_FILE if path.is_dir() else path
    if file.suffix != ".safetensors" or not file.is_file():
        return None
    if (file.parent / STATE_FILE).is_file() or (file.parent / STATUS_FILE).is_file():
        return None
    return file


def find_study_table(folder: Path) -> Path | None:
    """Return the loss table of a folder that is an exported study, or None for any other path."""
    is_study = all(os.access(folder / name, os.F_OK) for name in (RUNS_TABLE_FILE, CHECKSUMS_FILE))
    return folder / RUNS_TABLE_FILE if is_study else None


def is_hydra_output(folder: Path) -> bool:
    """Check whether a folder is a `hydra.output_subdir`. Such a folder has a config.yaml but is not a run folder."""
    # Unlike Path.exists, os.access does not raise for a folder without search permission.
    names = {name for name in (HYDRA_FILE, "overrides.yaml", METRICS_FILE) if os.access(folder / name, os.F_OK)}
    return names == {HYDRA_FILE, "overrides.yaml"}


def find_config_folder(path: Path) -> Path | None:
    """Return the nearest folder with a config.yaml above a file: its parent, or the enclosing checkpoint or run."""
    for folder in path.absolute().parents[:_MAX_CHECKPOINT_DEPTH]:
        if (folder / CONFIG_FILE).is_file():
            return folder
    return None


def get_epoch_folder(run_dir: Path, epoch: int) -> Path:
    """Return the folder of the checkpoint after an epoch (1-based)."""
    return run_dir / CHECKPOINTS_FOLDER / f"epoch-{epoch:04d}"


def get_worker_weights_path(worker: int) -> Path:
    """Return the path of one simulated worker's weights, relative to the epoch checkpoint."""
    return Path(f"worker-{worker:03d}") / WEIGHTS_FILE


def get_final_path(update: int) -> Path:
    """Return the path, relative to the run folder, of a final checkpoint that is named for its update count."""
    return Path(f"final-update-{update:08d}.pt")


def list_steps(folder: Path) -> list[tuple[Path, int]]:
    """List the `step_N` entries of an exported run's subfolder as (path, N) pairs, sorted by name."""
    matches = [(path, STEP_NAME.fullmatch(path.name)) for path in sorted(folder.glob("step_*"))]
    return [(path, int(match[1])) for path, match in matches if match]


def get_recovery_path(run_dir: Path, position: Position) -> Path:
    """Return the path of the recovery checkpoint at a position in training."""
    return run_dir / RECOVERY_FOLDER / f"update-{position.update:08d}-sequence-{position.sequences:012d}.pt"


def list_recovery_checkpoints(run_dir: Path) -> list[Path]:
    """List the recovery checkpoints, oldest first."""
    files = list_folder(run_dir / RECOVERY_FOLDER, "*.pt")
    return [path for path in files if _RECOVERY_NAME.fullmatch(path.name)]


def list_checkpoints(run_dir: Path) -> list[Path]:
    """List all checkpoint files that a run can resume from, excluding files that were renamed as corrupt or old."""
    checkpoints = []
    for path in list_folder(run_dir, "*.pt"):
        if _FINAL_NAME.fullmatch(path.name) and exists(path):  # a link may be dangling
            checkpoints.append(path)
    for folder in list_folder(run_dir / CHECKPOINTS_FOLDER):
        if _EPOCH_NAME.fullmatch(folder.name) and is_file(folder / STATE_FILE):
            checkpoints.append(folder / STATE_FILE)
    return checkpoints + list_recovery_checkpoints(run_dir)


def is_run_file(relative: Path) -> bool:
    """Check whether the run itself writes a path in its folder. A callback may have files in `checkpoints` too."""
    first, *rest = relative.parts
    if first == CHECKPOINTS_FOLDER:
        return bool(rest and _EPOCH_NAME.fullmatch(rest[0]))
    return first in RUN_NAMES or bool(_FINAL_NAME.fullmatch(first))


def is_tuning_folder(path: Path) -> bool:
    """Check whether a path is the folder of a study of `llama-c4 tune`, or its export."""
    return (path / SEARCH_FILE).is_file() and ((path / "stages").is_dir() or (path / CHECKSUMS_FILE).is_file())


def is_exported_study(path: Path) -> bool:
    """Check whether a path is the export of a study of `llama-c4 tune`, which no command may change."""
    return is_tuning_folder(path) and not (path / "stages").is_dir()


def find_exported_study(path: Path) -> Path | None:
    """Return the export of a study that is `path`, or has it as its definition or among its runs. Otherwise None."""
    if is_exported_study(path):
        return path
    absolute = path.resolve()
    for part in (absolute, *absolute.parents[:2]):  # up to `confirm` from EXPORT/confirm/SIZE/RUN
        if part.name in ("runs", "confirm", "long", "campaign.yaml") and is_exported_study(part.parent):
            return part.parent
    return None


def reject_exported_study(path: Path) -> None:
    """Raise CheckpointError if a command would manage or train runs in the export of a study."""
    if export := find_exported_study(path):
        raise CheckpointError(
            f"{export}: is the export of a study, which only `report`, `plot` and the like read. To train, repeat the "
            f"study in another folder: sh {quote_path(export / REPEAT_SCRIPT)}"
        )


def find_tuning_folder(run_dir: Path) -> Path | None:
    """Return the folder of the study that a run is in, as in FOLDER/confirm/SIZE/RUN, and otherwise None."""
    folder = run_dir.absolute().parent.parent.parent
    return folder if is_tuning_folder(folder) else None


def is_archived_run(run_dir: Path) -> bool:
    """Check whether a restart (NAME.old-N) or a study (NAME.superseded) has replaced a run."""
    return run_dir.name.endswith(SUPERSEDED_SUFFIX) or _OLD_RUN_NAME.search(run_dir.name) is not None


def is_package_copy(folder: Path) -> bool:
    """Check whether a folder is a job folder's copy of llama_c4. The path decides, so a partial copy counts too."""
    return _PACKAGE_HASH.fullmatch(folder.name) is not None and folder.parent.parts[-2:] == PACKAGES_FOLDER.parts


def find_output_files(directory: Path, pattern: str) -> Iterator[Path]:
    """Yield the files at any depth whose names match a glob pattern. Skip package copies and links to folders."""
    for parent, subfolders, file_names in os.walk(directory, onerror=partial(raise_if_disk_failure, path=directory)):
        subfolders[:] = [name for name in subfolders if not is_package_copy(Path(parent, name))]
        yield from (Path(parent, name) for name in file_names if fnmatchcase(name, pattern))


def is_tuning_run(run_dir: Path) -> bool:
    """Check whether a run belongs to the search of a study, and not to its confirmation."""
    runs_dir = run_dir.absolute().parent.parent
    return runs_dir.name == "runs" and is_tuning_folder(runs_dir.parent)
