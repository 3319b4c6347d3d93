"""Parameter groups: which parameters get weight decay, and which are orthogonalized by Muon-style optimizers."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from llama_c4.config.errors import ConfigError
from llama_c4.config.schema import (
    AdamGroupConfig,
    AdamTableConfig,
    AnvilConfig,
    MatrixConfig,
    MuonConfig,
    NormsAdamWConfig,
    NorMuonConfig,
    SpeedrunOptimConfig,
)

LAYER_PREFIX = "layers."
"""Name prefix of the parameters in transformer layers."""
DOWN_PROJECTION_SUFFIX = "ffn.w_down.weight"
"""Name suffix of the down projections."""
ADAM_TABLE_ENTRIES = {
    "mudd_w1": "mudd",
    "mudd_w2": "mudd",
    "mudd_w2g": "mudd",
    "mudd_b2": "mudd_bias",
    "mudd_gate_w1": "mudd_gate",
    "mudd_gate_w2": "mudd_gate",
    "mudd_gate_b2": "mudd_gate_bias",
    "_mudd_gate_scale": "mudd_gate_bias",
    "embedding.weight": "lm_head",
    "norm.weight": "post_lambdas",
}
"""Maps a parameter name suffix to the entry of `optim.adam` that holds the parameter's Adam settings.

A parameter without a listed suffix uses the entry that has the same name as the parameter.
"""


def build_param_groups(model: nn.Module, *, weight_decay: float) -> list[dict[str, Any]]:
    """Split the parameters into groups with and without weight decay, preserving their order.

    Parameters with two or more dimensions get weight decay. A tied tensor is a single parameter, so it decays once.
    `ArenaLayout` applies the same rule to each worker in simulated decentralized training.

    Returns:
        The non-empty groups, in the format of `torch.optim`.
    """
    parameters = list(model.parameters())
    decayed = [p for p in parameters if p.dim() >= 2]
    others = [p for p in parameters if p.dim() < 2]
    groups = [{"params": decayed, "weight_decay": weight_decay}, {"params": others, "weight_decay": 0.0}]
    return [group for group in groups if group["params"]]


def build_matrix_groups(model: nn.Module, optim: MatrixConfig) -> list[dict[str, Any]]:
    """Build the parameter groups of a Muon-style optimizer.

    Layer matrices and `model.banks` (parameters that stack several matrices) are orthogonalized. Banks use the model's
    per-matrix learning-rate ratios. The other parameters use AdamW, or the per-parameter Adam settings in `optim.adam`.
    Every group has a `role` (matrix, embedding, norm or adam), an `lr_ratio` and a `weight_decay`.

    Raises:
        ConfigError: A model without banks has a parameter with more than two dimensions, the model has no matrices, or
            `optim.adam` has no entry for a parameter.
    """
    banks: Mapping[str, Sequence[float]] = getattr(model, "banks", {})
    matrices: list[Tensor] = []
    down_projections: list[Tensor] = []
    others: dict[str, Tensor] = {}
    groups = [
        {"params": matrices, "lr_ratio": 1.0},
        {"params": down_projections, "lr_ratio": optim.down_lr_ratio},
    ]
    for name, p in model.named_parameters():
        if name in banks:
            ratios = torch.tensor(banks[name], dtype=p.dtype, device=p.device)
            groups.append({"params": [p], "lr_ratio": ratios.view(*p.shape[:-2], 1, 1)})
        elif p.dim() > 2 and not banks:
            raise ConfigError(f"optim={optim.name}: expected matrices, but {name} has shape {tuple(p.shape)}")
        elif p.dim() == 2 and name.startswith(LAYER_PREFIX):
            (down_projections if name.endswith(DOWN_PROJECTION_SUFFIX) else matrices).append(p)
        else:
            others[name] = p
    if not matrices and not down_projections and not banks:
        raise ConfigError(f"optim={optim.name}: the model has no matrix in {LAYER_PREFIX}*. Set optim=adamw.")
    groups = [group | {"role": "matrix", "weight_decay": optim.weight_decay} for group in groups]
    groups += (
        _build_table_groups(others, optim.adam)
        if isinstance(optim, SpeedrunOptimConfig)
        else _adamw_groups(others, optim)
    )
    return [group for group in groups if group["params"]]


def _adamw_groups(
    parameters: Mapping[str, Tensor], optim: MuonConfig | NorMuonConfig | AnvilConfig
) -> list[dict[str, Any]]:
    """Build the AdamW groups: embeddings and heads (two or more dimensions) with weight decay, norms without."""
    embeddings, norms = (
        [p for p in parameters.values() if (p.dim() >= 2) is is_embedding] for is_embedding in (True, False)
    )
    decay = optim.embedding.weight_decay
    return [
        {"role": "embedding", "params": embeddings, "weight_decay": decay, **_adamw_options(optim.embedding)},
        {"role": "norm", "params": norms, "weight_decay": 0.0, **_adamw_options(optim.norms)},
    ]


def _adamw_options(config: NormsAdamWConfig) -> dict[str, Any]:
    return {"lr_ratio": config.lr_ratio, "betas": (config.beta1, config.beta2), "eps": config.eps}


def _build_table_groups(parameters: Mapping[str, Tensor], table: AdamTableConfig) -> list[dict[str, Any]]:
    """Build one group for each entry of `optim.adam` that is in use."""
    entries = {
        name: next((entry for suffix, entry in ADAM_TABLE_ENTRIES.items() if name.endswith(suffix)), name)
        for name in parameters
    }
    if unknown := [
        name for name, entry in entries.items() if not isinstance(getattr(table, entry, None), AdamGroupConfig)
    ]:
        raise ConfigError(f"optim=speedrun: optim.adam has no entry for {', '.join(unknown)}. Set optim=anvil.")
    groups = []
    for entry in dict.fromkeys(entries.values()):
        config: AdamGroupConfig = getattr(table, entry)
        groups.append(
            {
                "role": "adam",
                "params": [parameters[name] for name in parameters if entries[name] == entry],
                "lr_ratio": table.lr_ratio * config.lr_ratio,
                "betas": (config.beta1, config.beta2),
                "eps": table.eps,
                "weight_decay": config.weight_decay,
            }
        )
    return groups
