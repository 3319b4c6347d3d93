"""Derive a run's training plan and memory estimate from its config. Does not import torch."""

from __future__ import annotations

from functools import cache
from typing import Literal

from llama_c4.checkpoint.epoch_policy import export_epochs
from llama_c4.config.errors import ConfigError
from llama_c4.config.schema import (
    CustomOptimConfig,
    DataConfig,
    FullBatchConfig,
    OptimConfig,
    RunConfig,
    TrainingConfig,
)
from llama_c4.config.validation.rules import measured_dynamics
from llama_c4.config.workers import batches_workers, compiles, dealt_workers, num_workers
from llama_c4.model.accounting import (
    additional_memory_bytes,
    choose_loss,
    estimate_evaluation_bytes,
    estimate_memory_bytes,
    num_parameters,
)
from llama_c4.optim.momentum_schedule import check_events
from llama_c4.training_plan import TrainingPlan, build_plan

_build_plan = cache(build_plan)  # checks and forecasts request the same plan repeatedly


def plan_of(config: RunConfig) -> TrainingPlan:
    """Build and validate the run's training plan.

    Raises:
        ConfigError: The budget, epochs and batch size are inconsistent, or a setting refers to an update or epoch that
            the run never reaches.
    """
    plan = updates_of(config)
    check_events(config.optim, num_updates=plan.num_updates)
    export_epochs(config.training, num_epochs=plan.num_epochs)
    return plan


def updates_of(config: RunConfig) -> TrainingPlan:
    """Build the training plan without checking scheduled events, which a short benchmark need not reach.

    Raises:
        ConfigError: The budget, epochs and batch size are inconsistent.
    """
    plan = _build_plan(
        config.training,
        num_parameters=num_parameters(config.model),
        context_length=config.model.context_length,
        num_workers=dealt_workers(config.topology),
    )
    misaligned = next((end for end in plan.boundaries if end % plan.batch_blocks), None)
    if takes_whole_set(config.data, config.training) and misaligned is not None:
        fixed = config.data.fixed_tokens
        raise ConfigError(
            f"data.fixed_tokens={fixed}: an epoch ends after {misaligned * plan.context_length} targets, in the middle "
            f"of a pass, so that update would not cover the whole fixed set. Set training.epoch_tokens and "
            f"training.total_tokens to multiples of {fixed}."
        )
    return plan


def check_job(config: RunConfig) -> None:
    """Run the machine-independent checks for a job that will start later, possibly on another machine.

    Raises:
        ConfigError: The plan or custom optimizer is invalid, or the runtime settings were tuned for another recipe.
    """
    plan_of(config)
    check_optimizer(config.optim)
    tuned, recipe = config.runtime.tuned_for, tuned_recipe(config)
    if tuned is not None and f", {recipe}, " not in tuned:
        raise ConfigError(
            f"runtime=tuned was tuned for {tuned}, but this run uses {recipe}. Put it in a separate sweep with its "
            "own settings from `llama-c4 benchmark`, or use runtime=auto."
        )


def check_optimizer(optim: OptimConfig) -> None:
    """Import and test a custom optimizer class. Imports torch only in that case.

    Raises:
        ConfigError: The class cannot be imported or used.
    """
    if isinstance(optim, CustomOptimConfig):
        from llama_c4.optim.build import checked_custom
        from llama_c4.run.hydra.job import scratch_job

        with scratch_job():
            checked_custom(optim)


def tuned_recipe(config: RunConfig) -> str:
    """Describe the parts of the recipe that tuned settings depend on: the model shape and batch size.

    The text is stored in `runtime.tuned_for` and compared later, so its format must not change.
    """
    model, workers = config.model, num_workers(config.topology)
    shape = f"{model.num_layers} layers of {model.hidden_size} with context {model.context_length}"
    if workers is not None:
        shape = f"{workers} workers of {shape}"
    batch = f"updates of {config.training.batch_tokens} targets"
    if isinstance(config.trainer, FullBatchConfig):  # the micro-batch size is part of this trainer's recipe
        batch += " in full batches"
    return f"{shape}, {batch}"


def takes_whole_set(data: DataConfig, training: TrainingConfig) -> bool:
    """Check whether each update's batch is the whole fixed set."""
    return data.fixed_tokens == training.batch_tokens


def loss_form_of(config: RunConfig, device_type: str) -> Literal["plain", "chunked"]:
    """Resolve `runtime.loss` to a cross-entropy implementation. `auto` follows benchmark results."""
    if config.runtime.loss != "auto":
        return config.runtime.loss
    return choose_loss(
        device_type=device_type,
        micro_batch_size=config.training.micro_batch_size,
        context_length=config.model.context_length,
        vocab_size=config.model.vocab_size,
    )


def memory_bytes(config: RunConfig, device_type: str) -> int:
    """Estimate the peak tensor memory of training or of validating one sequence, within a third.

    `auto` assumes a GPU with bfloat16 and a working compiler; `run.memory_fit.resolve_auto` substitutes a known device.
    """
    precision = _assume_precision(config, device_type)
    measured = measured_dynamics(config.dynamics)
    batch_sequences = max(1, config.training.batch_tokens // config.model.context_length)
    training = estimate_memory_bytes(
        config.model,
        micro_batch_size=min(batch_sequences, config.training.micro_batch_size),
        precision=precision,
        loss=loss_form_of(config, device_type),
        device_type=device_type,
        compiled=compiles(config.runtime, device_type),
        num_workers=num_workers(config.topology) or 1,
        batch_workers=batches_workers(config.runtime, device_type),
        recompute=config.runtime.recompute,
    )
    training += additional_memory_bytes(config.model, config.trainer, measured, precision=precision)
    return max(training, evaluation_bytes(config, device_type, batch_size=1))


def evaluation_bytes(config: RunConfig, device_type: str, *, batch_size: int) -> int:
    """Estimate the peak tensor memory of a validation with this batch size, training state included."""
    precision = _assume_precision(config, device_type)
    return additional_memory_bytes(config.model, config.trainer, (), precision=precision) + estimate_evaluation_bytes(
        config.model,
        batch_size=batch_size,
        context_length=config.evaluation.context_length or config.model.context_length,
        precision=precision,
        loss=loss_form_of(config, device_type),
        device_type=device_type,
        num_workers=num_workers(config.topology) or 1,
    )


def _assume_precision(config: RunConfig, device_type: str) -> Literal["float32", "bfloat16", "float64"]:
    if config.runtime.precision != "auto":
        return config.runtime.precision
    return "bfloat16" if device_type == "cuda" else "float32"
