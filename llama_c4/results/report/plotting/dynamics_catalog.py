"""Definitions of the training dynamics figures, which appear only for runs that have the measurements.

"As published" marks quantities read from the logs of nanogpt-fullbatch. ANVIL is a variant of the NorMuon optimizer,
from modded-nanogpt.
"""

from collections.abc import Callable

import numpy as np

from llama_c4.config.formatting import format_compact
from llama_c4.results.report.plotting.curves import Curve
from llama_c4.results.report.plotting.spec import Layer, Plot
from llama_c4.results.runs.dynamics_records import subsample_rows
from llama_c4.results.runs.run_summary import RunSummary

DYNAMICS = "dynamics"  # the `kind` of the records that hold these measurements
MIN_DENSITY = 1e-6
"""Lower limit of the density axis, far below the density of a single eigenvalue."""


def _get_batch_size(run: RunSummary) -> tuple[float, str] | None:
    batch = run.settings.get("training.batch_tokens")
    if not isinstance(batch, (int, float)):
        return None
    return float(batch), f"training.batch_tokens {format_compact(batch)}"


def _build_line_probe_curves(run: RunSummary) -> list[tuple[Layer, Curve]]:
    """Build curves of the loss change along the update direction, for a few updates."""
    rows = [row for row in run.get_records(DYNAMICS) if "line/changes" in row]
    curves = []
    for row in subsample_rows(rows):
        # Add the origin: a step of zero leaves the loss unchanged.
        step_fractions = np.append(row["line/points"], 0.0)
        loss_changes = np.append(row["line/changes"], 0.0)
        order = step_fractions.argsort()  # the fractions can be negative
        layer = Layer(DYNAMICS, "line/changes", width=1.8, label=f"update {row['update']}")
        curves.append((layer, Curve(step_fractions[order], loss_changes[order])))
    return curves


def _build_density_curves(run: RunSummary) -> list[tuple[Layer, Curve]]:
    """Build curves of the Hessian's spectral density, for a few updates."""
    rows = [row for row in run.get_records(DYNAMICS) if "spectrum/density" in row]
    curves = []
    for row in subsample_rows(rows):
        layer = Layer(DYNAMICS, "spectrum/density", width=1.8, label=f"update {row['update']}")
        density = np.maximum(row["spectrum/density"], MIN_DENSITY)
        curves.append((layer, Curve(row["spectrum/grid"], density)))
    return curves


def _make_matrix_layers(prefix: str) -> Callable[[RunSummary], tuple[Layer, ...]]:
    """Return a function that builds one layer per matrix type, from the keys that start with `prefix`."""

    def layers(run: RunSummary) -> tuple[Layer, ...]:
        kinds = {}
        for row in run.get_records(DYNAMICS):
            for key in row:
                if key.startswith(prefix):
                    kinds[key] = key.removeprefix(prefix).removesuffix(".weight")
        return tuple(Layer(DYNAMICS, name, label=kind) for name, kind in kinds.items() if "_nonfinite" not in kind)

    return layers


