"""Decide which runs of a sweep can be trained together in one process, and build their combined configuration.

Such a group of runs is a *pack*. It reuses the code for simulated decentralized training: each run is one worker, and
the workers never average their parameters.
"""

import dataclasses
import json
from collections.abc import Sequence
from functools import cache

from llama_c4.config.dotted_keys import apply_settings, flatten_keys
from llama_c4.config.fields import has_tag, leaves
from llama_c4.config.param_groups import list_optimizer_classes
from llama_c4.config.schema import PackedConfig, RunConfig
from llama_c4.config.validation.rules import list_measured_dynamics, list_single_model_parts
from llama_c4.config.workers import num_workers, require_scalar
from llama_c4.config.world import world_size


def compute_pack_key(config: RunConfig) -> str | None:
    """Return a key that is equal for runs that can share a process.

    Such runs have the same model shape, batch size, data, token budget and hardware settings.

    Return None if the run cannot share a process, because it already simulates several workers or uses a custom model
    or optimizer, callbacks, auxiliary losses, full-batch training, a weight EMA, `dynamics.*` measurements, data
    parallelism or `run.debug`.
    """
    if num_workers(config.topology) is not None or world_size(config.runtime) > 1:
        return None
    if config.trainer.is_full_batch or config.run.debug or config.data.is_padded:
        return None
    if list_optimizer_classes(config.optim) or list_single_model_parts(config):
        return None
    if config.training.ema_half_life is not None or list_measured_dynamics(config.dynamics):
        return None
    # A worker derives a group's learning rate from its own, which therefore must not be 0.
    if config.optim.groups and not config.optim.lr:
        return None

    settings = flatten_keys(dataclasses.asdict(config))
    per_worker = _list_per_worker_keys()
    shared = {key: value for key, value in settings.items() if key not in per_worker and not has_tag(key, "per_run")}
    return json.dumps(shared, sort_keys=True)


def build_pack_config(configs: Sequence[RunConfig]) -> RunConfig:
    """Build a configuration with one independent worker per run.

    Raises:
        ValueError: The runs cannot share a pack.
    """
    if compute_pack_key(configs[0]) is None or len({compute_pack_key(config) for config in configs}) != 1:
        raise ValueError("the runs cannot be packed: they differ in settings that a pack must share")

    per_worker = {}
    for name in vars(configs[0].optim):
        key = f"optim.{name}"
        if key in _list_per_worker_keys():
            per_worker[key] = tuple(require_scalar(getattr(config.optim, name)) for config in configs)
    topology = PackedConfig(
        name="identity",  # the identity mixing matrix: no averaging
        num_workers=len(configs),
        scheme="awc",  # the order of averaging and updating, which is irrelevant here
        streams="separate",  # each worker has its own data order
        adaptive_consensus=None,
        matching_seed=None,
        matrix_file=None,
    )
    seeds = tuple(require_scalar(config.runtime.seed) for config in configs)
    settings = {**per_worker, "runtime.seed": seeds, "runtime.data_seed": None, "topology": topology}
    return apply_settings(configs[0], settings)


@cache
def _list_per_worker_keys() -> frozenset[str]:
    """List the `optim` settings that take one value per worker, and may therefore differ within a pack."""
    keys = []
    for key, variants in leaves().items():
        if key.startswith("optim.") and any(leaf.is_per_worker for leaf in variants):
            keys.append(key)
    return frozenset(keys)
