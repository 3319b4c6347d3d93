"""Element-wise update rules: SGD and its momentum variants, and two variants of Adam.

The formulas update the parameter x with its gradient g, the learning rate lr and the weight decay wd. Moments start
at 0.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Any, ClassVar

import torch
from torch import Tensor

from llama_c4.optim.optimizer import ActiveGroup, AdamW, Moments, ParamGroup, State, UpdateRule, get_lr, list_gradients
from llama_c4.runtime.distributed.ranks import Ranks


def descend_(params: list[Tensor], directions: Sequence[Tensor], group: ParamGroup) -> None:
    """Apply x ← (1 − lr·wd) x − lr · direction, in place."""
    torch._foreach_mul_(params, 1 - group["lr"] * group["weight_decay"])
    torch._foreach_add_(params, list(directions), alpha=-group["lr"])


class _Descent(UpdateRule):
    """SGD and its momentum variants, with decoupled weight decay. They share one name in checkpoints."""

    stored_name = "Descent"


class SGD(_Descent):
    """Gradient descent, in the direction g."""

    name = "sgd"
    unread_options: ClassVar[Mapping[str, str]] = {"momentum": "For SGD with momentum, select optim=heavy_ball."}

    @classmethod
    def build(cls, config: Any, groups: list[ParamGroup], kernel: str, *, is_on_cuda: bool) -> torch.optim.Optimizer:
        """Build the optimizer. As in torch's SGD, callbacks find a momentum of 0 in its groups."""
        return super().build(config, [group | {"momentum": 0.0} for group in groups], kernel, is_on_cuda=is_on_cuda)

    def update(self, params: list[Tensor], grads: list[Tensor], moments: Moments, group: ParamGroup, step: int) -> None:
        descend_(params, grads, group)

    def stability_threshold(self, group: ParamGroup) -> float:
        return 2.0


class HeavyBall(_Descent):
    """Heavy-ball momentum (Polyak 1964): the direction is m, after m ← β m + g."""

    name = "heavy_ball"
    state_keys = ("momentum",)

    def update(self, params: list[Tensor], grads: list[Tensor], moments: Moments, group: ParamGroup, step: int) -> None:
        torch._foreach_mul_(moments["momentum"], group["momentum"])
        torch._foreach_add_(moments["momentum"], grads)
        descend_(params, moments["momentum"], group)

    def stability_threshold(self, group: ParamGroup) -> float:
        beta: float = group["momentum"]
        return 2 * (1 + beta)


class Nesterov(_Descent):
    """Nesterov momentum (Sutskever et al. 2013): the direction is g + β m, after m ← β m + g."""

    name = "nesterov"
    state_keys = ("momentum",)

    def update(self, params: list[Tensor], grads: list[Tensor], moments: Moments, group: ParamGroup, step: int) -> None:
        torch._foreach_mul_(moments["momentum"], group["momentum"])
        torch._foreach_add_(moments["momentum"], grads)
        directions = torch._foreach_add(grads, moments["momentum"], alpha=group["momentum"])
        descend_(params, directions, group)

    def stability_threshold(self, group: ParamGroup) -> float:
        beta: float = group["momentum"]
        return 2 * (1 + beta) / (1 + 2 * beta)


class Sign(_Descent):
    """Signum (Bernstein et al. 2018): the direction is sign(m), after m ← β m + (1 − β) g, with sign(0) = 0.

    It has no stability threshold: it never converges, and keeps taking steps of size lr.
    """

    name = "sign"
    state_keys = ("momentum",)
    update_norm = "max"

    def update(self, params: list[Tensor], grads: list[Tensor], moments: Moments, group: ParamGroup, step: int) -> None:
        torch._foreach_lerp_(moments["momentum"], grads, 1 - group["momentum"])
        descend_(params, torch._foreach_sign(moments["momentum"]), group)


