"""Updates as CUDA graphs: what a GPU has to do in them is recorded, and started by a single call of the host.

What a small model costs a GPU is less than what it costs the host to launch its kernels one by one. A graph has fixed
shapes and fixed memory: batches, learning rates and results are copied into and out of it. So it serves the updates
that are alike, which are nearly all; a shortened one, one with ignored targets, one that an observer wants to see, and
one that was stopped in its middle, take the ordinary path.

A recording has all micro-steps of an update. It has clipping, mixing and optimizer too where the host need not look in
between, which takes torch's fused AdamW, and a cycle of few mixing rounds, each of which is recorded by itself. An
update over a fixed set may have thousands of micro-batches; there each one's gradient is a replay.
"""

from __future__ import annotations

import gc
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from llama_c4.config.errors import ConfigError
from llama_c4.data.batch import Batch
from llama_c4.trainer.engine import StepOutcome, SummingEngine
from llama_c4.trainer.full_batch import FullBatchEngine
from llama_c4.trainer.optimizer_step import wanting
from llama_c4.trainer.packed import PackedEngine
from llama_c4.trainer.sync import SyncEngine
from llama_c4.training_plan import Update

WARMUP = 3
"""Times that work is done as usual before it is recorded: kernels are chosen and compiled, moments and cached tensors
exist then."""
Capture = Callable[[Callable[[], None], Any], Callable[[], None]]
"""Takes work for the device, and the memory pool that it shares with other recordings; returns its replay. Nothing is
computed before that is called."""


def record_cuda_graph(work: Callable[[], None], pool: Any) -> Callable[[], None]:
    """Record by `torch.cuda.CUDAGraph`."""
    gc.collect()  # gradient nodes in garbage live on too, see `Recorder.beside`
    graph = torch.cuda.CUDAGraph()
    # The outer context: a recording that fails leaves its own stream as the current one.
    # thread_local: the thread that loads batches goes on allocating.
    with (
        torch.cuda.stream(torch.cuda.current_stream()),
        torch.cuda.graph(graph, pool=pool, capture_error_mode="thread_local"),
    ):
        work()
    return graph.replay


class Recorder:
    """Has work on batches of one shape recorded, and replays it; what it does not do is done as usual.

    Attributes:
        tell: Told why work cannot be recorded; the run then goes on without a graph. Where nobody is told, as in a
            benchmark, that is an error.
        has_failed: Everything is done as usual from now on.
    """

    def __init__(self, device: torch.device, record: Capture) -> None:
        self._record, self.has_failed = record, False
        self.tell: Callable[[str], None] | None = None
        self._side = torch.cuda.Stream(device) if device.type == "cuda" else None
        self.forget()

    def forget(self) -> None:
        """Let go of what was recorded, with its memory."""
        # Nothing in it is needed after the next replay, so the recordings can share it.
        self._pool = None if self._side is None else torch.cuda.graph_pool_handle()
        self._pool_bytes = 0
        self._results: dict[int | None, Any] = {}
        self._inputs: list[Batch] = []
        self._seen: defaultdict[tuple[torch.Size, ...], list[int | None]] = defaultdict(list)
        self._replays: dict[int | None, Callable[[], None]] = {}

    def replay(self, batches: Sequence[Batch], work: Callable[[Sequence[Batch]], Any], form: int | None = 0) -> Any:
        """Do the work on these batches by its recording, which may have to be made.

        Args:
            form: Which of several works it is.
        Returns:
            What the work returns, good until the next replay; None where it is left to be done `beside`.
        Raises:
            ConfigError: it cannot be recorded, and nobody is told.
        """
        if self.has_failed or any(batch.num_targets < batch.targets.numel() for batch in batches):
            return None
        shapes = tuple(batch.tokens.shape for batch in batches)
        if self._inputs and shapes != tuple(own.tokens.shape for own in self._inputs):
            return None
        if form not in self._replays:
            seen = self._seen[shapes]
            seen.append(form)
            if len(seen) <= WARMUP or form not in seen[:-1]:
                return None
            self._inputs = self._inputs or [Batch(b.tokens.clone(), b.targets.clone(), b.num_targets) for b in batches]

            def recorded() -> None:
                self._results[form] = work(self._inputs)

            try:
                self._replays[form] = self._record(recorded, self._pool)
            except RuntimeError as error:
                self._give_up(error)
                return None
            self._pool_bytes = self._pool_bytes or self._cached_bytes()  # a recording begins with an empty cache
        torch._foreach_copy_(_tensors(self._inputs), _tensors(batches))
        self._replays[form]()
        return self._results[form]

    def _cached_bytes(self) -> int:
        """Memory of the device that this process holds and no tensor has; that of the recordings too."""
        return 0 if self._side is None else torch.cuda.memory_reserved() - torch.cuda.memory_allocated()

    def _give_up(self, error: RuntimeError) -> None:
        told = f"runtime.cuda_graph: the update cannot be recorded ({_first_reason(error)})"
        if self.tell is None:
            raise ConfigError(f"{told}; set runtime.cuda_graph=false") from error
        self.tell(f"{told}; the run goes on without a graph")
        self.has_failed = True
        self.forget()

    @contextmanager
    def beside(self) -> Iterator[None]:
        """Let work go to a stream of its own, which waits for the current one, as that does for the work.

        So torch wants it of what runs before a recording: gradient nodes that live on would draw their stream into it,
        and the default one cannot be recorded. On a CPU, and after a failure, nothing changes.
        """
        if self._side is None or self.has_failed:
            yield
            return
        # The recordings keep their memory, and this needs as much again. They are made anew if there is not enough.
        if self._replays and torch.cuda.mem_get_info()[0] + self._cached_bytes() < 2 * self._pool_bytes:
            self.forget()
        self._side.wait_stream(torch.cuda.current_stream())
        with torch.cuda.stream(self._side):
            yield
        torch.cuda.current_stream().wait_stream(self._side)


