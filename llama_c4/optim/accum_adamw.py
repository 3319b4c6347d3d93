"""AccumAdamW: an AdamW variant whose stored moments are updated once per window of s updates.

The moments m, v and a buffer b start at 0. Zero-based update t, with k = floor(t/s) + 1 and gradient g, computes

    m' = β1 m + (1−β1) g                v' = β2 v + (1−β2) g²
    x ← (1 − lr·wd) x − lr (m' / (1−β1^k)) / (sqrt(v' / (1−β2^k)) + eps)
    b ← b + g/s

At the end of a window, m ← β1 m + (1−β1) b, v ← β2 v + (1−β2) b² and b ← 0. With s = 1, this is AdamW.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor

from llama_c4.config.errors import CheckpointError
from llama_c4.optim.base import check_optimizer_state, group_for_foreach

UPDATE_RULE_VERSION = "accum_adamw/1"
"""Name and version of the update rule. Loading a state that was saved with a different value raises an error."""
STATE_KEYS = ("exp_avg", "exp_avg_sq", "window_mean")
"""Per-parameter state tensors, each of the parameter's shape."""


class AccumAdamW(torch.optim.Optimizer):
    """AccumAdamW; see the module docstring for the update rule.

    Per-parameter state: `step` (int), `exp_avg` (m), `exp_avg_sq` (v) and `window_mean` (b). Parameters without a
    gradient are skipped, and their `step` does not advance.
    """

    def __init__(
        self,
        params: Iterable[Any],
        *,
        lr: float,
        betas: tuple[float, float],
        eps: float,
        weight_decay: float,
        window: int,
        foreach: bool = False,
    ) -> None:
        """Create the optimizer.

        Args:
            params: Parameters or parameter groups.
            lr: Learning rate, a float. The schedule overwrites it in the groups before each step.
            betas: β1, β2 in [0, 1).
            eps: Added to the denominator, outside the square root and after bias correction.
            weight_decay: Decoupled weight decay.
            window: Window length s, in updates.
            foreach: Use multi-tensor operations, which launch fewer kernels but need more temporary memory.
        """
        defaults = {"lr": lr, "betas": betas, "eps": eps, "weight_decay": weight_decay, "window": window}
        super().__init__(params, defaults | {"foreach": foreach, "semantics": UPDATE_RULE_VERSION})

    @torch.no_grad()
    def step(self, closure: None = None) -> None:  # type: ignore[override]
        """Apply one update to every parameter that has a gradient."""
        for group in self.param_groups:
            for params in group_for_foreach(group, self.state, STATE_KEYS):
                self._update(params, group)

    def _update(self, params: list[Tensor], group: dict[str, Any]) -> None:
        """Update parameters that share device, dtype and step. The order of operations matches torch's AdamW."""
        states = [self.state[p] for p in params]
        exp_avgs, exp_avg_sqs, window_means = ([state[key] for state in states] for key in STATE_KEYS)
        grads = [p.grad for p in params if p.grad is not None]
        (beta1, beta2), window, step = group["betas"], group["window"], states[0]["step"]
        k = step // window + 1

        m = torch._foreach_lerp(exp_avgs, grads, 1 - beta1)
        denominators = torch._foreach_mul(exp_avg_sqs, beta2)
        torch._foreach_addcmul_(denominators, grads, grads, value=1 - beta2)
        torch._foreach_sqrt_(denominators)
        torch._foreach_div_(denominators, math.sqrt(1 - beta2**k))
        torch._foreach_add_(denominators, group["eps"])
        torch._foreach_mul_(params, 1 - group["lr"] * group["weight_decay"])
        torch._foreach_addcdiv_(params, m, denominators, value=-group["lr"] / (1 - beta1**k))

        torch._foreach_add_(window_means, grads, alpha=1 / window)
        if (step + 1) % window == 0:
            torch._foreach_lerp_(exp_avgs, window_means, 1 - beta1)
            torch._foreach_mul_(exp_avg_sqs, beta2)
            torch._foreach_addcmul_(exp_avg_sqs, window_means, window_means, value=1 - beta2)
            torch._foreach_zero_(window_means)
        for state in states:
            state["step"] = step + 1

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Validate and load a saved state. If validation fails, the optimizer is left unchanged."""
        _check_state_dict(state_dict, self.param_groups)
        super().load_state_dict(state_dict)


def _check_state_dict(saved: dict[str, Any], groups: list[dict[str, Any]]) -> None:
    """Raise CheckpointError if the saved state is inconsistent or does not match this optimizer."""
    check_optimizer_state(saved, groups, lambda live: dict.fromkeys(STATE_KEYS, tuple(live.parameter.shape)))
    for saved_group, group in zip(saved["param_groups"], groups, strict=True):
        window = saved_group.get("window")
        if type(window) is not int or window != group["window"]:
            raise CheckpointError(f"the saved optimizer has window={window!r}, expected {group['window']!r}")
        for index in set(saved_group["params"]) & set(saved["state"]):
            label, state = f"optimizer state of parameter {index}", saved["state"][index]
            if (state["exp_avg_sq"] < 0).any():
                raise CheckpointError(f"{label}: exp_avg_sq is negative")
            if state["step"] % window == 0 and state["window_mean"].any():
                raise CheckpointError(f"{label}: window_mean must be 0 at a window's end (step {state['step']})")
