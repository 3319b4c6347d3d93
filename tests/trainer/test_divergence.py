"""Deferred divergence checks: no host synchronization between log records, and nothing diverged is logged or saved."""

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
from llama_c4.runtime.distributed.ranks import Ranks
from llama_c4.trainer.loop import train
from llama_c4.training_plan import Progress
from tests.storage.metrics.runs import MiniLogger
from tests.tiny_llama import llama_engine, tiny_llama
from tests.tiny_packed import packed_batch, packed_config, packed_engine, packed_llama, update_at
from tests.tiny_training import TinyStream, accum_adamw, adamw, bitwise_equal, tiny_plan, weights
from tests.trainer.recorders import Recorder
from tests.warm_start import WarmStart

PLAN = tiny_plan(total_tokens=320, epoch_tokens=320)  # 20 updates of 4 blocks
HOST_READS = {Tensor.tolist, Tensor.item, Tensor.cpu, Tensor.numpy}
HOST_READS |= {Tensor.__float__, Tensor.__int__, Tensor.__bool__, Tensor.__index__}


class HostReads(TorchFunctionMode):
    """Counts the operations that would force a host synchronization on a GPU: value reads and data-dependent shapes."""

    count = 0

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        self.count += func in HOST_READS
        return func(*args, **(kwargs or {}))

    def inside(self) -> TorchDispatchMode:
        """Return a dispatch mode that also counts reads made below the Python level."""
        reads, names = self, {"aten::_local_scalar_dense", "aten::nonzero", "aten::masked_select"}

        class Inside(TorchDispatchMode):
            def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
                reads.count += func.name() in names
                return func(*args, **(kwargs or {}))

        return Inside()


class CountingRecorder(Recorder):
    """Counts host reads between records of a real logger."""

    def __init__(self, engine: Any, path: Path, batches: list[Batch], reads: HostReads) -> None:
        super().__init__(engine)
        self.logger, self.batches, self.reads = MiniLogger(path, log_every=10, num_updates=20).logger, batches, reads
        self.counts = [0]

    def batch(self, first: int, count: int) -> Batch:
        return self.batches[first // count]

    def log_update(self, *args: Any) -> None:
        self.logger.log_update(*args)
        self.counts.append(self.reads.count)

    def save_final(self, progress: Progress) -> None: ...


def sync_engine(**runtime: Any) -> Any:
    model = tiny_llama(dtype=torch.float32)
    return llama_engine(model, adamw(), kernel="fused", precision="float32", **runtime)


def gossip_engine(**runtime: Any) -> Any:
    model = packed_llama(4, dtype=torch.float32)
    return packed_engine(model, packed_config(), kernel="fused", precision="float32", local_batch=1, **runtime)


@pytest.mark.slow
@pytest.mark.parametrize("is_asynchronous", [True, False])
@pytest.mark.parametrize(("engine_of", "size"), [(sync_engine, 2), (gossip_engine, 4)])
def test_no_host_sync_between_log_records_on_asynchronous_device(
    engine_of: Callable[..., Any], size: int, is_asynchronous: bool, tmp_path: Path
) -> None:
    deal = TinyStream().batch if size == 2 else lambda first, count: packed_batch(first, count, 4)
    batches, reads = [deal(first, size) for first in range(0, 80, size)], HostReads()
    loop = CountingRecorder(engine_of(is_asynchronous=is_asynchronous), tmp_path / "metrics.jsonl", batches, reads)
    with reads, reads.inside():
        train(
            loop.engine, loop, PLAN, Progress(), micro_batch_size=size, get_lr=lambda update: 0.01,
            checkpoints=loop, logger=loop, probes=[], stop=loop,
        )  # fmt: skip
    reads_per_update = [after - before for before, after in zip(loop.counts, loop.counts[1:], strict=False)]
    assert reads_per_update[9] > 0 and reads_per_update[19] > 0
    assert (sum(reads_per_update[:9]) + sum(reads_per_update[10:19]) == 0) == is_asynchronous


def train_on(engine: Any, index: int, *, lr: float = 0.003) -> Any:
    batch = packed_batch(4 * index, 4, 4) if hasattr(engine, "arena") else TinyStream().batch(4 * index, 4)
    engine.accumulate(batch, update_at(index, 4))
    return engine.apply(lr, update_at(index, 4))


def poison(engine: Any) -> dict[str, Tensor]:
    """Set one weight of the model (or of worker 2) to infinity, and return a copy of the weights."""
    parameters = engine.worker_weights(2) if hasattr(engine, "arena") else weights(engine.evaluation_model())
    live = parameters if hasattr(engine, "arena") else dict(engine.evaluation_model().named_parameters())
    with torch.no_grad():
        live["norm.weight"][3] = math.inf
    return {name: p.detach().clone() for name, p in live.items()}


@pytest.mark.slow
@pytest.mark.parametrize("engine_of", [sync_engine, gossip_engine])
def test_deferred_error_matches_immediate_error_on_every_read(engine_of: Callable[..., Any]) -> None:
    engine, reference = engine_of(is_asynchronous=True), engine_of()
    for trained in (engine, reference):
        train_on(trained, 0)
        poison(trained)
    with pytest.raises(DivergedError, match=r"update 2 .*finite") as immediate:
        train_on(reference, 1)
    for index in (1, 2, 3):
        outcome = train_on(engine, index, lr=0.003 if index == 1 else 0.5)
    for read in (outcome.check, engine.state_dict, engine.evaluation_model, outcome.check):
        with pytest.raises(DivergedError) as deferred:
            read()
        assert str(deferred.value) == str(immediate.value)


def test_device_skips_all_steps_after_divergence() -> None:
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


def test_optimizer_that_cannot_skip_steps_is_checked_immediately() -> None:
    engine = llama_engine(tiny_llama(), accum_adamw(), is_asynchronous=True)
    poison(engine)
    with pytest.raises(DivergedError, match=r"update 1 .*finite"):
        train_on(engine, 0)


@pytest.mark.slow
def test_undetected_divergence_is_never_checkpointed() -> None:
    engine = sync_engine(is_asynchronous=True)
    loop = Recorder(engine, stop_at=lambda event: event == "blocks 12+4")
    loop.log_update = lambda *args: None  # type: ignore[method-assign]
    poison(engine)
    with pytest.raises(DivergedError, match=r"update 1 .*finite"):
        train(
            engine, loop, PLAN, Progress(), micro_batch_size=4, get_lr=lambda update: 0.01,
            checkpoints=loop, logger=loop, probes=[], stop=loop,
        )  # fmt: skip
    assert loop.saved == []


def diverge_in_second_update(ranks: Ranks) -> tuple[str, bool]:
    """Give only the last rank an infinite loss. Return the deferred error, and whether the weights were kept."""
    engine = sync_engine(is_asynchronous=True, ranks=ranks)
    train_on(engine, 0)
    before, loss_function = weights(engine.model), engine.loss_function
    if ranks.rank == ranks.size - 1:
        engine.loss_function = lambda tokens, targets: math.inf * loss_function(tokens, targets)
    train_on(engine, 1)
    engine.loss_function = loss_function
    outcome = train_on(engine, 2)
    with pytest.raises(DivergedError) as error:
        outcome.check()
    return str(error.value), bitwise_equal(weights(engine.model), before)


@pytest.mark.slow
def test_all_ranks_defer_the_check_and_skip_the_same_steps(warm: WarmStart) -> None:
    first, second = warm.call_on_ranks(2, diverge_in_second_update)
    assert first == second and "update 2 is not finite" in first[0] and first[1]
