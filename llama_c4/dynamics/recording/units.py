"""Units of the values in dynamics/scalars.jsonl.

Weights are dimensionless, so gradients and curvature have the unit of the loss. A "target" is a predicted token.
"""

from __future__ import annotations

NATS = "nats/target"
DIMENSIONLESS = "1"
"""Unit of ratios, cosines, fractions, flags, counts and distances in weight space."""

UNITS = {
    "update": DIMENSIONLESS,
    "lr": DIMENSIONLESS,
    "loss": NATS,
    "targets": "targets",
    "probe_targets": "targets",
    "norm/": DIMENSIONLESS,
    "norm/grad": NATS,
    "cos/": DIMENSIONLESS,
    "ratio/": DIMENSIONLESS,
    "secant/": NATS,
    **dict.fromkeys(("secant/stability_ratio", "secant/a_star", "secant/ascent"), DIMENSIONLESS),
    "gns/": DIMENSIONLESS,
    "gns/b_simple": "targets",
    "gns/b_simple_sequences": "sequences",
    "gns/micro_batch_targets": "targets",
    "gns/trace": "nats^2/target",
    **dict.fromkeys(("gns/squared_gradient", "gns/alignment_deviation"), "(nats/target)^2"),
    "line/": NATS,
    **dict.fromkeys(("line/stability_ratio", "line/a_star", "line/ascent", "line/beyond_grid"), DIMENSIONLESS),
    "curv/": NATS,
    **dict.fromkeys(("curv/stability_ratio", "curv/grad_times_lr", "curv/cross_share"), DIMENSIONLESS),
    **dict.fromkeys(("curv/hessian_products", "curv/within_hessian_products"), DIMENSIONLESS),
    "extremes/": NATS,
    "extremes/asymmetry": DIMENSIONLESS,
    "sharpness/": DIMENSIONLESS,
    "spectrum/": DIMENSIONLESS,
    "spectrum/trace": NATS,
    "spec/sv/": DIMENSIONLESS,
    "spec/sv/grad/": NATS,
    **dict.fromkeys(
        (f"spec/sv/grad/{rank}" for rank in ("stable_rank", "effective_rank", "participation")), DIMENSIONLESS
    ),
}
"""Key prefix → unit. The longest matching prefix applies."""
