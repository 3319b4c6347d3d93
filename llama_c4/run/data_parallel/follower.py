"""The training loop of data-parallel ranks other than 0, which compute their share of the work and write nothing.

Rank 0 owns the run folder, records, checkpoints and console output. The other ranks run the same loop and take part in
its all-reduces and agreement points. They get all saved state from rank 0, so they need not see the run folder.
"""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import final

import torch

from llama_c4.config.schema import RunConfig
from llama_c4.data.loading.loader import BlockStream
from llama_c4.evaluation.probe import run_final_validation
from llama_c4.optim.lr_schedule import build_lr_function
from llama_c4.run.build import Engine, count_micro_step_blocks, select_validated_models
from llama_c4.run.data_parallel.coordination import build_agreement_rule
from llama_c4.run.extensions import build_callback_runner
from llama_c4.run.probes import SharedContext, build_evaluation_probes
from llama_c4.runtime.compilation import treat_compiler_error_as_stop
from llama_c4.runtime.distributed import Ranks
from llama_c4.runtime.seeding import get_rng_state, restore_rng_state
from llama_c4.runtime.stop_signals import EXIT_STOPPED, Stopped
from llama_c4.trainer.callback_runner import CallbackRunner
from llama_c4.trainer.engine import Record, StepOutcome
from llama_c4.trainer.full_batch import FullBatchEngine
from llama_c4.trainer.gathering_logger import gather_if_distributed
from llama_c4.trainer.loop import train
from llama_c4.training_plan import Progress, Update


def run_follower(config: RunConfig, shared: SharedContext, stream: BlockStream, engine: Engine, folder: Path) -> int:
    """Train in lockstep with rank 0, which owns the run folder.

    Returns:
        The exit code: 0 if finished, 75 if stopped, or 130 if stopped by Ctrl-C.
    Raises:
        TrainingError: Training failed, or another rank has exited.
    """
    ranks, progress = shared.runtime.ranks, Progress()
    callbacks = build_callback_runner(
        config, shared, engine, progress, folder, lambda record: None, lambda message: None
    )
    try:
        with ranks.long_work():
            _receive_position(ranks, progress, stream, callbacks)
            if callbacks is not None:
                callbacks.start_training()
        if isinstance(engine, FullBatchEngine):
            ranks.agree()
            engine.calibration = ranks.broadcast(None)  # the scales of the fixed-point gradient accumulator
        agrees_after = build_agreement_rule(config, ranks)
        is_done = train(
            engine,
            stream,
            shared.plan,
            progress,
            micro_batch_size=count_micro_step_blocks(config, ranks),
            get_lr=build_lr_function(config.optim, config.lr_schedule, shared.plan),
            checkpoints=_NullCheckpoints(),
            logger=gather_if_distributed(_NullLogger(), engine, agrees_after),
            probes=build_evaluation_probes(config.topology, config.evaluation, shared),
            stop=shared.stop,
            hooks=callbacks,
            ranks=ranks,
            agrees_after=agrees_after,
        )
        record: Record = {}
        if is_done and config.evaluation.full_at_end:
            with treat_compiler_error_as_stop(lambda: ranks.stop_after_compiler_error(shared.stop)):
                record, _ = run_final_validation(
                    shared.validator,
                    engine,
                    shared.plan,
                    progress,
                    models=select_validated_models(config.topology, config.evaluation),
                )
        if is_done and callbacks is not None:
            with ranks.long_work():
                callbacks.end_training(record)
    except Stopped:
        is_done = False
    ranks.finish(is_stopped=not is_done)
    return 0 if is_done else shared.stop.exit_code or EXIT_STOPPED


def send_position(ranks: Ranks, progress: Progress, stream: BlockStream, callbacks: CallbackRunner | None) -> None:
    """Send the rest of rank 0's state to the other ranks, whose engines have loaded what rank 0's engine has loaded."""
    rng_state = get_rng_state()  # an optimizer that draws random numbers must agree across ranks
    rng_state["cuda"] = [torch.cuda.get_rng_state()] if torch.cuda.is_initialized() else []
    callback_state = None if callbacks is None else callbacks.get_loaded_state()
    ranks.agree()
    ranks.broadcast_state((progress.state_dict(), stream.state_dict(progress.sequences), callback_state, rng_state))


def _receive_position(ranks: Ranks, progress: Progress, stream: BlockStream, callbacks: CallbackRunner | None) -> None:
    ranks.agree()
    progress_state, stream_state, callback_state, rng_state = ranks.broadcast_state(None)
    progress.load_state_dict(progress_state)
    stream.check_state(stream_state)  # keeps the length of a pass if the cache was extended
    if callbacks is not None:
        callbacks.load_state_dict(callback_state)
    restore_rng_state(rng_state | {"cuda": rng_state["cuda"] * torch.cuda.device_count()})


@final
class _NullCheckpoints:
    """`Checkpoints` for the loop that save nothing. Rank 0 requests what it needs at an agreement point."""

    def save_if_due(self, progress: Progress, update: Update) -> None: ...
    def save_recovery(self, progress: Progress) -> None: ...
    def save_recovery_if_due(self, progress: Progress) -> None: ...
    def save_final(self, progress: Progress) -> None: ...


@final
class _NullLogger:
    """A `Logger` for the loop that discards everything."""

    def log_update(self, progress: Progress, update: Update, outcome: StepOutcome, lr: float) -> None: ...
    def log_record(self, record: Record) -> None: ...
    def phase(self, name: str) -> AbstractContextManager[object]:
        return nullcontext()
