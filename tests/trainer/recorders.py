"""Test doubles that record the training loop's calls."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from copy import deepcopy
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

from llama_c4.data.batch import Batch
from llama_c4.storage.metrics.records import Record
from llama_c4.storage.metrics.window import StepOutcome
from llama_c4.trainer.engine import Engine
from llama_c4.training_plan import Progress, Update
from tests.tiny_training import TinyStream


class Recorder:
    """Fake stream, checkpointer, logger and stop signal. `stop_at` selects the event that triggers a stop request."""

    def __init__(self, engine: Engine, *, stop_at: Callable[[str], bool] = lambda event: False) -> None:
        self.engine, self.stop_at, self._stream = engine, stop_at, TinyStream()
        self.events: list[str] = []
        self.lrs: list[float] = []
        self.losses: list[float] = []
        self.saved: list[tuple[Progress, dict[str, Any]]] = []
        self.requested = False

    def batch(self, first: int, count: int) -> Batch:
        self._happened(f"sequences {first}+{count}")
        return self._stream.batch(first, count)

    def _happened(self, event: str) -> None:
        self.events.append(event)
        self.requested = self.requested or self.stop_at(event)

    def _keep(self, kind: str, progress: Progress) -> None:
        self.saved.append((replace(progress), deepcopy(self.engine.state_dict())))
        self._happened(f"{kind} {progress.update}.{progress.micro_step}")

    def save_recovery(self, progress: Progress) -> None:
        self._keep("rescue", progress)

    def save_recovery_if_due(self, progress: Progress) -> None:
        self._happened("rescue?")

    def save_if_due(self, progress: Progress, update: Update) -> None:
        self._happened(f"save? {progress.update}")

    def save_final(self, progress: Progress) -> None:
        self._keep("final", progress)

    def log_update(self, progress: Progress, update: Update, outcome: StepOutcome, lr: float) -> None:
        self.lrs.append(lr)
        self.losses.append(float(outcome.loss))
        self._happened(f"update {progress.update}")

    def log_record(self, record: Record) -> None:
        self._happened(f"record {record['update']}")

    @contextmanager
    def phase(self, name: str) -> Iterator[None]:
        self._happened(f"begin {name}")
        try:
            yield
        finally:
            self._happened(f"end {name}")


class EpochProbe:
    """Probe that reports only the update number, at epoch ends."""

    def should_measure(self, update: Update) -> bool:
        return update.ends_epoch

    def measure(self, engine: Engine, progress: Progress) -> Record:
        return {"kind": "validation", "update": progress.update}


def step_hooks(hook: Callable[[Update], object], *, modifies_gradients: bool = False) -> Any:
    """Return `Hooks` for `Engine.attach` that only call a function before the optimizer step."""
    return SimpleNamespace(
        loss_function=None,
        set_lr=None,
        can_stop_mid_update=True,
        before_optimizer_step=hook,
        modifies_gradients=modifies_gradients,
        needs_local_gradients=False,
    )
