"""Define the standard figures of a report. `render.py` draws them."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from llama_c4.config.formatting import format_loss, format_setting
from llama_c4.studies.report.plotting.dynamics_catalog import DYNAMICS_PLOTS
from llama_c4.studies.report.plotting.spec import BYTES_AXIS_LABEL, Layer, Plot
from llama_c4.studies.results.run_summary import WORKER_LOSS, RunSummary

MAX_WORKERS = 16
"""Maximum number of workers to plot; more curves would be unreadable."""
MARKER_LABELS = {
    "train": "",
    "validation": "validation subset",
    "training_sample": "training sample",
    "final_validation": "full validation split",
}
"""`kind` of a metrics record → legend label of its markers."""
_WORKER_MARKER_SIZES = {"train": 0.0, "validation": 4.0, "final_validation": 7.0}


def _build_worker_layers(run: RunSummary) -> tuple[Layer, ...]:
    """Build a thin loss curve for each worker, all in the colour of their run."""
    layers = []
    for kind in ("train", "validation", "final_validation"):
        names = {key for record in run.get_records(kind) for key in record if WORKER_LOSS.fullmatch(key)}
        style = Layer(kind, "", _WORKER_MARKER_SIZES[kind], width=0.9, alpha=0.5, marker_label=MARKER_LABELS[kind])
        layers += [replace(style, field=name) for name in sorted(names)[:MAX_WORKERS]]
    return tuple(layers)


def _build_gamma_layers(run: RunSummary) -> tuple[Layer, ...]:
    """Build a layer for the gossip mixing strength γ, if it ever differs from 1."""
    is_adaptive = any(record.get("mixing_gamma", 1) != 1 for record in run.get_records("train"))
    return (Layer("train", "mixing_gamma", width=1.8, alpha=1.0),) if is_adaptive else ()


LOSSES = (
    Layer("train", "loss", width=1.1, alpha=0.7),
    Layer("validation", "loss", marker_size=6, alpha=1.0, marker_label=MARKER_LABELS["validation"]),
    Layer("training_sample", "loss", marker_size=4, alpha=0.5, marker_label=MARKER_LABELS["training_sample"]),
    Layer("final_validation", "loss", marker_size=10, alpha=1.0, marker_label=MARKER_LABELS["final_validation"]),
)


def _get_clip_threshold(run: RunSummary) -> tuple[float, str] | None:
    clip = run.settings.get("optim.grad_clip")
    return (float(clip), f"optim.grad_clip {format_setting(clip)}") if isinstance(clip, (int, float)) else None


def _get_entropy_floor(run: RunSummary) -> tuple[float, str] | None:
    """Return the lowest achievable loss and its label, if the data source has a known entropy."""
    floor = run.result.get("entropy_floor")
    return (floor, f"entropy floor {format_loss(floor)}") if isinstance(floor, (int, float)) else None


PLOTS = (
    Plot(
        "loss",
        "Loss",
        "loss (nats per token)",
        "Lines: mean training loss per logging window. Small markers: validation subset, at the end of each epoch. "
        "Small pale markers: training sample. Large markers: full validation split, after the last update. Log axis.",
        LOSSES,
        log=True,
        lower_bound=_get_entropy_floor,
    ),
    Plot(
        "loss_last_half",
        "Loss, second half of the budget",
        "loss (nats per token)",
        "The losses in the second half of training, on a linear axis.",
        LOSSES,
        start_fraction=0.5,
        lower_bound=_get_entropy_floor,
    ),
    Plot(
        "ema_loss",
        "Loss of the weight EMA",
        "loss (nats per token)",
        "Validation loss of the weights' moving average; markers as above. All other losses are without averaging.",
        tuple(replace(layer, field="ema_loss") for layer in LOSSES[1:]),
        log=True,
        is_optional=True,
    ),
    Plot(
        "loss_communication",
        "Loss against communication",
        "loss (nats per token)",
        "The losses against the cumulative bytes that a worker or data-parallel rank has sent. Runs without "
        "communication are omitted. Log axis.",
        LOSSES,
        log=True,
        lower_bound=_get_entropy_floor,
        is_optional=True,
        x_label=BYTES_AXIS_LABEL,
    ),
    Plot(
        "lr",
        "Learning rate",
        "learning rate",
        "Learning rate at the last update of each logging window.",
        (Layer("train", "lr", width=1.8, alpha=1.0),),
        from_zero=True,
    ),
    Plot(
        "grad_norm",
        "Gradient norm",
        "gradient norm",
        "Global norm over all parameters at the last update of each logging window, before clipping. Log axis.",
        (Layer("train", "grad_norm"),),
        log=True,
        reference_line=_get_clip_threshold,
    ),
    Plot(
        "rate",
        "Training throughput",
        "targets per second",
        "Excludes start-up, evaluation and checkpointing.",
        (Layer("train", "targets_per_second"),),
        from_zero=True,
    ),
    Plot(
        "worker_loss",
        "Losses of the packed workers",
        "loss (nats per token)",
        f"Per-worker loss of the first {MAX_WORKERS} packed workers; lines and markers as above. Log axis.",
        (),
        log=True,
        build_layers=_build_worker_layers,
        is_optional=True,
    ),
    Plot(
        "consensus_distance",
        "Consensus distance",
        "distance from the mean",
        "Root mean square distance of the packed workers' parameters from their mean, after the last update of each "
        "logging window (line) and of each epoch (markers). Log axis.",
        (Layer("train", "consensus_distance"), Layer("consensus", "consensus_distance", marker_size=4, alpha=1.0)),
        log=True,
        is_optional=True,
    ),
    Plot(
        "mixing_gamma",
        "Mixing strength",
        "γ",
        "Adaptive consensus: packed workers mix with γW + (1 − γ)I. γ at the last update of each logging window.",
        (),
        from_zero=True,
        build_layers=_build_gamma_layers,
        is_optional=True,
    ),
)


def select_plots(runs: Sequence[RunSummary]) -> list[Plot]:
    """Select all required figures, and the optional figures for which some run has data."""
    return [
        plot
        for plot in (*PLOTS, *DYNAMICS_PLOTS)
        if not plot.is_optional or any(plot.extract_curves(run) for run in runs)
    ]
