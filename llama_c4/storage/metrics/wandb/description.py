"""Describe a run to W&B beyond its config and records: its environment, its state, and the details on request."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from llama_c4.config.conf_files import LAUNCH_KEY
from llama_c4.config.dotted_keys import get_dotted
from llama_c4.config.errors import CheckpointError, TrainingError
from llama_c4.runtime.atomic_io import read_json
from llama_c4.runtime.stop_signals import EXIT_STOPPED
from llama_c4.storage.metrics.records import read_typed_overrides
from llama_c4.storage.metrics.wandb.run_identity import WandbRun, build_init_arguments

EXIT_CODES = {"finished": 0, "diverged": 1, "failed": 1, "interrupted": EXIT_STOPPED}
"""The state in which an attempt has ended → its exit code."""
ENVIRONMENT_KEYS = {
    "llama_c4": "versions.llama-c4",
    "torch": "versions.torch",
    "gpu": "hardware.gpu.name",
    "cpu": "hardware.cpu",
    "precision": "precision",
    "ranks": "processes",
    "slurm_job_id": "slurm.SLURM_JOB_ID",
    "parameters": "parameters",
    "non_embedding_parameters": "non_embedding_parameters",
}
"""Key in the logged config's `environment` → key in environment.json, whose other values are not uploaded."""
_PRIVATE_OVERRIDES = ("hydra", LAUNCH_KEY)
"""Prefixes of the overrides with which users pass secrets to a job."""


def build_start_item(
    run_dir: Path,
    run: WandbRun,
    config: Mapping[str, Any],
    environment: Mapping[str, Any],
    *,
    is_new: bool,
    overrides: Sequence[str] = (),
) -> dict[str, Any]:
    """Build the first input line of the W&B subprocess.

    Args:
        environment: The contents of environment.json.
        is_new: False to omit the lines that run.log has now, because they belong to earlier attempts of this W&B run.
        overrides: The command's overrides. If empty, the overrides that the run folder stores are used.
    """
    section = {name: get_dotted(environment, key) for name, key in ENVIRONMENT_KEYS.items()}
    if array_id := get_dotted(environment, "slurm.SLURM_ARRAY_JOB_ID"):
        task_id = get_dotted(environment, "slurm.SLURM_ARRAY_TASK_ID")
        section["slurm_job_id"] = f"{array_id}_{task_id}"  # as `squeue` and `status` show it

    log_file = run_dir.absolute() / "run.log"
    log: dict[str, Any] = {"path": None, "offset": 0}
    if not is_new:
        with suppress(OSError):
            log["offset"] = log_file.stat().st_size

    settings = {}
    if get_dotted(config, "logging.wandb.details"):
        log["path"] = str(log_file)
        settings["git_commit"] = get_dotted(environment, "git.commit")
        overrides = overrides or read_typed_overrides(run_dir)
        section["overrides"] = [text for text in overrides if not text.lstrip("+~").startswith(_PRIVATE_OVERRIDES)]
    arguments = build_init_arguments(run_dir, run, {**config, "environment": section})
    return arguments | {"settings": settings, "log": log}


def build_end_item(run: WandbRun, state: str, exit_code: int) -> dict[str, Any]:
    """Build the last input line of the W&B subprocess.

    W&B shows the state `finished` as Finished, and `diverged` and `failed` as Failed. It shows `interrupted`, as before
    a requeue, as Preempted, or as Failed in a W&B sweep. Until then the state is `training`, which it shows as Running.
    """
    is_preempted = state == "interrupted" and run.sweep_id is None  # W&B would requeue a sweep's trial
    return {"exit_code": exit_code, "state": state, "is_preempted": is_preempted}


def read_end_state(run_dir: Path) -> str | None:
    """Return the key of `EXIT_CODES` that status.json records, or None if it records no end."""
    state = str(read_optional_json(run_dir / "status.json").get("state"))
    return state if state in EXIT_CODES else None


def read_optional_json(path: Path) -> dict[str, Any]:
    """Read a JSON object of a run folder. Return an empty dict if that fails, because W&B must not stop a run."""
    with suppress(CheckpointError, TrainingError, OSError, TypeError, ValueError):
        return dict(read_json(path))
    return {}