DYNAMICS_PLOTS = (
    Plot(
        "stability",
        "Edge of stability",
        "ratio to the threshold",
        "At 1, an update leaves the loss unchanged and the sharpness is at the optimizer's stability threshold. A "
        "negative ratio means negative curvature.",
        (
            Layer(DYNAMICS, "secant/stability_ratio", label="along each update, u'Hu / (-2 g'u)"),
            Layer(DYNAMICS, "line/stability_ratio", marker_size=6, label="at the start of an update (line probe)"),
            Layer(DYNAMICS, "sharpness/relative", marker_size=9, label="sharpness of the preconditioned Hessian"),
            Layer(DYNAMICS, "sharpness/norm", marker_size=9, label="sharpness in the sign or Muon norm"),
            Layer(DYNAMICS, "adam_precond/over_threshold", marker_size=9, label="Adam, imported (lowest threshold)"),
            Layer(DYNAMICS, "anvil_precond/over_threshold", marker_size=9, label="ANVIL-preconditioned, as published"),
        ),
        log=True,
        reference_line=lambda run: (1.0, "edge of stability"),
    ),
    Plot(
        "noise_scale",
        "Gradient noise scale",
        "tokens",
        "B_simple: the batch size at which the noise and the gradient have equal norms; missing where noise hides the "
        "gradient. The fixed-set value applies to training on a fixed subset of the data; the other curves apply to "
        "training on fresh data.",
        (
            Layer(DYNAMICS, "gns/b_simple", width=0.9, alpha=0.5, label="per update"),
            Layer(DYNAMICS, "gns/b_simple_average", width=1.8, label="moving average"),
            Layer(DYNAMICS, "gns/b_simple_of_set", marker_size=6, label="fixed set"),
        ),
        log=True,
        reference_line=_get_batch_size,
    ),
    Plot(
        "cosines",
        "Cosine similarity of consecutive steps",
        "cosine",
        "Between each gradient or update and the previous one; -1 means that the direction reversed.",
        (
            Layer(DYNAMICS, "cos/grad_prevgrad", label="gradient"),
            Layer(DYNAMICS, "cos/update_prevupdate", label="update"),
        ),
    ),
    Plot(
        "line_probe",
        "Loss along the update",
        "loss change (nats per token)",
        "Measured on a fixed data sample (probe set). 0 is the weights before an update, and 1 the weights after it.",
        (),
        x="fraction of the update",
        build_curves=_build_line_probe_curves,
    ),
    Plot(
        "eigenvalues",
        "Extreme eigenvalues of the Hessian",
        "eigenvalue",
        "Measured on a fixed data sample (probe set).",
        (
            Layer(DYNAMICS, "extremes/top_1", marker_size=7, label="largest"),
            Layer(DYNAMICS, "extremes/bottom_1", marker_size=7, label="smallest"),
        ),
    ),
    Plot(
        "published_sharpness",
        "Sharpness by parameter group",
        "eigenvalue",
        "Largest Hessian eigenvalue within each parameter group, as published by nanogpt-fullbatch.",
        (
            Layer(DYNAMICS, "sharp/anvil_lambda_max", marker_size=7, label="ANVIL matrices"),
            Layer(DYNAMICS, "sharp/embed_lambda_max", marker_size=7, label="embeddings"),
            Layer(DYNAMICS, "sharp/other_lambda_max", marker_size=7, label="other parameters"),
        ),
        log=True,
    ),
    Plot(
        "density",
        "Spectral density of the Hessian",
        "density",
        "Smoothed stochastic Lanczos estimate, limited by the number of random start vectors.",
        (),
        log=True,
        x="eigenvalue",
        build_curves=_build_density_curves,
    ),
    Plot(
        "singular_values",
        "Largest singular value of the weights",
        "largest singular value",
        "Per matrix type, averaged over layers.",
        (),
        log=True,
        build_layers=_make_matrix_layers("spec/sv/weight/largest/"),
    ),
    Plot(
        "update_rank",
        "Effective rank of the update",
        "effective rank",
        "exp of the entropy of the singular values, per matrix type, averaged over layers.",
        (),
        y_limits=(0, None),
        build_layers=_make_matrix_layers("spec/sv/update/effective_rank/"),
    ),
    Plot(
        "update_energy_rank",
        "Effective rank of the update, as published",
        "effective rank of σ²",
        "exp of the entropy of the squared singular values, averaged over each stack of matrices. Not comparable with "
        "the effective rank of the singular values themselves, which is larger.",
        (),
        y_limits=(0, None),
        build_layers=_make_matrix_layers("spec/sv/update/energy_rank/"),
    ),
    Plot(
        "alignment",
        "Curvature along noise and consensus errors",
        "v'Hv / v'v",
        "Curvature of the loss on one evaluation interval of seen data. Random directions give the mean eigenvalue.",
        (
            Layer("alignment_seen", "noise/curvature", marker_size=7, label="gradient noise"),
            Layer("alignment_seen", "random/curvature", marker_size=7, label="random directions"),
            Layer("alignment_seen", "consensus/curvature", marker_size=7, label="consensus errors"),
        ),
    ),
)
