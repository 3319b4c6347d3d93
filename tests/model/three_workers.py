"""A small Llama with three packed workers, and its batches."""

from typing import Literal

import torch
from torch import Tensor

from llama_c4.data.batch import IGNORE_INDEX
from llama_c4.model.llama import Llama, build_model
from tests.tiny_llama import llama_config

N, B, T, V = 3, 2, 8, 17
CONFIG = llama_config(context_length=T, num_layers=2)


def packed(
    *, attention: str = "auto", loss: Literal["plain", "chunked"] = "plain", dtype: torch.dtype = torch.float64
) -> Llama:
    """Build a model of three workers with different weights."""
    return build_model(
        CONFIG,
        seed=[1, 2, 3],
        device="cpu",
        dtype=dtype,
        attention=attention,
        loss=loss,
        num_workers=N,
    )


def blocks(*, ignored: bool = True) -> tuple[Tensor, Tensor]:
    generator = torch.Generator().manual_seed(5)
    tokens, targets = torch.randint(0, V, (2, N, B, T), generator=generator)
    if ignored:
        targets[1, 0, 3] = IGNORE_INDEX
        targets[2, 1] = IGNORE_INDEX
    return tokens, targets
