"""Matrix optimizers: a rule of `matrix_rules` for the matrices of the layers, and AdamW or `gated_adam` for the rest.

An update of a matrix [rows, columns] is

    x ← x − lr · gate · wd · x − η · direction                Muon
    x ← x − η · (lr · gate · wd · x + direction)              NorMuon, ANVIL

with η = lr · m · r, where r is sqrt(max(1, rows/columns)) (original) or 0.2 sqrt(max(rows, columns))
(match_rms_adamw), and m the ratio of the matrix. A matrix with m = 0 never moves.
"""

from __future__ import annotations

import math
from typing import Any, cast

import torch
from torch import Tensor
from torch.optim.adamw import adamw

from llama_c4.optim.base import Live, check_saved
from llama_c4.optim.gated_adam import gated_adam_
from llama_c4.optim.muon_variants import MatrixRule
from llama_c4.optim.orthogonalization import oriented

MOMENTS = ("exp_avg", "exp_avg_sq")


class MatrixOptimizer(torch.optim.Optimizer):
    """The optimizer of the module's text.

    State of a matrix or bank: `step` (int, updates done) and what the rule keeps. State of any other parameter: `step`
    (tensor), `exp_avg` and `exp_avg_sq`, as torch's AdamW keeps them. A parameter without a gradient is skipped.
    """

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
        """
        Args:
            rule: For the groups whose role is matrix.
            adjust_lr: original or match_rms_adamw.
            lr: Learning rate of the matrices; changed in the groups before a step.
            is_batched: Work on all matrices of one shape at once, instead of one by one.
            adamw_kernel: fused, foreach or plain, for the groups of AdamW.
        """
        self._rule, self._adjust_lr, self._is_batched = rule, adjust_lr, is_batched
        flags = {"fused": adamw_kernel == "fused", "foreach": adamw_kernel == "foreach"}
        has_kernels = {"embedding", "norm"}
        own = [
            group | {"semantics": rule.semantics} | (flags if group["role"] in has_kernels else {"fused": False})
            for group in groups
        ]
        super().__init__(own, {"lr": lr})

    @torch.no_grad()
    def step(self, closure: None = None) -> None:  # type: ignore[override]
        """Apply one update to every parameter that has a gradient."""
        for matrices in self._matrices():
            self._update(matrices)
        for group in self.param_groups:
            if group["role"] == "adam":
                self._adam(group)
            elif group["role"] != "matrix":
                self._adamw(group)

    def _matrices(self) -> list[list[Live]]:
        """Matrices and banks to be updated in one go: singly, or all of a shape, turned or not, and of one count."""
        alike: dict[Any, list[Live]] = {}
        for group in self.param_groups:
            for p in group["params"] if group["role"] == "matrix" else ():
                if p.grad is None:
                    continue
                if not self.state[p]:
                    shapes = self._rule.shapes(p)
                    self.state[p] = {"step": 0} | {key: p.new_zeros(shape) for key, shape in shapes.items()}
                shape = oriented(p, p).shape[-2:]
                key = (shape, self.state[p]["step"], p.device, p.dtype) if self._is_batched else p
                alike.setdefault(key, []).append(Live(p, group))
        return list(alike.values())

    def _update(self, matrices: list[Live]) -> None:
        params = [live.parameter for live in matrices]
        states = [self.state[p] for p in params]
        grads = [p.grad for p in params if p.grad is not None]
        directions = self._rule.directions(states[0]["step"], grads, states)
        for live, state, direction in zip(matrices, states, directions, strict=True):
            p, group = live.parameter, live.group
            lr, m = group["lr"], group["lr_ratio"]
            eta = lr * m * self._multiplier(p)
            gate = self._rule.gate(p, direction, state)
            decay = lr * group["weight_decay"]
            if self._rule.decays_by_length:
                decay = decay * eta
            elif isinstance(m, Tensor):
                decay = decay * m.sign()
            if gate is None:
                p.mul_(1 - decay)
            else:
                _subtract(p, p * gate, decay)
            _subtract(p, direction, eta)
            state["step"] += 1

    def update_lengths(self) -> dict[Tensor, float | Tensor]:
        """Matrix → largest singular value of its update by Muon for lr = 1; of a bank those of all its matrices."""
        groups = [group for group in self.param_groups if group["role"] == "matrix"]
        return {p: group["lr_ratio"] * self._multiplier(p) for group in groups for p in group["params"]}

    def _multiplier(self, p: Tensor) -> float:
        rows, columns = p.shape[-2:]
        if self._adjust_lr == "original":
            return math.sqrt(max(1.0, rows / columns))
        return 0.2 * math.sqrt(max(rows, columns))

    def _begun(self, group: dict[str, Any]) -> list[Tensor]:
        """The parameters of a group that have a gradient, with moments for each."""
        params = [p for p in group["params"] if p.grad is not None]
        for p in params:
            if not self.state[p]:
                place = p.device if group["fused"] else torch.device("cpu")
                step = torch.zeros((), dtype=torch.float32, device=place)
                self.state[p] = {"step": step} | {key: torch.zeros_like(p) for key in MOMENTS}
        return params

    def _adam(self, group: dict[str, Any]) -> None:
        settings = {key: group[key] for key in ("betas", "eps", "weight_decay")}
        for p in self._begun(group):
            state = self.state[p]
            state["step"] += 1
            gated_adam_(
                *(p, cast("Tensor", p.grad), *(state[key] for key in MOMENTS)),
                n=int(state["step"]),
                lr=group["lr"] * group["lr_ratio"],
                **settings,
            )

    def _adamw(self, group: dict[str, Any]) -> None:
        params = self._begun(group)
        means, squares, steps = ([self.state[p][key] for p in params] for key in (*MOMENTS, "step"))
        adamw(
            params,
            [p.grad for p in params if p.grad is not None],
            means,
            squares,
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
        """Take over a saved state, after it has been checked whole; a refused one changes nothing."""
        check_saved(state_dict, self.param_groups, self._shapes)
        super().load_state_dict(state_dict)

    def _shapes(self, live: Live) -> dict[str, tuple[int, ...]]:
        if live.group["role"] == "matrix":
            return self._rule.shapes(live.parameter)
        return dict.fromkeys(MOMENTS, tuple(live.parameter.shape))


def _subtract(p: Tensor, x: Tensor, factor: float | Tensor) -> None:
    """p ← p − factor · x, with one factor or one for each matrix of a bank."""
    if isinstance(factor, Tensor):
        p.addcmul_(x, factor, value=-1)
    else:
        p.sub_(x, alpha=factor)
