"""Let rank 0 use its engine like a single process does, while the other ranks wait at an agreement point.

Check that all ranks train the same thing. Each node has its own config files, code, data and hardware.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch

from llama_c4 import __version__
from llama_c4.config.errors import ConfigError, RankError
from llama_c4.config.formatting import format_value
from llama_c4.config.identity import select_settings
from llama_c4.config.schema import RunConfig
from llama_c4.run.build import Engine
from llama_c4.run.code_changes import list_training_digests
from llama_c4.run.data_checks import RunInputs
from llama_c4.run.trunk_rules import describe_trunk, hash_package
from llama_c4.runtime.device_and_precision import Runtime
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
    if ranks.size == 1 or not config.topology.is_packed:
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


SHARED_SETTINGS = (
    *("evaluation.", "dynamics.", "training.micro_batch_size", "training.share_trunk", "logging.log_every"),
    *(f"runtime.{name}" for name in ("attention", "loss", "optimizer_kernel", "sync_every", "timeout_minutes")),
)
"""Prefixes of the settings that must agree although they are not in the recipe. Paths and threads may differ."""
WEIGHT_TOLERANCE = 1e-4
"""Replicas may differ by this fraction of a tensor's norm, because different processors round differently."""
_MAX_LISTED = 8


def compare_settings(config: RunConfig, ranks: Ranks) -> None:
    """Compare the recipe, `SHARED_SETTINGS` and the code. Raises ConfigError on all ranks if they differ."""
    if ranks.size == 1:
        return
    other_settings = select_settings(config, "machine") | select_settings(config, "observation")
    values = select_settings(config, "recipe") | {
        key: value for key, value in other_settings.items() if key.startswith(SHARED_SETTINGS)
    }
    values["the list of callbacks"] = sorted(config.callbacks)  # even observers add agreement points
    values["the code of llama_c4"] = f"{__version__}-{hash_package()}"
    values["the version of torch"] = str(torch.__version__)
    values |= {f"the code of {target}": digest[:12] for target, digest in list_training_digests([config]).items()}
    if config.topology.is_packed and config.topology.matrix_file is not None:
        path = Path(config.topology.matrix_file)
        values[f"the file {path}"] = hashlib.sha256(path.read_bytes()).hexdigest()[:12] if path.is_file() else None
    _compare(
        ranks,
        values,
        "Give every rank the same arguments and files. After editing code, restart Python.",
    )


def compare_data(inputs: RunInputs, ranks: Ranks) -> None:
    """Compare the token caches. Raises ConfigError on all ranks if they differ."""
    values = {"the token cache in data.cache_dir": inputs.cache.identity[:16]}
    _compare(ranks, values, "Copy rank 0's cache to every node.")


def compare_runtimes(runtime: Runtime) -> None:
    """Compare what each node has resolved `auto` to. Raises ConfigError on all ranks if it differs."""
    values = {"runtime.device": runtime.device.type, "runtime.precision": runtime.precision}
    values["runtime.compile"] = runtime.compile_mode or "false"
    _compare(runtime.ranks, values, "Set it to a value that every node supports.")


def _compare(ranks: Ranks, values: Mapping[str, Any], hint: str) -> None:
    expected, *others = ranks.gather(dict(values))

    def describe(rank_values: Mapping[str, Any], key: str) -> str:
        return format_value(rank_values[key]) if key in rank_values else "unset"

    for rank, actual in enumerate(others, start=1):
        if differences := [
            f"{key} is {describe(expected, key)} on rank 0 and {describe(actual, key)} on rank {rank}"
            for key in sorted(expected.keys() | actual.keys())
            if (key in expected, expected.get(key)) != (key in actual, actual.get(key))
        ]:
            listed = "; ".join(differences[:_MAX_LISTED]) + "; …" * (len(differences) > _MAX_LISTED)
            raise ConfigError(f"ranks 0 ({ranks.hosts[0]}) and {rank} ({ranks.hosts[rank]}) differ: {listed}. {hint}")


@torch.no_grad()
def compare_weights(model: torch.nn.Module, ranks: Ranks) -> None:
    """Compare the replicas by each parameter's sum and norm. Raises RankError on all ranks if they differ."""
    parameters = dict(model.named_parameters())
    values = (p.detach().double() for p in parameters.values())
    checksums = torch.stack([torch.stack([x.sum(), x.norm()]) for x in values]).cpu()  # [parameters, 2]
    expected, *others = ranks.gather(checksums)
    for rank, actual in enumerate(others, start=1):
        differs = ((actual - expected).abs() > WEIGHT_TOLERANCE * expected[:, 1:]) | (
            actual.isnan() != expected.isnan()
        )
        if indices := differs.any(dim=1).nonzero().flatten().tolist():
            raise RankError(
                f"the weights of rank {rank} on {ranks.hosts[rank]} differ from rank 0's, first in "
                f"{list(parameters)[indices[0]]}, and were not saved. A custom model, optimizer or callback must treat "
                "the weights alike on every rank; otherwise suspect the hardware. The same command resumes from the "
                "latest checkpoint."
            )
