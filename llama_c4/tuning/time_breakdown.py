"""Where the time of an update goes: forward and backward, clipping, mixing, the optimizer, and the rest.

Seen from outside of the engines, which know nothing of it: their two methods are wrapped, torch tells when an
optimizer steps, and the one function that mixes is replaced in this process. A moment belongs to the part that began
last. On CUDA the marks are events in the stream, so the device is timed and nothing waits for the host.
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
from llama_c4.trainer import packed
from llama_c4.trainer.engine import StepOutcome
from llama_c4.training_plan import Update

FORWARD_BACKWARD, CLIP, MIX, OPTIMIZER, REST = PARTS = ("forward_backward", "clip", "mix", "optimizer", "rest")
"""`clip` is norm, finite check and scaling; `rest` is the data, clearing gradients and the loop."""


@final
class PartTimes:
    """A line of marks in time.

    Attributes:
        is_traced: Whether the parts are shown to torch's profiler, as ranges of these names.
    """

    def __init__(self, device: torch.device) -> None:
        self._is_on_cuda = device.type == "cuda"
        self._mark: Callable[[], Any] = _cuda_event if self._is_on_cuda else time.perf_counter
        self._marks: list[tuple[str, Any]] = []
        self._range = ExitStack()
        self.is_traced = False

    def begin(self, part: str) -> None:
        """From here on the time is that of `part`; inside a CUDA graph, which is one piece, there are no marks."""
        if self._is_on_cuda and torch.cuda.is_current_stream_capturing():
            return
        self._marks.append((part, self._mark()))
        self._range.close()
        if self.is_traced:
            self._range.enter_context(torch.profiler.record_function(part))

    def take(self) -> dict[str, float]:
        """Part → seconds since the last call; the device must have done its work."""
        self.begin(REST)
        if isinstance(self._marks[-1][1], torch.cuda.Event):
            self._marks[-1][1].synchronize()
        seconds: dict[str, float] = defaultdict(float)
        for (part, start), (_, end) in pairwise(self._marks):
            seconds[part] += end - start if isinstance(start, float) else start.elapsed_time(end) / 1000
        del self._marks[:-1]
        return {part: seconds[part] for part in PARTS}

    def watch_process(self) -> None:
        """Let every optimizer of this process, and the mixing of packed workers, tell when they work."""
        register_optimizer_step_pre_hook(lambda *_: self.begin(OPTIMIZER))
        register_optimizer_step_post_hook(lambda *_: self.begin(REST))
        packed.mix_ = self.around_mixing(packed.mix_)

    def around_mixing(self, mix: Callable[..., None]) -> Callable[..., None]:
        """The same function, which tells when it works."""

        def timed(*arguments: Any) -> None:
            self.begin(MIX)
            mix(*arguments)
            self.begin(REST)

        return timed


@final
class TimedEngine:
    """An engine whose two steps tell when they begin and end; what the loop calls without probes and states."""

    def __init__(self, engine: Any, parts: PartTimes) -> None:
        self._engine, self._parts = engine, parts

    def accumulate(self, batch: Batch, update: Update) -> None:
        self._parts.begin(FORWARD_BACKWARD)
        self._engine.accumulate(batch, update)
        self._parts.begin(REST)

    def apply(self, lr: float, update: Update) -> StepOutcome:
        self._parts.begin(CLIP)
        outcome = self._engine.apply(lr, update)
        self._parts.begin(REST)
        return outcome


def _cuda_event() -> torch.cuda.Event:
    event = torch.cuda.Event(enable_timing=True)
    event.record()
    return event
