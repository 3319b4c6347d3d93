"""AccumAdamW: AdamW whose persistent moments move once in a window of s updates.

The moments m, v and a buffer b start at 0. Update t (from 0), with k = floor(t/s) + 1 and gradient g:

    m' = β1 m + (1−β1) g                v' = β2 v + (1−β2) g²
    x ← (1 − lr·wd) x − lr (m' / (1−β1^k)) / (sqrt(v' / (1−β2^k)) + eps)
    b ← b + g/s

and at the window's end m ← β1 m + (1−β1) b, v ← β2 v + (1−β2) b², b ← 0. s = 1 is AdamW.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor

from llama_c4.config.errors import CheckpointError
from llama_c4.optim.base import batches, check_saved

SEMANTICS = "accum_adamw/1"
"""Name and version of the rule above; a state saved under another one is refused."""
TENSORS = ("exp_avg", "exp_avg_sq", "window_mean")
"""Of a parameter's state, each of its shape."""


class AccumAdamW(torch.optim.Optimizer):
    """The optimizer of the module's text.

    State of a parameter: `step` (int, updates done; parameters without a gradient are skipped and keep their own
    count), `exp_avg` (m), `exp_avg_sq` (v), `window_mean` (b).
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
        """
        Args:
            params: Parameters or groups, as torch takes them.
            lr: Learning rate, a float; changed in the groups before a step.
            betas: β1, β2 in [0, 1).
            eps: Added outside of the root, after bias correction.
            weight_decay: Decoupled decay.
            window: s.
            foreach: Work on lists of tensors (fewer launches, more temporaries) instead of one tensor at a time.
        """
        defaults = {"lr": lr, "betas": betas, "eps": eps, "weight_decay": weight_decay, "window": window}
        super().__init__(params, defaults | {"foreach": foreach, "semantics": SEMANTICS})

    @torch.no_grad()
    def step(self, closure: None = None) -> None:  # type: ignore[override]
        """Apply one update to every parameter that has a gradient."""
        for group in self.param_groups:
            for together in batches(group, self.state, TENSORS):
                self._update(together, group)

    def _update(self, params: list[Tensor], group: dict[str, Any]) -> None:
        """One update of parameters that share device, dtype and count; operations in the order of torch's AdamW."""
        states = [self.state[p] for p in params]
        means, squares, buffers = ([state[key] for state in states] for key in TENSORS)
        grads = [p.grad for p in params if p.grad is not None]
        (beta1, beta2), window, step = group["betas"], group["window"], states[0]["step"]
        k = step // window + 1

        m = torch._foreach_lerp(means, grads, 1 - beta1)
        denominators = torch._foreach_mul(squares, beta2)
        torch._foreach_addcmul_(denominators, grads, grads, value=1 - beta2)
        torch._foreach_sqrt_(denominators)
        torch._foreach_div_(denominators, math.sqrt(1 - beta2**k))
        torch._foreach_add_(denominators, group["eps"])
        torch._foreach_mul_(params, 1 - group["lr"] * group["weight_decay"])
        torch._foreach_addcdiv_(params, m, denominators, value=-group["lr"] / (1 - beta1**k))

        torch._foreach_add_(buffers, grads, alpha=1 / window)
        if (step + 1) % window == 0:
            torch._foreach_lerp_(means, buffers, 1 - beta1)
            torch._foreach_mul_(squares, beta2)
            torch._foreach_addcmul_(squares, buffers, buffers, value=1 - beta2)
            torch._foreach_zero_(buffers)
        for state in states:
            state["step"] = step + 1

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Take over a saved state, after it has been checked whole; a refused one changes nothing."""
        _check_saved(state_dict, self.param_groups)
        super().load_state_dict(state_dict)


def _check_saved(saved: dict[str, Any], groups: list[dict[str, Any]]) -> None:
    """Every reason to refuse a saved state, before anything is touched."""
    check_saved(saved, groups, lambda live: dict.fromkeys(TENSORS, tuple(live.parameter.shape)))
    for found, group in zip(saved["param_groups"], groups, strict=True):
        window = found.get("window")
        if type(window) is not int or window != group["window"]:
            raise CheckpointError(f"the saved optimizer has window={window!r}, and this run {group['window']!r}")
        for index in set(found["params"]) & set(saved["state"]):
            where, state = f"optimizer state of parameter {index}", saved["state"][index]
            if (state["exp_avg_sq"] < 0).any():
                raise CheckpointError(f"{where}: exp_avg_sq is negative")
            if state["step"] % window == 0 and state["window_mean"].any():
                raise CheckpointError(f"{where}: window_mean is not empty at a window's end (step {state['step']})")
