"""Let rank 0 use its engine like a single process does, while the other ranks wait at an agreement point."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from llama_c4.config.schema import PackedConfig, RunConfig
from llama_c4.run.build import Engine
from llama_c4.run.data_parallel.handshake import compare_weights
from llama_c4.run.trunk_rules import describe_trunk
from llama_c4.runtime.distributed.ranks import Ranks
from llama_c4.trainer.engine import Probe, Record
from llama_c4.trainer.optimizer_step import SingleModelEngine
from llama_c4.training_plan import Progress, Update


def share_engine(engine: Engine, ranks: Ranks) -> None:
    """Make rank 0's calls in `Ranks.rank_zero_work` reach the engines of all ranks. Every rank must call this.

    All ranks then join the engine's `collective_methods` and load what rank 0 loads. Replicated weights are compared
    before their state is taken, so that a checkpoint never holds weights that only rank 0 has.
    """
    if ranks.size == 1:
        return
    get_state, load_state = engine.state_dict, engine.load_state_dict
    load_on_others = ranks.register("load_state_dict", (lambda state: None) if ranks.is_rank_zero else load_state)

    def state_dict() -> dict[str, Any]:
        if isinstance(engine, SingleModelEngine):
            compare_weights(engine.model, ranks)
        return get_state()

    def load_state_dict(state: dict[str, Any]) -> None:
        load_state(state)  # first, because rank 0 falls back to an older checkpoint if this one is corrupt
        if ranks.is_leading:
            load_on_others(state)

    vars(engine).update(state_dict=state_dict, load_state_dict=load_state_dict)
    vars(engine).update({name: ranks.register(name, getattr(engine, name)) for name in engine.collective_methods})


def build_agreement_rule(config: RunConfig, ranks: Ranks) -> Callable[[Update], bool] | None:
    """Return the test for the updates after which packed workers on several ranks agree. Other runs get None.

    Evaluations and epoch checkpoints follow only the updates that end an epoch, as the last update does.
    """
    if ranks.size == 1 or not isinstance(config.topology, PackedConfig):
        return None
    trunk, interval = describe_trunk(config), config.runtime.sync_every
    trunk_update = None if trunk is None else trunk.update
    return lambda update: update.ends_epoch or update.number % interval == 0 or update.number == trunk_update


@dataclass(frozen=True)
class RankZeroProbe:
    """A probe that only rank 0 runs."""

    probe: Probe
    ranks: Ranks

    def should_measure(self, update: Update) -> bool:
        """See `Probe.should_measure`."""
        return self.probe.should_measure(update)

    def measure(self, engine: Any, progress: Progress) -> Record | None:
        """Measure while the other ranks wait."""
        with self.ranks.rank_zero_work():
            self.ranks.synchronize()
            return self.probe.measure(engine, progress)
