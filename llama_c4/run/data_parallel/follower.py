"""The training loop of data-parallel ranks other than 0, which compute their share of the work and write nothing.

Rank 0 owns the run folder, records, checkpoints and console output. The other ranks run the same loop and take part in
its all-reduces, stop decisions and checkpoint collectives.
"""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import final

from llama_c4.checkpoint.components import OBSERVER_PREFIX, RNG_KEY
from llama_c4.checkpoint.format import read_checkpoint
from llama_c4.config.schema import RunConfig
from llama_c4.data.loading.loader import BlockStream
from llama_c4.evaluation.probe import run_final_validation
from llama_c4.optim.lr_schedule import build_lr_function
from llama_c4.run.build import Engine, count_micro_step_blocks, select_validated_models
from llama_c4.run.extensions import CALLBACKS_COMPONENT, build_callback_runner
from llama_c4.run.probes import SharedContext, build_evaluation_probes
from llama_c4.runtime.compilation import treat_compiler_error_as_stop
from llama_c4.runtime.distributed import Ranks
from llama_c4.runtime.seeding import restore_rng_state
from llama_c4.runtime.stop_signals import EXIT_STOPPED, Stopped
from llama_c4.trainer.engine import Record, StepOutcome
from llama_c4.trainer.full_batch import FullBatchEngine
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
    resume_point = ranks.broadcast(None)  # receive rank 0's ResumePoint
    if resume_point.checkpoint is not None:
        state_dicts = read_checkpoint(resume_point.checkpoint).parts
        engine.load_state_dict(state_dicts["engine"])
        progress.load_state_dict(state_dicts["progress"])
        restore_rng_state(state_dicts[RNG_KEY])  # an optimizer that draws random numbers must agree across ranks
        if callbacks is not None and (state := state_dicts.get(OBSERVER_PREFIX + CALLBACKS_COMPONENT)):
            callbacks.load_state_dict(state)
    if callbacks is not None:
        callbacks.start_training()
    if isinstance(engine, FullBatchEngine):
        # Receive the scales of rank 0's fixed-point gradient accumulator. None means that rank 0 was stopped.
        if (calibration := ranks.broadcast(None)) is None:
            return EXIT_STOPPED
        (engine.calibration,) = calibration
    try:
        is_done = train(
            engine,
            stream,
            shared.plan,
            progress,
            micro_batch_size=count_micro_step_blocks(config, ranks),
            get_lr=build_lr_function(config.optim, config.lr_schedule, shared.plan),
            checkpoints=_FollowerCheckpoints(engine, ranks),
            logger=_NullLogger(),
            probes=build_evaluation_probes(config.topology, config.evaluation, shared),
            stop=shared.stop,
            hooks=callbacks,
        )
        record: Record = {}
        if is_done and config.evaluation.full_at_end:
            with treat_compiler_error_as_stop(lambda: shared.stop.requested):
                record, _ = run_final_validation(
                    shared.validator,
                    engine,
                    shared.plan,
                    progress,
                    models=select_validated_models(config.topology, config.evaluation),
                )
        if is_done and callbacks is not None:
            callbacks.end_training(record)
    except Stopped:
        is_done = False
    return 0 if is_done else shared.stop.exit_code


@final
class _FollowerCheckpoints:
    """The training loop's `Checkpoints` for ranks other than 0.

    It writes nothing, but joins the collectives that gather the state for rank 0's checkpoints.
    """

    def __init__(self, engine: Engine, ranks: Ranks) -> None:
        self._engine, self._ranks = engine, ranks

    def save_if_due(self, progress: Progress, update: Update) -> None:
        """Do nothing: between updates, rank 0 already has the complete state."""

    def save_recovery(self, progress: Progress) -> None:
        self._engine.state_dict()  # called only for its collectives

    def save_recovery_if_due(self, progress: Progress) -> None:
        if self._ranks.broadcast(None):
            self.save_recovery(progress)

    def save_final(self, progress: Progress) -> None:
        """Do nothing: after the last update, rank 0 already has the complete state."""


@final
class _NullLogger:
    """A `Logger` for the loop that discards everything."""

    def log_update(self, progress: Progress, update: Update, outcome: StepOutcome, lr: float) -> None: ...
    def log_record(self, record: Record) -> None: ...
    def phase(self, name: str) -> AbstractContextManager[object]:
        return nullcontext()
