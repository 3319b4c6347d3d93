"""Units of the values in dynamics/scalars.jsonl.

Weights are dimensionless, so gradients and curvature have the unit of the loss.
"""

from __future__ import annotations

NATS = "nats/target"
PLAIN = "1"
"""Unit of ratios, cosines, fractions, flags, counts and distances in weight space."""

UNITS = {
    "update": PLAIN,
    "lr": PLAIN,
    "loss": NATS,
    "targets": "targets",
    "probe_targets": "targets",
    "norm/": PLAIN,
    "norm/grad": NATS,
    "cos/": PLAIN,
    "ratio/": PLAIN,
    "secant/": NATS,
    **dict.fromkeys(("secant/stability_ratio", "secant/a_star", "secant/ascent"), PLAIN),
    "gns/": PLAIN,
    "gns/b_simple": "targets",
    "gns/b_simple_sequences": "sequences",
    "gns/micro_batch_targets": "targets",
    "gns/trace": "nats^2/target",
    **dict.fromkeys(("gns/squared_gradient", "gns/alignment_deviation"), "(nats/target)^2"),
    "line/": NATS,
    **dict.fromkeys(("line/stability_ratio", "line/a_star", "line/ascent", "line/beyond_grid"), PLAIN),
    "curv/": NATS,
    **dict.fromkeys(("curv/stability_ratio", "curv/grad_times_lr", "curv/cross_share"), PLAIN),
    **dict.fromkeys(("curv/hessian_products", "curv/within_hessian_products"), PLAIN),
    "extremes/": NATS,
    "extremes/asymmetry": PLAIN,
    "sharpness/": PLAIN,
    "spectrum/": PLAIN,
    "spectrum/trace": NATS,
    "spec/sv/": PLAIN,
    "spec/sv/grad/": NATS,
    **dict.fromkeys((f"spec/sv/grad/{rank}" for rank in ("stable_rank", "effective_rank", "participation")), PLAIN),
}
"""Key prefix → unit. The longest matching prefix applies."""
