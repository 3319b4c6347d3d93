"""Break down the time of an update into phases: forward and backward, clipping, mixing, optimizer and the rest.

The training engines (forward, backward and optimizer step) are timed without changing their code: `accumulate` and
`apply` are wrapped, torch's optimizer hooks mark each step, and the mixing function (gossip averaging in decentralized
training) is patched in this process. Time is attributed to the phase that began last. On CUDA the marks are stream
events, so they measure device time without synchronizing.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import ExitStack
from itertools import pairwise
from typing import Any, final

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from llama_c4.data.batch import Batch
from llama_c4.trainer.decentralized import packed
from llama_c4.trainer.engine import StepOutcome
from llama_c4.training_plan import Update

FORWARD_BACKWARD, CLIP, MIX, OPTIMIZER, REST = PHASES = ("forward_backward", "clip", "mix", "optimizer", "rest")
"""`clip` covers the norm, finiteness check and scaling. `rest` covers data, zeroing gradients and loop overhead."""


@final
class PhaseTimer:
    """Timeline of phase boundaries.

    Attributes:
        is_traced: If True, each phase also appears as a named range in the torch profiler.
    """

    def __init__(self, device: torch.device) -> None:
        self._is_on_cuda = device.type == "cuda"
        self._mark: Callable[[], Any] = _cuda_event if self._is_on_cuda else time.perf_counter
        self._marks: list[tuple[str, Any]] = []
        self._range = ExitStack()
        self.is_traced = False

    def begin(self, phase: str) -> None:
        """Attribute the time from now on to `phase`. Does nothing during CUDA graph capture."""
        if self._is_on_cuda and torch.cuda.is_current_stream_capturing():
            return
        self._marks.append((phase, self._mark()))
        self._range.close()
        if self.is_traced:
            self._range.enter_context(torch.profiler.record_function(phase))

    def pop_seconds(self) -> dict[str, float]:
        """Return the seconds per phase since the last call. The device must be synchronized."""
        self.begin(REST)
        if isinstance(self._marks[-1][1], torch.cuda.Event):
            self._marks[-1][1].synchronize()
        seconds: dict[str, float] = defaultdict(float)
        for (phase, start), (_, end) in pairwise(self._marks):
            seconds[phase] += end - start if isinstance(start, float) else start.elapsed_time(end) / 1000
        del self._marks[:-1]
        return {phase: seconds[phase] for phase in PHASES}

    def install_hooks(self) -> None:
        """Instrument every optimizer in this process and the mixing function of decentralized training."""
        register_optimizer_step_pre_hook(lambda *_: self.begin(OPTIMIZER))
        register_optimizer_step_post_hook(lambda *_: self.begin(REST))
        packed.mix_ = self.wrap_mixing(packed.mix_)

    def wrap_mixing(self, mix: Callable[..., None]) -> Callable[..., None]:
        """Wrap a mixing function so that its time is attributed to the `mix` phase."""

        def timed(*arguments: Any) -> None:
            self.begin(MIX)
            mix(*arguments)
            self.begin(REST)

        return timed


@final
class TimedEngine:
    """Engine wrapper that times `accumulate` and `apply`.

    The training loop calls no other engine method when it runs without callbacks and checkpoints.
    """

    def __init__(self, engine: Any, phase_timer: PhaseTimer) -> None:
        self._engine, self._phase_timer = engine, phase_timer

    def accumulate(self, batch: Batch, update: Update) -> None:
        self._phase_timer.begin(FORWARD_BACKWARD)
        self._engine.accumulate(batch, update)
        self._phase_timer.begin(REST)

    def apply(self, lr: float, update: Update) -> StepOutcome:
        self._phase_timer.begin(CLIP)
        outcome = self._engine.apply(lr, update)
        self._phase_timer.begin(REST)
        return outcome


def _cuda_event() -> torch.cuda.Event:
    event = torch.cuda.Event(enable_timing=True)
    event.record()
    return event
