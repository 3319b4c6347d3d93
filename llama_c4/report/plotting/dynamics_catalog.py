"""Figures of the dynamics of training, for runs that have measured them."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from llama_c4.metrics import formatting
from llama_c4.report.plotting.curves import Curve
from llama_c4.report.plotting.spec import Layer, Plot
from llama_c4.results.dynamics_records import thinned
from llama_c4.results.run_summary import RunSummary

DYNAMICS = "dynamics"
FAINTEST = 1e-6
"""Density at which the axis ends: that of far less than one eigenvalue."""


def _batch(run: RunSummary) -> tuple[float, str] | None:
    batch = run.settings.get("training.batch_tokens")
    return (
        (float(batch), f"training.batch_tokens {formatting.count(batch)}") if isinstance(batch, (int, float)) else None
    )


def _line_probes(run: RunSummary) -> list[tuple[Layer, Curve]]:
    """The change of the loss along some updates."""
    curves = []
    for row in thinned([row for row in run.of_kind(DYNAMICS) if "line/changes" in row]):
        points, changes = np.append(row["line/points"], 0.0), np.append(row["line/changes"], 0.0)
        order = points.argsort()  # points can be negative
        layer = Layer(DYNAMICS, "line/changes", width=1.8, label=f"update {row['update']}")
        curves.append((layer, Curve(points[order], changes[order])))
    return curves


def _densities(run: RunSummary) -> list[tuple[Layer, Curve]]:
    """The spectral density at some of the weights at which it was measured or analysed."""
    return [
        (
            Layer(DYNAMICS, "spectrum/density", width=1.8, label=f"update {row['update']}"),
            Curve(row["spectrum/grid"], np.maximum(row["spectrum/density"], FAINTEST)),
        )
        for row in thinned([row for row in run.of_kind(DYNAMICS) if "spectrum/density" in row])
    ]


def _by_kind(beginning: str) -> Callable[[RunSummary], tuple[Layer, ...]]:
    """A layer for each kind of matrix that has a number of this name."""

    def layers(run: RunSummary) -> tuple[Layer, ...]:
        names = dict.fromkeys(key for row in run.of_kind(DYNAMICS) for key in row if key.startswith(beginning))
        kinds = {name: name.removeprefix(beginning).removesuffix(".weight") for name in names}
        return tuple(Layer(DYNAMICS, name, label=kind) for name, kind in kinds.items() if "_nonfinite" not in kind)

    return layers


DYNAMICS_PLOTS = (
    Plot(
        "stability",
        "Edge of stability",
        "ratio to the threshold",
        "At 1 an update ends as high as it began, and the largest curvature is all that the optimizer can settle at; a "
        "negative ratio is negative curvature. Log axis.",
        (
            Layer(DYNAMICS, "secant/stability_ratio", label="along each update, u'Hu / (-2 g'u)"),
            Layer(DYNAMICS, "line/stability_ratio", marker_size=6, label="at the start of an update, by a line probe"),
            Layer(DYNAMICS, "sharpness/relative", marker_size=9, label="sharpness of the preconditioned Hessian"),
            Layer(DYNAMICS, "sharpness/norm", marker_size=9, label="sharpness under the norm of signs or of Muon"),
            Layer(DYNAMICS, "adam_precond/over_threshold", marker_size=9, label="Adam-preconditioned, as published"),
            Layer(DYNAMICS, "anvil_precond/over_threshold", marker_size=9, label="ANVIL-preconditioned, as published"),
        ),
        log=True,
        level=lambda run: (1.0, "edge of stability"),
        is_optional=True,
    ),
    Plot(
        "noise_scale",
        "Gradient noise scale",
        "targets",
        "B_simple: the batch at which noise and gradient are equally long; no number where noise hides the gradient. "
        "That of the fixed set is for training on it, the others for new text. Log axis.",
        (
            Layer(DYNAMICS, "gns/b_simple", width=0.9, alpha=0.5, label="of single updates"),
            Layer(DYNAMICS, "gns/b_simple_average", width=1.8, label="moving average"),
            Layer(DYNAMICS, "gns/b_simple_of_set", marker_size=6, label="of the fixed set"),
        ),
        log=True,
        level=_batch,
        is_optional=True,
    ),
    Plot(
        "cosines",
        "Turns of gradient and update",
        "cosine",
        "With the gradient and the update before; -1 is a full turn.",
        (
            Layer(DYNAMICS, "cos/grad_prevgrad", label="gradient"),
            Layer(DYNAMICS, "cos/update_prevupdate", label="update"),
        ),
        is_optional=True,
    ),
    Plot(
        "line_probe",
        "Loss along the update",
        "change of the loss (nats per target)",
        "On the probe set, from the weights before an update (0) through those after it (1) and beyond.",
        (),
        x_label="fraction of the update",
        curves_of=_line_probes,
        is_optional=True,
    ),
    Plot(
        "eigenvalues",
        "Extreme eigenvalues of the Hessian",
        "eigenvalue",
        "On a probe set.",
        (
            Layer(DYNAMICS, "extremes/top_1", marker_size=7, label="largest"),
            Layer(DYNAMICS, "extremes/bottom_1", marker_size=7, label="smallest"),
        ),
        is_optional=True,
    ),
    Plot(
        "published_sharpness",
        "Sharpness by parameter group",
        "eigenvalue",
        "Largest Hessian eigenvalue within each parameter group, as published by nanogpt-fullbatch. Log axis.",
        (
            Layer(DYNAMICS, "sharp/anvil_lambda_max", marker_size=7, label="ANVIL matrices"),
            Layer(DYNAMICS, "sharp/embed_lambda_max", marker_size=7, label="embeddings"),
            Layer(DYNAMICS, "sharp/other_lambda_max", marker_size=7, label="other parameters"),
        ),
        log=True,
        is_optional=True,
    ),
    Plot(
        "density",
        "Spectral density of the Hessian",
        "share of the eigenvalues per unit",
        "Smoothed; what the random starts resolve. Log axis.",
        (),
        log=True,
        x_label="eigenvalue",
        curves_of=_densities,
        is_optional=True,
    ),
    Plot(
        "singular_values",
        "Largest singular value of the weights",
        "largest singular value",
        "Of each kind of matrix, the mean over the layers. Log axis.",
        (),
        log=True,
        layers_of=_by_kind("spec/sv/weight/largest/"),
        is_optional=True,
    ),
    Plot(
        "update_rank",
        "Effective rank of the update",
        "effective rank",
        "exp of the entropy of the singular values of each kind of matrix, the mean over the layers.",
        (),
        from_zero=True,
        layers_of=_by_kind("spec/sv/update/effective_rank/"),
        is_optional=True,
    ),
    Plot(
        "update_energy_rank",
        "Effective rank of the update, as published",
        "effective rank of σ²",
        "exp of the entropy of the squared singular values, averaged over the matrices of a bank. Not comparable with "
        "the effective rank of the singular values themselves, which is larger.",
        (),
        from_zero=True,
        layers_of=_by_kind("spec/sv/update/energy_rank/"),
        is_optional=True,
    ),
    Plot(
        "alignment",
        "Curvature along noise and consensus errors",
        "v'Hv / v'v",
        "Of the loss over an epoch that was trained on; random directions have the mean eigenvalue.",
        (
            Layer("alignment_seen", "noise/curvature", marker_size=7, label="gradient noise"),
            Layer("alignment_seen", "random/curvature", marker_size=7, label="random directions"),
            Layer("alignment_seen", "consensus/curvature", marker_size=7, label="distances of packed workers"),
        ),
        is_optional=True,
    ),
)
