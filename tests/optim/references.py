"""Reference optimizers: plain float64 loops over a parameter's gradient history.

They are written from the definitions. Orthogonalization applies the polynomials to the singular values of an SVD,
whereas the implementation uses matmuls.
"""

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

History = Sequence[Tensor]
Reference = Callable[[str, Tensor, History, Sequence[float], Any], Tensor]
"""Maps (parameter name, initial value, gradients, learning rates, config) to the final value."""

NEWTON_SCHULZ = [(3.4445, -4.7750, 2.0315)]
POLAR_EXPRESS = [
    (8.156554524902461, -22.48329292557795, 15.878769915207462),
    (4.042929935166739, -2.808917465908714, 0.5000178451051316),
    (3.8916678022926607, -2.772484153217685, 0.5060648178503393),
    (3.285753657755655, -2.3681294933425376, 0.46449024233003106),
    (2.3465413258596377, -1.7097828382687081, 0.42323551169305323),
]
ANVIL = [
    (3.923798038567, -6.095026865488, 3.905234618423), (3.278126713798, -3.328923386476, 0.989127286973),
    (3.505298394150, -5.137358782410, 1.968325560615), (2.815058591845, -3.685181239622, 1.417196497642),
    (2.245503932403, -2.443826979899, 0.963091710461), (2.256537145403, -2.166840097229, 0.929501253245),
]  # fmt: skip


def adamw(x: Tensor, history: History, lrs: Sequence[float], *, part: Any, decay: float, ratio: float = 1.0) -> Tensor:
    m, v = torch.zeros_like(x), torch.zeros_like(x)
    for t, (g, lr) in enumerate(zip(history, lrs, strict=True), start=1):
        m, v = part.beta1 * m + (1 - part.beta1) * g, part.beta2 * v + (1 - part.beta2) * g**2
        u = (m / (1 - part.beta1**t)) / ((v / (1 - part.beta2**t)) ** 0.5 + part.eps)
        x = x - ratio * lr * (decay * x + u)
    return x


def plain_adamw(name: str, x: Tensor, history: History, lrs: Sequence[float], optim: Any) -> Tensor:
    return adamw(x, history, lrs, part=optim, decay=optim.weight_decay if x.dim() > 1 else 0.0)


def accum_adamw(name: str, x: Tensor, history: History, lrs: Sequence[float], optim: Any) -> Tensor:
    big_m, big_v, window = torch.zeros_like(x), torch.zeros_like(x), []
    decay = optim.weight_decay if x.dim() > 1 else 0.0
    for t, (g, lr) in enumerate(zip(history, lrs, strict=True)):
        k = t // optim.window + 1
        m, v = optim.beta1 * big_m + (1 - optim.beta1) * g, optim.beta2 * big_v + (1 - optim.beta2) * g**2
        u = (m / (1 - optim.beta1**k)) / ((v / (1 - optim.beta2**k)) ** 0.5 + optim.eps)
        x = x - lr * (decay * x + u)
        window.append(g)
        if len(window) == optim.window:
            b = sum(window) / optim.window
            big_m = optim.beta1 * big_m + (1 - optim.beta1) * b
            big_v = optim.beta2 * big_v + (1 - optim.beta2) * b**2
            window = []
    return x


def descent(direction: Callable[[Tensor, list[Tensor], float], Tensor]) -> Reference:
    """Build a reference from a direction function of (gradient, history with the newest first, β)."""

    def reference(name: str, x: Tensor, history: History, lrs: Sequence[float], optim: Any) -> Tensor:
        beta, decay = getattr(optim, "momentum", 0.0), optim.weight_decay if x.dim() > 1 else 0.0
        for t, lr in enumerate(lrs):
            x = x - lr * (decay * x + direction(history[t], list(history[: t + 1])[::-1], beta))
        return x

    return reference


def discounted(newest_first: list[Tensor], beta: float) -> Tensor:
    return torch.stack([beta**age * g for age, g in enumerate(newest_first)]).sum(0)


def polar(x: Tensor, maps: Sequence[tuple[float, float, float]], margin: float, eps: float) -> Tensor:
    """Compute U f(σ) Vᵀ from the SVD of x / (margin ‖x‖ + eps)."""
    left, values, right = torch.linalg.svd(x, full_matrices=False)
    values = values / (margin * x.norm() + eps)
    for a, b, c in maps:
        values = a * values + b * values**3 + c * values**5
    return left @ torch.diag(values) @ right


def multiplier(name: str, x: Tensor, optim: Any) -> float:
    rows, columns = x.shape
    ratio = optim.down_lr_ratio if "w_down" in name else 1.0
    if optim.adjust_lr == "original":
        return ratio * max(1.0, rows / columns) ** 0.5
    return ratio * 0.2 * max(rows, columns) ** 0.5


def auxiliary_adamw(name: str, x: Tensor, history: History, lrs: Sequence[float], optim: Any) -> Tensor:
    if x.dim() < 2:
        return adamw(x, history, lrs, part=optim.norms, decay=0.0, ratio=optim.norms.lr_ratio)
    part = optim.embedding
    return adamw(x, history, lrs, part=part, decay=part.weight_decay, ratio=part.lr_ratio)


def is_layer_matrix(name: str, x: Tensor) -> bool:
    return x.dim() == 2 and name.startswith("layers.")


