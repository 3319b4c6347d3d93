"""Estimate the disk space of a run, and compare it with the free space. Does not import torch."""

import math
import shutil
from pathlib import Path

from llama_c4.config.errors import CheckpointError
from llama_c4.config.formatting import format_memory
from llama_c4.config.schema import DYNAMICS_NEEDS, CustomOptimConfig, RunConfig
from llama_c4.config.validation.exclusive_keys import is_local_tokenizer
from llama_c4.config.workers import num_workers
from llama_c4.data.cache import CACHE_TOKENIZER_FILE, get_token_dtype
from llama_c4.dynamics.recording.cadence import is_due
from llama_c4.model.accounting import num_parameters
from llama_c4.model.family import get_family
from llama_c4.run.checks.estimate import (
    build_run_plan,
    count_parameter_bytes,
    estimate_ema_bytes,
    estimate_outer_state_bytes,
)
from llama_c4.run.state import RunState
from llama_c4.run.trunk_rules import keeps_trunk
from llama_c4.runtime.distributed.torchrun_env import warn_once
from llama_c4.storage.checkpoint.json_records import get_source
from llama_c4.training_plan import select_checkpoint_epochs

NUM_RECOVERY_CHECKPOINTS = 2
"""Periodic checkpoints that a run keeps while it trains. During gradient accumulation, they also hold the gradients."""


def check_disk_space(state: RunState) -> None:
    """Reject a run if not even one checkpoint fits, and warn if its other files may not fit."""
    if (free_bytes := read_free_bytes(state.folder)) is None:
        return
    config = state.config
    saves = config.training.checkpoint_policy != "none" or config.training.rescue.every_minutes is not None
    if saves and (checkpoint_bytes := estimate_checkpoint_bytes(config, at_least=True)) > free_bytes:
        raise CheckpointError(
            f"run.output_dir={state.folder.parent}: one checkpoint needs {format_memory(checkpoint_bytes)} of disk "
            f"space, but only {format_memory(free_bytes)} is free. Free some space or choose another folder."
        )

    required_bytes = estimate_disk_bytes(config) + estimate_recovery_bytes(config)
    if state.resumes and required_bytes > free_bytes:
        required_bytes -= sum(file.stat().st_size for file in state.folder.rglob("*") if file.is_file())
    warn_if_disk_is_short(state.folder.parent, required_bytes, "a run")


def warn_if_disk_is_short(output_dir: Path, required_bytes: int, subject: str) -> None:
    """Log a warning if the estimated size of `subject`, such as "a run", exceeds the free space."""
    free_bytes = read_free_bytes(output_dir)
    if free_bytes is not None and required_bytes > free_bytes:
        warn_once(
            f"run.output_dir={output_dir}: {subject} may need {format_memory(required_bytes)} of disk space, but only "
            f"{format_memory(free_bytes)} is free. Free some space, choose another folder, or store less "
            "(training.checkpoint_policy, dynamics)."
        )


def read_free_bytes(path: Path) -> int | None:
    """Read the free space where `path` is or would be created; None if the file system reports no size."""
    candidates = (path, *path.absolute().parents)
    nearest_existing = next(folder for folder in candidates if folder.is_dir())
    usage = shutil.disk_usage(nearest_existing)
    return usage.free if usage.total else None


def estimate_checkpoint_bytes(config: RunConfig, *, in_update: bool = False, at_least: bool = False) -> int:
    """Estimate a checkpoint's size: every worker's weights and optimizer state, plus gradients if `in_update`.

    Args:
        at_least: Count only the weights if the user's code or parameter groups determine the optimizer state.
    """
    bytes_per_value = 8 if config.runtime.precision == "float64" else 4
    is_custom = isinstance(config.optim, CustomOptimConfig) or not get_family(config.model).parameter_shapes
    if at_least and (is_custom or config.optim.groups):
        return count_parameter_bytes(config) * (num_workers(config.topology) or 1)

    values_per_parameter = 1 + config.optim.num_states
    if in_update:
        values_per_parameter += 1
    if config.callbacks and get_source(config.training) is not None and not at_least:
        values_per_parameter += 1  # the weights that on_train_start first saw, which the seed cannot rebuild
    if config.evaluation.weights == "ema" and not at_least:
        values_per_parameter += 1  # the evaluation weights, unless they share the EMA's storage
    num_values = values_per_parameter * num_parameters(config.model)
    if (num_matrix_states := config.optim.num_matrix_states) is not None:
        num_matrix_values = get_family(config.model).num_non_embedding_parameters
        num_values += (num_matrix_states - config.optim.num_states) * num_matrix_values
    worker_bytes = bytes_per_value * num_values + estimate_outer_state_bytes(config) + estimate_ema_bytes(config)
    return worker_bytes * (num_workers(config.topology) or 1)


def estimate_recovery_bytes(config: RunConfig) -> int:
    """Estimate the additional disk space that a run needs while it trains."""
    return NUM_RECOVERY_CHECKPOINTS * estimate_checkpoint_bytes(config, in_update=True)


def keeps_tokenizer(config: RunConfig) -> bool:
    """Check whether a run folder gets a copy of the tokenizer.

    Without weights, the copy would be most of the folder. It is then needed only to repeat a run with a local file.
    """
    return config.training.checkpoint_policy != "none" or is_local_tokenizer(config.data.tokenizer_name or "")


def estimate_disk_bytes(config: RunConfig) -> int:
    """Estimate a finished run's size: its checkpoints, its tokenizer and the recorded training dynamics."""
    training = config.training
    num_epochs = build_run_plan(config).num_epochs
    num_epoch_checkpoints = len(select_checkpoint_epochs(training, num_epochs=num_epochs))
    workers = num_workers(config.topology) or 1
    num_models = 1 if workers == 1 else workers + 1  # each worker, and their mean
    weight_bytes = count_parameter_bytes(config) * num_models
    checkpoint_bytes = estimate_checkpoint_bytes(config)

    total_bytes = num_epoch_checkpoints * (checkpoint_bytes + weight_bytes)
    if training.checkpoint_policy != "none":
        total_bytes += checkpoint_bytes + estimate_ema_bytes(config)  # final.pt and the folder ema
    if keeps_trunk(config):
        total_bytes += checkpoint_bytes
    tokenizer = Path(config.data.cache_dir, CACHE_TOKENIZER_FILE)
    if keeps_tokenizer(config) and tokenizer.is_file():
        total_bytes += tokenizer.stat().st_size
    return total_bytes + estimate_dynamics_bytes(config)


def estimate_dynamics_bytes(config: RunConfig) -> int:
    """Estimate the size of the stored gradients, updates and token losses. Other `dynamics` output is negligible."""
    dynamics = config.dynamics
    updates = range(1, build_run_plan(config).num_updates + 1)
    shapes = get_family(config.model).parameter_shapes  # if they are unknown, files are forecast at their full size
    num_excluded = sum(math.prod(shape) for name, shape in shapes.items() if name in dynamics.files_without)
    num_stored = num_parameters(config.model) - num_excluded
    bytes_per_value = 2 if dynamics.stored_dtype == "bfloat16" else 4
    vector_bytes = bytes_per_value * num_stored
    loss_bytes = get_token_dtype(config.model.vocab_size).itemsize * (config.data.fixed_tokens or 0)
    file_bytes = {"parameters": vector_bytes, "fixed_set": loss_bytes}

    total_bytes = 0
    for name, needs in DYNAMICS_NEEDS.items():
        if needs.file and (cadence := getattr(dynamics, name)):
            num_files = sum(is_due(cadence, update) for update in updates)
            total_bytes += num_files * file_bytes[needs.file]
    return total_bytes
