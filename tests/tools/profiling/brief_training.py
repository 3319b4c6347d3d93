"""Run the benchmark's training loop for a few updates."""

from collections.abc import Callable

from llama_c4.config.schema import RunConfig
from llama_c4.run.checks.estimate import build_plan_without_schedule_checks
from llama_c4.runtime.device_and_precision import Runtime
from llama_c4.tools.profiling.timed_run import (
    CallbackLogger,
    _build_calibrated_engine,
    _shorten_run,
    _train,
    build_synthetic_stream,
)
from llama_c4.training_plan import Update


def train_briefly(config: RunConfig, runtime: Runtime, updates: int, on_update: Callable[[Update], None]) -> None:
    """Run the training loop for a few updates on random tokens, calling `on_update` after each."""
    config = _shorten_run(config, updates, batch_tokens=config.training.batch_tokens)
    plan = build_plan_without_schedule_checks(config)
    stream = build_synthetic_stream(config, runtime.device)
    engine = _build_calibrated_engine(config, runtime, plan, stream)
    _train(engine, stream, config, plan, CallbackLogger(on_update))
