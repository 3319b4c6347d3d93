"""Packs: which runs can share a process, and the configuration of the engine that trains them."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Sequence
from typing import Any, cast

from llama_c4.config.dotted_keys import flat
from llama_c4.config.schema import ElementwiseConfig, FullBatchConfig, PackedConfig, RunConfig
from llama_c4.config.validation.rules import measured_dynamics
from llama_c4.config.workers import num_workers, single

LANE_KEYS = ("lr", "beta1", "beta2", "momentum", "eps", "weight_decay", "grad_clip")
"""Settings of `optim` that every lane has of its own, where the optimizer has them."""
FREE = ("lr_schedule.", "run.", "logging.", "runtime.seed", "runtime.data_seed", *(f"optim.{key}" for key in LANE_KEYS))
"""What may differ between the runs of a pack: what the update of one worker alone depends on, and what is only seen."""
SHARED = ("logging.progress",)
"""There is one screen."""


def pack_key(config: RunConfig) -> str | None:
    """Runs of one key can share a process: same shapes, batch, data, budget and machine; None for runs that stay alone:
    packed ones, those of matrix and custom optimizers, full-batch runs, those whose dynamics are measured, and those
    that several processes train."""
    is_alone = not isinstance(config.optim, ElementwiseConfig) or isinstance(config.trainer, FullBatchConfig)
    has_several = num_workers(config.topology) is not None or config.runtime.processes > 1
    if has_several or is_alone or measured_dynamics(config.dynamics):
        return None
    settings = flat(dataclasses.asdict(cast("Any", config)))
    fixed = {key: value for key, value in settings.items() if key in SHARED or not key.startswith(FREE)}
    return json.dumps(fixed, sort_keys=True)


def pack_config(configs: Sequence[RunConfig]) -> RunConfig:
    """The configuration whose workers are these runs.

    Raises:
        ValueError: They do not fit into one pack.
    """
    first = cast("Any", configs[0])
    if pack_key(configs[0]) is None or len({pack_key(config) for config in configs}) != 1:
        raise ValueError("the runs differ in more than the workers of one engine may")
    lists = {
        key: tuple(single(getattr(config.optim, key)) for config in configs)
        for key in LANE_KEYS
        if hasattr(first.optim, key)
    }
    topology = cast("Any", PackedConfig)(
        name="identity",
        num_workers=len(configs),
        scheme="awc",
        streams="separate",
        adaptive_consensus=None,
        matching_seed=None,
        matrix_file=None,
    )
    return dataclasses.replace(
        first,
        optim=dataclasses.replace(first.optim, **lists),
        runtime=dataclasses.replace(
            first.runtime, seed=tuple(single(config.runtime.seed) for config in configs), data_seed=None
        ),
        topology=topology,
    )
