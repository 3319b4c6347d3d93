"""Let a trained model be evaluated on sequences that are longer than those of its training."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import nn

from llama_c4.config.errors import ConfigError, TrainingError, UserError
from llama_c4.config.instantiate import describe_exception
from llama_c4.config.schema import LlamaConfig, RunConfig
from llama_c4.model.accounting import estimate_evaluation_bytes
from llama_c4.model.ops.attention import is_plain_causal
from llama_c4.model.rope import MAX_ROPE_POSITIONS
from llama_c4.run.checks.estimate import assume_loss
from llama_c4.runtime.device_and_precision import Runtime
from llama_c4.runtime.hardware.memory import read_total_memory

_LENGTH_KEY = "evaluation.context_length"


def extend_rope(model: nn.Module, length: int) -> None:
    """Continue each RoPE table of a model to `length` positions, with the same frequencies.

    Raises:
        ConfigError: The model has edited a table, so its later rows are unknown.
    """
    for name, module in model.named_modules():
        # Recognized by its name, so that a copy of rope.py counts too.
        is_table = any(base.__name__ == "RotaryTable" for base in type(module).__mro__)
        rotary: Any = module
        if not is_table or getattr(rotary, "length", length) >= length:
            continue
        trained_rows = rotary.table
        rotary.length = length  # recomputes the table, unless it was edited
        is_complete = len(rotary.table) >= min(length, MAX_ROPE_POSITIONS)
        if not (is_complete and torch.allclose(rotary.table[: len(trained_rows)], trained_rows, atol=1e-6)):
            raise ConfigError(
                f"{_LENGTH_KEY}={length}: the model has its own values in {name}.table, which cannot be continued "
                f"beyond its {len(trained_rows)} positions. Use that length, or compute the angles in `forward`."
            )


def check_length_fits(config: RunConfig, runtime: Runtime, *, length: int, batch_size: int) -> None:
    """Raise ConfigError if a batch is estimated to exceed the memory. On a CPU, the system would kill the process."""
    model = config.model
    device_type = runtime.device.type
    required_bytes = estimate_evaluation_bytes(
        model,
        batch_size=batch_size,
        context_length=length,
        precision=runtime.precision,
        loss=assume_loss(config, device_type),
        device_type=device_type,
        has_training_state=False,
    )
    if isinstance(model, LlamaConfig):
        matrix_bytes = length**2 * runtime.param_dtype.itemsize  # [T, T]
        if config.runtime.attention in ("reference", "math") or config.runtime.deterministic:
            required_bytes += 3 * batch_size * model.num_heads * matrix_bytes  # scores, masked scores and their softmax
        elif not is_plain_causal(model):
            required_bytes += batch_size * matrix_bytes  # the mask
    total_bytes = read_total_memory(runtime.device)
    if total_bytes is not None and required_bytes > total_bytes:
        problem = (
            f"needs about {required_bytes / 2**30:.1f} GiB on {device_type}, which has {total_bytes / 2**30:.1f} GiB"
        )
        raise ConfigError(_format_memory_error(problem, length, batch_size))


def _format_memory_error(problem: str, length: int, batch_size: int) -> str:
    alternative = f" or evaluation.batch_size={batch_size}" if batch_size > 1 else ""
    return f"{_LENGTH_KEY}={length}: {problem}. Lower that length{alternative}, or use a device with more memory."


@contextmanager
def explain_length_errors(config: RunConfig, *, length: int, batch_size: int) -> Iterator[None]:
    """Convert the errors of passes beyond the training length to ConfigError."""
    try:
        yield
    except UserError, TrainingError, OSError:
        raise
    except Exception as error:  # user code may raise anything
        if isinstance(error, torch.OutOfMemoryError | MemoryError) or "DefaultCPUAllocator" in str(error):
            raise ConfigError(_format_memory_error("the device is out of memory", length, batch_size)) from error
        raise ConfigError(
            f"{_LENGTH_KEY}={length}: the model fails beyond its training length, with {describe_exception(error)}. "
            f"Use at most {config.model.context_length}, or let the model size its tables and masks by its input."
        ) from error
