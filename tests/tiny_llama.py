"""A tiny Llama, and helpers that train it without checkpoints or logging."""

from collections.abc import Callable
from typing import Any

import torch

from llama_c4.config.schema import LlamaConfig
from llama_c4.model.llama import Llama, build_model
from llama_c4.model.ops.cross_entropy import LossImpl
from llama_c4.optim.build import build_optimizer
from llama_c4.storage.metrics.window import StepOutcome
from llama_c4.trainer.sync import SyncEngine
from llama_c4.training_plan import Progress, TrainingPlan, Update
from tests.tiny_training import TinyStream, tiny_runtime


def llama_config(**changes: Any) -> LlamaConfig:
    values: dict[str, Any] = {
        "vocab_size": 17, "context_length": 4, "num_layers": 1, "hidden_size": 8, "num_heads": 2,
        "intermediate_size": 16, "rope_theta": 10_000.0, "norm_eps": 1e-5, "init_std": 0.2,
        "document_end": None, "segment_cap": None, "window_blocks": None,
    }  # fmt: skip
    return LlamaConfig(name="llama", **(values | changes))


def tiny_llama(*, dtype: torch.dtype = torch.float64, loss: LossImpl = "plain", attention: str = "reference") -> Llama:
    return build_model(llama_config(), seed=42, device="cpu", dtype=dtype, attention=attention, loss=loss)


def llama_engine(
    model: Llama,
    optim: Any,
    *,
    kernel: str = "plain",
    micro_batch_size: int = 2,
    kind: Callable[..., SyncEngine] = SyncEngine,
    **runtime: Any,
) -> SyncEngine:
    return kind(
        model,
        build_optimizer(optim, model, kernel=kernel),
        tiny_runtime(**runtime),
        grad_clip=optim.grad_clip,
        micro_batch_shape=(micro_batch_size, model.config.context_length),
    )


def accumulate(engine: SyncEngine, update: Update, *, split: int, stream: TinyStream) -> None:
    """Run the micro-steps of one update, with `split` blocks each."""
    for first in range(update.first_sequence, update.end_sequence, split):
        engine.accumulate(stream.batch(first, min(split, update.end_sequence - first)), update)


def run_plan(
    engine: SyncEngine, plan: TrainingPlan, *, split: int = 2, lr: float = 0.01, ignored: float = 0.0
) -> list[StepOutcome]:
    """Run all updates of a plan with a linearly decaying learning rate."""
    outcomes, stream = [], TinyStream(ignored=ignored)
    for update in plan.remaining(Progress()):
        accumulate(engine, update, split=split, stream=stream)
        outcomes.append(engine.apply(lr * (1 - update.index / plan.num_updates), update))
    return outcomes
