"""The other ranks of a run: they compute their part of every update and evaluation, and write nothing.

Rank 0 is the run as it is known: its folder, records, states and messages are the only ones. The others go through the
same loop, join where it adds up, agrees or saves, and end with it.
"""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from typing import final

from llama_c4.checkpoint.format import read_state
from llama_c4.config.schema import RunConfig
from llama_c4.data.loading.loader import BlockStream
from llama_c4.evaluation.probe import full_record
from llama_c4.optim.lr_schedule import lr_of
from llama_c4.run.build import Engine, micro_step_blocks, which_of
from llama_c4.run.probes import Shared, evaluations_of
from llama_c4.runtime.compilation import stopped_compilers
from llama_c4.runtime.distributed import Ranks
from llama_c4.runtime.stop_signals import EXIT_STOPPED, Stopped
from llama_c4.trainer.engine import Record, StepOutcome
from llama_c4.trainer.full_batch import FullBatchEngine
from llama_c4.trainer.loop import train
from llama_c4.training_plan import Progress, Update


def follow(config: RunConfig, shared: Shared, stream: BlockStream, engine: Engine) -> int:
    """Train along with rank 0.

    Returns:
        0 finished; 75 or 130 stopped.
    Raises:
        TrainingError: the run cannot go on, or another rank has ended.
    """
    ranks, progress = shared.runtime.ranks, Progress()
    start = ranks.from_first(None)
    if start.state is not None:
        parts = read_state(start.state).parts
        engine.load_state_dict(parts["engine"])
        progress.load_state_dict(parts["progress"])
    if isinstance(engine, FullBatchEngine):
        if (made_sure := ranks.from_first(None)) is None:
            return EXIT_STOPPED
        (engine.calibration,) = made_sure
    try:
        is_done = train(
            engine,
            stream,
            shared.plan,
            progress,
            micro_batch_size=micro_step_blocks(config, ranks),
            lr_of=lr_of(config.optim, config.lr_schedule, shared.plan),
            checkpoints=_Joining(engine, ranks),
            logger=_Silent(),
            probes=evaluations_of(config.topology, config.evaluation, shared),
            stop=shared.stop,
        )
        if is_done and config.evaluation.full_at_end:
            with stopped_compilers(lambda: shared.stop.requested):
                full_record(
                    shared.validator, engine, shared.plan, progress, which=which_of(config.topology, config.evaluation)
                )
    except Stopped:
        is_done = False
    return 0 if is_done else shared.stop.exit_code


@final
class _Joining:
    """Gives this rank's part to the states that rank 0 writes; implements the loop's `Checkpoints`."""

    def __init__(self, engine: Engine, ranks: Ranks) -> None:
        self._engine, self._ranks = engine, ranks

    def save_if_due(self, progress: Progress, update: Update) -> None:
        """Between two updates all ranks have the same state."""

    def rescue(self, progress: Progress) -> None:
        self._engine.state_dict()

    def rescue_if_due(self, progress: Progress) -> None:
        if self._ranks.from_first(None):
            self.rescue(progress)

    def save_final(self, progress: Progress) -> None:
        """As `save_if_due`."""


@final
class _Silent:
    """Implements the loop's `Logger`."""

    def log_update(self, progress: Progress, update: Update, outcome: StepOutcome, lr: float) -> None: ...
    def log_record(self, record: Record) -> None: ...
    def phase(self, name: str) -> AbstractContextManager[object]:
        return nullcontext()