class GraphedEngine(SummingEngine):
    """Comes before an engine in the order of its base classes, and lets its updates be replayed.

    Attributes:
        recorder: Of the updates.
    """

    def __init__(self, *args: Any, record: Capture = record_cuda_graph, **settings: Any) -> None:
        """
        Args:
            args, settings: Those of the engine.
        """
        super().__init__(*args, **settings)

        def captured(work: Callable[[], None], pool: Any) -> Callable[[], None]:
            groups = list(self.param_groups())
            for group in groups:
                group["capturable"] = True
            try:
                return record(work, pool)
            finally:
                for group in groups:
                    group["capturable"] = False
                self.clear()  # what it holds lies in the memory of the graph

        self.recorder = Recorder(self._runtime.device, captured)
        self._waiting: list[tuple[Batch, Update]] = []
        self._numbers = torch.empty(0)

    def accumulate(self, batch: Batch, update: Update) -> None:
        """Keep the micro-batch until the update is complete."""
        self._waiting.append((batch, update))
        if self.recorder.has_failed:
            self.take_waiting()

    def take_waiting(self) -> None:
        """Let the ordinary path take the micro-steps that wait."""
        if not self._waiting:
            return
        with self.recorder.beside():
            while self._waiting:
                super().accumulate(*self._waiting[0])
                del self._waiting[0]  # only now: it may have been ended by a request to stop

    def apply(self, lr: float, update: Update) -> StepOutcome:
        """The update, by a graph where it fits.

        Raises:
            ConfigError: it cannot be recorded, and nobody is told.
            TrainingError: as the engine itself.
        """
        form, numbers = self.form(update), self.numbers(lr, update)
        is_watched = form is not None and wanting(self.observer, update) is not None
        found = None if self.is_inside_update or is_watched else self._replayed(form, numbers, update)
        if found is None:
            self.take_waiting()
            return super().step(numbers, update)
        self._waiting = []
        if form is None:
            self.sums = found
            return super().step(numbers, update)
        loss, norm, clipped = (result.clone() for result in found)
        self.finite.note(update, loss, norm, numbers[: loss.numel()])
        return self.outcome(update, loss, norm, clipped)

    def _replayed(self, form: int | None, numbers: Sequence[float], update: Update) -> Any:
        """What a graph has come to: the sums, or the outcome where the step has a form; None where there is none."""
        device = self._runtime.device
        if form is not None:
            if not len(self._numbers):
                self._numbers = torch.empty(len(numbers), device=device)
            told = torch.tensor(numbers, dtype=torch.float32, pin_memory=device.type == "cuda")
            self._numbers.copy_(told, non_blocking=True)

        def work(batches: Sequence[Batch]) -> Any:
            self.clear()
            for batch in batches:
                super(GraphedEngine, self).accumulate(batch, update)
            if form is None:
                return self.sums
            with self.finite.unnoted():
                outcome = super(GraphedEngine, self).step(self._numbers.unbind(), update)
            return outcome.loss, outcome.grad_norm, outcome.clipped

        return self.recorder.replay([batch for batch, _ in self._waiting], work, form)

    def state_dict(self) -> dict[str, Any]:
        """That of the engine; inside an update its micro-steps are taken now."""
        self.take_waiting()
        return super().state_dict()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Take over a state of the engine, which may not have been in a graph.

        Raises:
            CheckpointError: as there.
        """
        super().load_state_dict(state)
        self._waiting = []
        self.recorder.forget()  # the moments may have other memory now


class GraphedSyncEngine(GraphedEngine, SyncEngine):
    """The synchronous engine with its updates in a graph."""


class GraphedPackedEngine(GraphedEngine, PackedEngine):
    """The packed engine with its updates in a graph for each round of the topology."""


class GraphedFullBatchEngine(FullBatchEngine):
    """The full-batch engine with the gradient of a micro-batch in a graph.

    Attributes:
        recorder: Of the gradients.
    """

    def __init__(self, *args: Any, record: Capture = record_cuda_graph, **settings: Any) -> None:
        """
        Args:
            args, settings: Those of the engine.
        """
        super().__init__(*args, **settings)
        self.recorder = Recorder(self._runtime.device, record)

    def gradient_of(self, batch: Batch) -> tuple[Tensor, Sequence[Tensor]]:
        """As the engine itself, by a graph where it fits."""
        usual = super().gradient_of
        found: tuple[Tensor, Sequence[Tensor]] | None = self.recorder.replay([batch], lambda own: usual(*own))
        if found is None:
            with self.recorder.beside():
                return usual(batch)
        return found


def _tensors(batches: Sequence[Batch]) -> list[Tensor]:
    return [tensor for batch in batches for tensor in (batch.tokens, batch.targets)]


def _first_reason(error: BaseException) -> str:
    """What went wrong first: to end a recording that has failed is another error, which says only that."""
    while isinstance(error.__context__, RuntimeError):
        error = error.__context__
    return str(error).strip().partition("\n")[0]
