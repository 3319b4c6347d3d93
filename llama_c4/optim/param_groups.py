"""Default parameter groups: which parameters get weight decay, and which a Muon-style optimizer orthogonalizes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch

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
from llama_c4.config.workers import require_scalar
from llama_c4.optim.group_selection import Group
from llama_c4.optim.roles import ParameterInfo

DOWN_PROJECTION_SUFFIX = "ffn.w_down.weight"
"""Name suffix of Llama's down projections."""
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
    "lm_head.weight": "lm_head",
    "norm.weight": "post_lambdas",
}
"""Maps a parameter name suffix to the entry of `optim.adam` that holds the parameter's Adam settings.

A parameter without a listed suffix uses the entry that has the same name as the parameter.
"""


def build_param_groups(parameters: Sequence[ParameterInfo], *, weight_decay: float) -> list[Group]:
    """Split the parameters into a group with weight decay and one without, preserving their order.

    Parameters with two or more dimensions get weight decay. A tied tensor is a single parameter, so it decays once.
    `ArenaLayout` applies the same rule to each worker in decentralized training.
    """
    return [
        Group(tuple(info for info in parameters if len(info.shape) >= 2), {"weight_decay": weight_decay}),
        Group(tuple(info for info in parameters if len(info.shape) < 2), {"weight_decay": 0.0}),
    ]


def build_matrix_groups(
    parameters: Sequence[ParameterInfo], banks: Mapping[str, Sequence[float]], optim: MatrixConfig
) -> list[Group]:
    """Build the parameter groups of a Muon-style optimizer.

    Parameters with the role `matrix` are orthogonalized. The others use AdamW, or the per-parameter Adam settings in
    `optim.adam`. Every group has the options `role` (matrix, embedding, norm or adam), `lr_ratio` and `weight_decay`.

    Args:
        banks: The per-matrix learning-rate ratios of each parameter that stacks several matrices.

    Raises:
        ConfigError: The model has no matrices, or `optim.adam` has no entry for a parameter.
    """
    if not any(info.role == "matrix" for info in parameters):
        raise ConfigError(
            f"optim={optim.name}: the model has no trainable matrix other than its embedding and head. Set optim=adamw."
        )
    matrices = [info for info in parameters if info.role == "matrix" and info.name not in banks]
    down_projections = _find_down_projections(parameters)
    shared = {"role": "matrix", "weight_decay": require_scalar(optim.weight_decay)}
    groups = [
        Group(
            tuple(i for i in matrices if (i in down_projections, i.is_transposed) == (is_down, is_transposed)),
            shared | {"lr_ratio": optim.down_lr_ratio if is_down else 1.0, "is_transposed": is_transposed},
        )
        for is_down in (False, True)
        for is_transposed in (False, True)
    ]
    for info in parameters:
        if info.name in banks:
            ratios = torch.tensor(banks[info.name], dtype=info.parameter.dtype, device=info.parameter.device)
            groups.append(Group((info,), shared | {"lr_ratio": ratios.view(*info.shape[:-2], 1, 1)}))
    others = [info for info in parameters if info.role != "matrix"]
    if isinstance(optim, SpeedrunOptimConfig):
        return groups + _build_table_groups(others, optim.adam)
    return groups + _build_adamw_groups(others, optim)


def _find_down_projections(parameters: Sequence[ParameterInfo]) -> set[ParameterInfo]:
    """Find the MLPs' output matrices: by name in a Llama, or else those that reduce to the embedding's width."""
    if named := {info for info in parameters if info.name.endswith(DOWN_PROJECTION_SUFFIX)}:
        return named
    sizes = {i: i.shape[::-1] if i.is_transposed else i.shape for i in parameters if i.role == "matrix"}
    widths = {info.shape[-1] for info in parameters if info.role in ("embedding", "head")}
    return {info for info, (*_, outputs, inputs) in sizes.items() if outputs in widths and inputs > outputs}


def _build_adamw_groups(
    parameters: Sequence[ParameterInfo], optim: MuonConfig | NorMuonConfig | AnvilConfig
) -> list[Group]:
    """Build the AdamW groups: embeddings and heads (two or more dimensions) with weight decay, norms without."""
    decayed, others = build_param_groups(parameters, weight_decay=optim.embedding.weight_decay)
    return [
        Group(decayed.members, {**decayed.options, "role": "embedding", **_adamw_options(optim.embedding)}),
        Group(others.members, {**others.options, "role": "norm", **_adamw_options(optim.norms)}),
    ]


def _adamw_options(config: NormsAdamWConfig) -> dict[str, Any]:
    return {"lr_ratio": config.lr_ratio, "betas": (config.beta1, config.beta2), "eps": config.eps}


def _build_table_groups(parameters: Sequence[ParameterInfo], table: AdamTableConfig) -> list[Group]:
    """Build one group for each entry of `optim.adam` that is in use."""
    entries = {
        info: next((entry for suffix, entry in ADAM_TABLE_ENTRIES.items() if info.name.endswith(suffix)), info.name)
        for info in parameters
    }
    if unknown := [
        info.name for info, entry in entries.items() if not isinstance(getattr(table, entry, None), AdamGroupConfig)
    ]:
        raise ConfigError(f"optim=speedrun: optim.adam has no entry for {', '.join(unknown)}. Set optim=anvil.")
    groups = []
    for entry in dict.fromkeys(entries.values()):
        config: AdamGroupConfig = getattr(table, entry)
        options = {
            "role": "adam",
            "lr_ratio": table.lr_ratio * config.lr_ratio,
            "betas": (config.beta1, config.beta2),
            "eps": table.eps,
            "weight_decay": config.weight_decay,
        }
        groups.append(Group(tuple(info for info in parameters if entries[info] == entry), options))
    return groups
