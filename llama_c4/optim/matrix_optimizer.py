"""Muon-style optimizers: orthogonalized updates for layer matrices, and an Adam variant for the other parameters.

`muon_variants` computes the update direction and the weight decay mask. A matrix [rows, columns] is then updated by

    x ← x − lr · mask · wd · x − η · direction                Muon
    x ← x − η · (lr · mask · wd · x + direction)              NorMuon, ANVIL

with weight decay wd and the step size η = lr · m · r. m is the matrix's `lr_ratio`, and m = 0 freezes the matrix. The
shape factor r is sqrt(max(1, rows/columns)) for `adjust_lr=original`, or 0.2 sqrt(max(rows, columns)) for
`match_rms_adamw`.

A bank is a parameter that stacks several matrices, [..., rows, columns]. Each of its matrices is updated separately.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, cast

import torch
from torch import Tensor
from torch.optim.adamw import adamw

from llama_c4.optim.base import GroupedParameter, check_optimizer_state
from llama_c4.optim.combined import list_members
from llama_c4.optim.gated_adam import gated_adam_
from llama_c4.optim.muon_variants import MatrixRule, MatrixState
from llama_c4.optim.orthogonalization import transpose_if_tall
from llama_c4.optim.sharded_orthogonalization import orthogonalize_sharded_
from llama_c4.runtime.distributed.ranks import SINGLE_PROCESS, Ranks

MOMENT_KEYS = ("exp_avg", "exp_avg_sq")


class MatrixOptimizer(torch.optim.Optimizer):
    """Muon-style optimizer; see the module docstring for the update rule.

    The state of a matrix or bank is `step` (int) plus the rule's tensors. Other parameters have the state of torch's
    AdamW: `step` (tensor), `exp_avg` and `exp_avg_sq`. Parameters without a gradient are skipped.

    Attributes:
        ranks: The ranks that share the orthogonalization. Only `shard_orthogonalization` sets it.
    """

    ranks: Ranks = SINGLE_PROCESS

    def __init__(
        self,
        groups: list[dict[str, Any]],
        *,
        rule: MatrixRule,
        adjust_lr: str,
        lr: float,
        is_batched: bool,
        adamw_kernel: str,
    ) -> None:
        """Create the optimizer.

        Args:
            groups: Parameter groups. Each has a `role`: "matrix" (orthogonalized), "embedding" or "norm" (AdamW), or
                "adam" (Adam with cautious weight decay; see `gated_adam`). A matrix group with `is_transposed`
                stores its matrices as [columns, rows].
            rule: Update rule for the groups with `role="matrix"`.
            adjust_lr: Shape factor, "original" or "match_rms_adamw".
            lr: Learning rate of the matrices. The schedule overwrites it in the groups before each step.
            is_batched: Orthogonalize all matrices of the same shape together.
            adamw_kernel: "fused", "foreach" or "plain", for the AdamW groups.
        """
        self._rule, self._adjust_lr, self._is_batched = rule, adjust_lr, is_batched
        kernel_flags = {"fused": adamw_kernel == "fused", "foreach": adamw_kernel == "foreach"}
        adamw_roles = {"embedding", "norm"}
        annotated_groups = [
            group | {"semantics": rule.semantics} | (kernel_flags if group["role"] in adamw_roles else {"fused": False})
            for group in groups
        ]
        super().__init__(annotated_groups, {"lr": lr})

    @torch.no_grad()
    def step(self, closure: None = None) -> None:  # type: ignore[override]
        """Apply one update to every parameter that has a gradient."""
        buckets = self._group_matrices()
        for matrices, directions in zip(buckets, self._compute_directions(buckets), strict=True):
            self._update_matrices(matrices, directions)
        for group in self.param_groups:
            if group["role"] == "adam":
                self._step_gated_adam(group)
            elif group["role"] != "matrix":
                self._step_adamw(group)

    def create_state(self, p: Tensor, group: Mapping[str, Any]) -> dict[str, Any]:
        """Create the state of a parameter before its first step. Steps update the state's tensors in place."""
        if group["role"] == "matrix":
            return {"step": 0} | {key: p.new_zeros(shape) for key, shape in self._rule.shapes(p).items()}
        step = torch.zeros((), dtype=torch.float32, device=p.device if group["fused"] else "cpu")
        return {"step": step} | {key: torch.zeros_like(p) for key in MOMENT_KEYS}

    def _group_matrices(self) -> list[list[GroupedParameter]]:
        """Group the parameters that are orthogonalized together: same step, and same shape up to transposition.

        Without batching, every parameter forms a separate group.
        """
        buckets: dict[Any, list[GroupedParameter]] = {}
        for group in self.param_groups:
            for p in group["params"] if group["role"] == "matrix" else ():
                if p.grad is None:
                    continue
                if not self.state[p]:
                    self.state[p] = self.create_state(p, group)
                shape = transpose_if_tall(p, p).shape[-2:]
                key = (shape, self.state[p]["step"], p.device, p.dtype) if self._is_batched else p
                buckets.setdefault(key, []).append(GroupedParameter(p, group))
        return list(buckets.values())

    def _compute_directions(self, buckets: list[list[GroupedParameter]]) -> Iterator[list[Tensor]]:
        """Yield the update directions of each bucket. A single process computes them lazily, to save memory."""
        rule, inputs = self._rule, list[tuple[list[Tensor], list[MatrixState]]]()
        for matrices in buckets:
            params = [entry.parameter for entry in matrices]
            inputs.append(([p.grad for p in params if p.grad is not None], [self.state[p] for p in params]))
        if self.ranks.size == 1 or not inputs:
            return (rule.compute_directions(states[0]["step"], grads, states) for grads, states in inputs)
        stacks = [rule.compute_stack(states[0]["step"], grads, states) for grads, states in inputs]
        orthogonalize_sharded_(stacks, rule.orthogonalize, self.ranks)
        return (rule.finish_directions(u, grads, states) for u, (grads, states) in zip(stacks, inputs, strict=True))

    def _update_matrices(self, matrices: list[GroupedParameter], directions: Sequence[Tensor]) -> None:
        for entry, direction in zip(matrices, directions, strict=True):
            p, group, state = entry.parameter, entry.group, self.state[entry.parameter]
            lr, lr_ratio = group["lr"], group["lr_ratio"]
            eta = lr * lr_ratio * self._shape_factor(p, group)
            mask = self._rule.decay_mask(p, direction, state)
            decay = lr * group["weight_decay"]
            if self._rule.scales_decay_by_step_size:
                decay = decay * eta
            elif isinstance(lr_ratio, Tensor):
                decay = decay * lr_ratio.sign()
            if mask is None:
                p.mul_(1 - decay)
            else:
                _subtract(p, p * mask, decay)
            _subtract(p, direction, eta)
            state["step"] += 1

    def step_sizes(self) -> dict[Tensor, float | Tensor]:
        """Return η / lr for each matrix, which is the spectral norm of a Muon update at lr = 1.

        For a bank, the value is a tensor with one entry per matrix.
        """
        groups = [group for group in self.param_groups if group["role"] == "matrix"]
        return {p: group["lr_ratio"] * self._shape_factor(p, group) for group in groups for p in group["params"]}

    def _shape_factor(self, p: Tensor, group: Mapping[str, Any]) -> float:
        rows, columns = (p.mT if group.get("is_transposed") else p).shape[-2:]
        if self._adjust_lr == "original":
            return math.sqrt(max(1.0, rows / columns))
        return 0.2 * math.sqrt(max(rows, columns))

    def _init_adam_state(self, group: dict[str, Any]) -> list[Tensor]:
        """Return the group's parameters that have a gradient, creating their Adam state if needed."""
        params = [p for p in group["params"] if p.grad is not None]
        for p in params:
            if not self.state[p]:
                self.state[p] = self.create_state(p, group)
        return params

    def _step_gated_adam(self, group: dict[str, Any]) -> None:
        settings = {key: group[key] for key in ("betas", "eps", "weight_decay")}
        for p in self._init_adam_state(group):
            state = self.state[p]
            state["step"] += 1
            gated_adam_(
                *(p, cast("Tensor", p.grad), *(state[key] for key in MOMENT_KEYS)),
                n=int(state["step"]),
                lr=group["lr"] * group["lr_ratio"],
                **settings,
            )

    def _step_adamw(self, group: dict[str, Any]) -> None:
        params = self._init_adam_state(group)
        exp_avgs, exp_avg_sqs, steps = ([self.state[p][key] for p in params] for key in (*MOMENT_KEYS, "step"))
        adamw(
            params,
            [p.grad for p in params if p.grad is not None],
            exp_avgs,
            exp_avg_sqs,
            [],
            steps,
            foreach=group["foreach"],
            fused=group["fused"],
            amsgrad=False,
            beta1=group["betas"][0],
            beta2=group["betas"][1],
            lr=group["lr"] * group["lr_ratio"],
            weight_decay=group["weight_decay"],
            eps=group["eps"],
            maximize=False,
        )

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Validate and load a saved state. If validation fails, the optimizer is left unchanged."""
        check_optimizer_state(state_dict, self.param_groups, self._state_shapes)
        super().load_state_dict(state_dict)

    def _state_shapes(self, entry: GroupedParameter) -> dict[str, tuple[int, ...]]:
        if entry.group["role"] == "matrix":
            return self._rule.shapes(entry.parameter)
        return dict.fromkeys(MOMENT_KEYS, tuple(entry.parameter.shape))


@contextmanager
def shard_orthogonalization(optimizer: torch.optim.Optimizer, ranks: Ranks) -> Iterator[None]:
    """Split the orthogonalization of the enclosed steps across ranks. Other kinds of optimizer are unaffected.

    Inside the context, `step` is a collective: all ranks must call it with the same gradients. Outside the context,
    any rank can step or copy the optimizer without the other ranks.
    """
    members = [member for member in list_members(optimizer) if isinstance(member, MatrixOptimizer)]
    for member in members:
        member.ranks = ranks
    try:
        yield
    finally:
        for member in members:
            del member.ranks


def _subtract(p: Tensor, x: Tensor, factor: float | Tensor) -> None:
    """Compute p ← p − factor · x in place. For a bank, `factor` may have one entry per matrix."""
    if isinstance(factor, Tensor):
        p.addcmul_(x, factor, value=-1)
    else:
        p.sub_(x, alpha=factor)