def muon(name: str, x: Tensor, history: History, lrs: Sequence[float], optim: Any) -> Tensor:
    if not is_layer_matrix(name, x):
        return auxiliary_adamw(name, x, history, lrs, optim)
    m, mu = torch.zeros_like(x), optim.momentum
    for g, lr in zip(history, lrs, strict=True):
        m = mu * m + (1 - mu) * g
        u = polar((1 - mu) * g + mu * m, NEWTON_SCHULZ * optim.ns_steps, 1.0, 0.0)
        x = x - lr * (optim.weight_decay * x + multiplier(name, x, optim) * u)
    return x


def momentum(t: int, optim: Any) -> float:
    low, high = optim.momentum_start, optim.momentum
    if t >= optim.momentum_cooldown_start:
        return high + (low - high) * min(1.0, (t - optim.momentum_cooldown_start) / optim.momentum_cooldown_steps)
    return low + (high - low) * min(1.0, t / optim.momentum_warmup_steps)


def normalize_second_moments(u: Tensor, energies: list[float], beta: float, *, over_rows: bool) -> Tensor:
    """Normalize rows or columns by their second moments, updating `energies` in place."""
    vectors = u if over_rows else u.T
    for i, vector in enumerate(vectors):
        energies[i] = beta * energies[i] + (1 - beta) * float((vector**2).mean())
    scaled = torch.stack([vector / energies[i] ** 0.5 for i, vector in enumerate(vectors)])
    scaled = scaled * (u.norm() / scaled.norm())
    return scaled if over_rows else scaled.T


def normuon(name: str, x: Tensor, history: History, lrs: Sequence[float], optim: Any) -> Tensor:
    if not is_layer_matrix(name, x):
        return auxiliary_adamw(name, x, history, lrs, optim)
    over_rows = x.shape[0] >= x.shape[1]
    m, energies = torch.zeros_like(x), [0.0] * max(x.shape)
    for t, (g, lr) in enumerate(zip(history, lrs, strict=True)):
        mu = momentum(t, optim)
        m = mu * m + (1 - mu) * g
        u = normalize_second_moments(
            polar((1 - mu) * g + mu * m, POLAR_EXPRESS, 1.02, 1e-6), energies, optim.beta2, over_rows=over_rows
        )
        eta = lr * multiplier(name, x, optim)
        decay = optim.weight_decay * lr * (1 if optim.decay_version == 1 else eta)
        x = x - torch.where(u * x >= 0, decay * x, 0.0) - eta * u
    return x


def anvil(name: str, x: Tensor, history: History, lrs: Sequence[float], optim: Any) -> Tensor:
    if not is_layer_matrix(name, x):
        return auxiliary_adamw(name, x, history, lrs, optim)
    is_old = getattr(optim, "version", 3) == 2
    over_rows = (x.shape[0] < x.shape[1]) if is_old else (x.shape[0] >= x.shape[1])
    energies = [0.0] * (min(x.shape) if is_old else max(x.shape))
    fast, slow = torch.zeros_like(x), torch.zeros_like(x)
    for t, (g, lr) in enumerate(zip(history, lrs, strict=True)):
        mu = momentum(t, optim)
        beta, w = (optim.fast_beta, optim.fast_weight) if t >= optim.engage_step else (mu, 1.0)
        fast, slow = beta * fast + (1 - beta) * g, optim.slow_beta * slow + (1 - optim.slow_beta) * g
        v = (1 - mu) * g + mu * (w * fast + (1 - w) * slow)
        u = normalize_second_moments(polar(v, ANVIL, 1.05, 1e-6), energies, optim.beta2, over_rows=over_rows)
        eta = lr * multiplier(name, x, optim)
        decay = optim.weight_decay * lr * (1 if is_old else eta)
        x = x - torch.where(slow * x >= 0, decay * x, 0.0) - eta * u
    return x


def speedrun(name: str, x: Tensor, history: History, lrs: Sequence[float], optim: Any) -> Tensor:
    if is_layer_matrix(name, x):
        return anvil(name, x, history, lrs, optim)
    entry = optim.adam.lm_head if x.dim() > 1 else optim.adam.post_lambdas
    m, v = torch.zeros_like(x), torch.zeros_like(x)
    for n, (g, lr) in enumerate(zip(history, lrs, strict=True), start=1):
        lr = lr * optim.adam.lr_ratio * entry.lr_ratio
        m, v = entry.beta1 * m + (1 - entry.beta1) * g, entry.beta2 * v + (1 - entry.beta2) * g**2
        u = lr * (1 - entry.beta2**n) ** 0.5 / (1 - entry.beta1**n) * m / (v**0.5 + optim.adam.eps)
        x = x - u - torch.where(u * x > 0, lr**2 * entry.weight_decay * x, 0.0)
    return x


REFERENCES: dict[str, Reference] = {
    "adamw": plain_adamw,
    "accum_adamw": accum_adamw,
    "sgd": descent(lambda g, seen, beta: g),
    "heavy_ball": descent(lambda g, seen, beta: discounted(seen, beta)),
    "nesterov": descent(lambda g, seen, beta: g + beta * discounted(seen, beta)),
    "sign": descent(lambda g, seen, beta: torch.sign((1 - beta) * discounted(seen, beta))),
    "muon": muon,
    "normuon": normuon,
    "anvil": anvil,
    "speedrun": speedrun,
}