class AccumAdamW(UpdateRule):
    """An AdamW variant whose stored moments m and v are updated once per window of s updates.

    With the window's running mean b, the zero-based update t computes, for k = floor(t/s) + 1,

        m' = β1 m + (1−β1) g                v' = β2 v + (1−β2) g²
        x ← (1 − lr·wd) x − lr (m' / (1−β1^k)) / (sqrt(v' / (1−β2^k)) + eps)
        b ← b + g/s

    At the end of a window, m ← β1 m + (1−β1) b, v ← β2 v + (1−β2) b² and b ← 0. With s = 1, this is AdamW.
    """

    name = "accum_adamw"
    state_keys = ("exp_avg", "exp_avg_sq", "window_mean")

    def update(self, params: list[Tensor], grads: list[Tensor], moments: Moments, group: ParamGroup, step: int) -> None:
        """Step with the temporary moments m' and v'. The stored moments change only at the end of a window."""
        exp_avgs = moments["exp_avg"]  # m
        exp_avg_sqs = moments["exp_avg_sq"]  # v
        window_means = moments["window_mean"]  # b
        beta1, beta2 = group["betas"]
        window = group["window"]  # s

        window_number = step // window + 1  # k
        bias_correction1 = 1 - beta1**window_number
        bias_correction2 = 1 - beta2**window_number

        # Compute m' and sqrt(v' / (1−β2^k)) + eps in new tensors. The order of operations matches torch's AdamW.
        numerators = torch._foreach_lerp(exp_avgs, grads, 1 - beta1)  # m'
        denominators = torch._foreach_mul(exp_avg_sqs, beta2)
        torch._foreach_addcmul_(denominators, grads, grads, value=1 - beta2)  # v'
        torch._foreach_sqrt_(denominators)
        torch._foreach_div_(denominators, math.sqrt(bias_correction2))
        torch._foreach_add_(denominators, group["eps"])

        # Decoupled weight decay, then the Adam step.
        torch._foreach_mul_(params, 1 - group["lr"] * group["weight_decay"])
        torch._foreach_addcdiv_(params, numerators, denominators, value=-group["lr"] / bias_correction1)

        # The stored moments treat the mean of a whole window as one gradient.
        torch._foreach_add_(window_means, grads, alpha=1 / window)
        ends_window = (step + 1) % window == 0
        if ends_window:
            torch._foreach_lerp_(exp_avgs, window_means, 1 - beta1)
            torch._foreach_mul_(exp_avg_sqs, beta2)
            torch._foreach_addcmul_(exp_avg_sqs, window_means, window_means, value=1 - beta2)
            torch._foreach_zero_(window_means)

    def find_state_error(self, state: State, group: ParamGroup) -> str | None:
        if (state["exp_avg_sq"] < 0).any():
            return "exp_avg_sq is negative"
        if state["step"] % group["window"] == 0 and state["window_mean"].any():
            return f"window_mean must be 0 at a window's end (step {state['step']})"
        return None


class CautiousAdam(AdamW):
    """The Adam variant of `optim=speedrun`, with cautious weight decay proportional to lr².

    Cautious (or gated) weight decay applies only to elements that the update moves towards zero. For the one-based
    update t:

        m ← β1 m + (1 − β1) g;   v ← β2 v + (1 − β2) g²
        u = lr · sqrt(1 − β2^t) / (1 − β1^t) · m / (sqrt(v) + eps)
        x ← x − u − 1[u·x > 0] · lr² · wd · x

    Source: record no. 360 of the NanoGPT speedrun (modded-nanogpt).
    """

    def step(self, groups: Sequence[ActiveGroup], ranks: Ranks) -> None:
        for group, params, states in groups:
            lr = get_lr(group)
            beta1, beta2 = group["betas"]
            for x, g, state in zip(params, list_gradients(params), states, strict=True):
                state["step"].add_(1)
                t = int(state["step"])
                m, v = state["exp_avg"], state["exp_avg_sq"]
                m.lerp_(g, 1 - beta1)
                v.mul_(beta2).addcmul_(g, g, value=1 - beta2)

                step_size = lr * math.sqrt(1 - beta2**t) / (1 - beta1**t)
                u = v.sqrt().add_(group["eps"])
                torch.div(m, u, out=u)  # reuses the denominator's memory
                u.mul_(step_size)
                if group["weight_decay"]:
                    u.addcmul_(x, (u * x).gt_(0), value=lr**2 * group["weight_decay"])
                x.sub_(u)

    def decay_rate(self, group: ParamGroup) -> float | None:
        return None if group["weight_decay"] else 0.0

    def inverse_preconditioner(self, p: Tensor, state: State, group: ParamGroup) -> Tensor:
        """Compute it as for AdamW, except that this rule adds eps before the bias correction."""
        if t := float(state.get("step", 0)):
            beta2 = group["betas"][1]
            group = group | {"eps": group["eps"] / math.sqrt(1 - beta2**t)}
        return super().inverse_preconditioner(p, state, group)


ELEMENTWISE_RULES = (AdamW, AccumAdamW, SGD, HeavyBall, Nesterov, Sign)
"""The rules that `optim.name` selects."""
