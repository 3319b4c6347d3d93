"""A device for which the host would have to wait: nobody waits between records, and nothing bad is told or kept."""

from __future__ import annotations

import math
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import TorchDispatchMode

from llama_c4.config.errors import DivergedError
from llama_c4.data.batch import Batch
from llama_c4.trainer.loop import train
from llama_c4.training_plan import Progress
from tests.metrics.runs import MiniLogger
from tests.tiny_llama import llama_engine, tiny_llama
from tests.tiny_packed import dealt, packed_config, packed_engine, packed_llama, update_at
from tests.tiny_training import TinyStream, accum_adamw, adamw, bitwise_equal, tiny_plan, weights
from tests.trainer.recorders import Recorder

PLAN = tiny_plan(total_tokens=320, epoch_tokens=320)  # 20 updates of 4 blocks
READING = {Tensor.tolist, Tensor.item, Tensor.cpu, Tensor.numpy}
READING |= {Tensor.__float__, Tensor.__int__, Tensor.__bool__, Tensor.__index__}


class HostReads(TorchFunctionMode):
    """Counts what would wait for a device: on a CPU, reads of numbers, and operations whose result has their shape."""

    count = 0

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        self.count += func in READING
        return func(*args, **(kwargs or {}))

    def inside(self) -> TorchDispatchMode:
        """Counts those that begin below Python's names too."""
        reads, names = self, {"aten::_local_scalar_dense", "aten::nonzero", "aten::masked_select"}

        class Inside(TorchDispatchMode):
            def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
                reads.count += func.name() in names
                return func(*args, **(kwargs or {}))

        return Inside()


class Counting(Recorder):
    """Counts host reads between records of a real logger."""

    def __init__(self, engine: Any, path: Path, batches: list[Batch], reads: HostReads) -> None:
        super().__init__(engine)
        self.logger, self.batches, self.reads = MiniLogger(path, log_every=10, num_updates=20).logger, batches, reads
        self.counts = [0]

    def batch(self, first: int, count: int) -> Batch:
        return self.batches[first // count]

    def log_update(self, *told: Any) -> None:
        self.logger.log_update(*told)
        self.counts.append(self.reads.count)

    def save_final(self, progress: Progress) -> None: ...


def sync_engine(**runtime: Any) -> Any:
    model = tiny_llama(dtype=torch.float32)
    return llama_engine(model, adamw(), kernel="fused", precision="float32", **runtime)


def gossip_engine(**runtime: Any) -> Any:
    model = packed_llama(4, dtype=torch.float32)
    return packed_engine(model, packed_config(), kernel="fused", precision="float32", local_batch=1, **runtime)


@pytest.mark.parametrize("is_asynchronous", [True, False])
@pytest.mark.parametrize(("engine_of", "size"), [(sync_engine, 2), (gossip_engine, 4)])
def test_between_two_records_the_host_never_waits_for_an_asynchronous_device(
    engine_of: Callable[..., Any], size: int, is_asynchronous: bool, tmp_path: Path
) -> None:
    deal = TinyStream().batch if size == 2 else lambda first, count: dealt(first, count, 4)
    batches, reads = [deal(first, size) for first in range(0, 80, size)], HostReads()
    loop = Counting(engine_of(is_asynchronous=is_asynchronous), tmp_path / "metrics.jsonl", batches, reads)
    with reads, reads.inside():
        train(
            loop.engine, loop, PLAN, Progress(), micro_batch_size=size, lr_of=lambda update: 0.01,
            checkpoints=loop, logger=loop, probes=[], stop=loop,
        )  # fmt: skip
    each = [after - before for before, after in zip(loop.counts, loop.counts[1:], strict=False)]
    assert each[9] > 0 and each[19] > 0
    assert (sum(each[:9]) + sum(each[10:19]) == 0) == is_asynchronous


def train_on(engine: Any, index: int, *, lr: float = 0.003) -> Any:
    batch = dealt(4 * index, 4, 4) if hasattr(engine, "arena") else TinyStream().batch(4 * index, 4)
    engine.accumulate(batch, update_at(index, 4))
    return engine.apply(lr, update_at(index, 4))


def poison(engine: Any) -> dict[str, Tensor]:
    """A weight of the model, or of worker 2, becomes infinite. Returns the weights."""
    found = engine.worker_weights(2) if hasattr(engine, "arena") else weights(engine.evaluation_model())
    live = found if hasattr(engine, "arena") else dict(engine.evaluation_model().named_parameters())
    with torch.no_grad():
        live["norm.weight"][3] = math.inf
    return {name: p.detach().clone() for name, p in live.items()}


@pytest.mark.parametrize("engine_of", [sync_engine, gossip_engine])
def test_what_was_not_finite_is_told_as_at_once_by_whoever_reads_and_each_time(engine_of: Callable[..., Any]) -> None:
    engine, witness = engine_of(is_asynchronous=True), engine_of()
    for each in (engine, witness):
        train_on(each, 0)
        poison(each)
    with pytest.raises(DivergedError, match="update 2 is not finite") as at_once:
        train_on(witness, 1)
    for index in (1, 2, 3):
        outcome = train_on(engine, index, lr=0.003 if index == 1 else 0.5)
    for read in (outcome.check, engine.state_dict, engine.evaluation_model, outcome.check):
        with pytest.raises(DivergedError) as later:
            read()
        assert str(later.value) == str(at_once.value)


def test_the_device_leaves_out_the_steps_from_the_first_bad_update_on() -> None:
    engine = sync_engine(is_asynchronous=True)
    train_on(engine, 0)
    model, before = engine.evaluation_model(), poison(engine)
    steps = [state["step"].clone() for state in engine.optimizer.state.values()]
    for index in (1, 2):
        train_on(engine, index)
        with torch.no_grad():
            model.norm.weight[3] = 1.0  # the next update would be finite again
            before["norm.weight"][3] = 1.0
    assert bitwise_equal(weights(model), before)
    assert [state["step"] for state in engine.optimizer.state.values()] == steps


def test_an_optimizer_that_cannot_leave_a_step_out_is_waited_for() -> None:
    engine = llama_engine(tiny_llama(), accum_adamw(), is_asynchronous=True)
    poison(engine)
    with pytest.raises(DivergedError, match="update 1 is not finite"):
        train_on(engine, 0)


def test_no_state_is_saved_of_a_run_that_has_diverged_unseen() -> None:
    engine = sync_engine(is_asynchronous=True)
    loop = Recorder(engine, stop_at=lambda event: event == "blocks 12+4")
    loop.log_update = lambda *told: None  # type: ignore[method-assign]
    poison(engine)
    with pytest.raises(DivergedError, match="update 1 is not finite"):
        train(
            engine, loop, PLAN, Progress(), micro_batch_size=4, lr_of=lambda update: 0.01,
            checkpoints=loop, logger=loop, probes=[], stop=loop,
        )  # fmt: skip
    assert loop.saved == []
