"""A tiny speedrun model."""

from typing import Any

import torch

from llama_c4.config.schema import SpeedrunConfig, WindowConfig
from llama_c4.model.ops.cross_entropy import LossImpl
from llama_c4.model.speedrun.model import Speedrun, build_speedrun

BEGIN = 63


def speedrun_config(**changes: Any) -> SpeedrunConfig:
    values: dict[str, Any] = {
        "vocab_size": 64, "context_length": 16, "num_layers": 11, "num_heads": 6, "hidden_size": 48,
        "intermediate_size": 40, "gate_size": 8, "document_begin": BEGIN, "segment_cap": 7,
        "short_window": WindowConfig(positions=3, scale=0.5, grown_from=()),
        "long_window": WindowConfig(positions=5, scale=0.4, grown_from=()),
    }  # fmt: skip
    return SpeedrunConfig(name="speedrun", **(values | changes))


def tiny_speedrun(
    *,
    dtype: torch.dtype = torch.float64,
    loss: LossImpl = "plain",
    attention: str = "reference",
    seed: int = 42,
    **changes: Any,
) -> Speedrun:
    config = speedrun_config(**changes)
    return build_speedrun(config, seed=seed, device="cpu", dtype=dtype, attention=attention, loss=loss)
