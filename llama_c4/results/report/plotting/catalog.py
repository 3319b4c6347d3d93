"""Define the standard figures of a report. `render.py` draws them."""

from collections.abc import Sequence
from dataclasses import replace

from llama_c4.config.formatting import format_loss, format_setting
from llama_c4.results.report.plotting.dynamics_catalog import DYNAMICS_PLOTS
from llama_c4.results.report.plotting.spec import Layer, Plot
from llama_c4.results.runs.run_summary import WORKER_LOSS, RunSummary

MAX_WORKERS = 16
"""Maximum number of workers to plot; more curves would be unreadable."""
MARKER_LABELS = {
    "train": "training",
    "validation": "validation subset",
    "training_sample": "training sample",
    "final_validation": "full validation split",
}
"""`kind` of a metrics record → its legend label."""
_WORKER_MARKER_SIZES = {"train": 0.0, "validation": 4.0, "final_validation": 7.0}


def _build_worker_layers(run: RunSummary) -> tuple[Layer, ...]:
    """Build a thin loss curve for each worker, all in the colour of their run."""
    layers = []
    for kind in ("train", "validation", "final_validation"):
        names: set[str] = set()
        for record in run.get_records(kind):
            names.update(key for key in record if WORKER_LOSS.fullmatch(key))
        style = Layer(kind, "", _WORKER_MARKER_SIZES[kind], width=0.9, alpha=0.5, marker_label=MARKER_LABELS[kind])
        layers += [replace(style, field=name) for name in sorted(names)[:MAX_WORKERS]]
    return tuple(layers)


def _build_gamma_layers(run: RunSummary) -> tuple[Layer, ...]:
    """Build a layer for the gossip mixing strength γ, if it ever differs from 1."""
    is_adaptive = any(record.get("mixing_gamma", 1) != 1 for record in run.get_records("train"))
    return (Layer("train", "mixing_gamma", width=1.8, alpha=1.0),) if is_adaptive else ()


_TRAIN_LOSS = Layer("train", "loss", width=1.1, alpha=0.8, marker_label=MARKER_LABELS["train"])
_VALIDATION_LOSSES = (
    Layer("validation", "loss", width=1.8, alpha=1.0, marker_label=MARKER_LABELS["validation"]),
    Layer("final_validation", "loss", marker_size=8, alpha=1.0, marker_label=MARKER_LABELS["final_validation"]),
)
_VALIDATION_CAPTION = (
    "Lines: validation subset, at each evaluation. Markers: full validation split, after the last update."
)


def _get_clip_threshold(run: RunSummary) -> tuple[float, str] | None:
    clip = run.settings.get("optim.grad_clip")
    if not isinstance(clip, (int, float)):
        return None
    return float(clip), f"optim.grad_clip {format_setting(clip)}"


def _get_entropy_floor(run: RunSummary) -> tuple[float, str] | None:
    """Return the lowest achievable loss and its label, if the data source has a known entropy."""
    floor = run.result.get("entropy_floor")
    if not isinstance(floor, (int, float)):
        return None
    return floor, f"entropy floor {format_loss(floor)}"


LOSS_PLOT = Plot(
    "loss",
    "Validation loss",
    "validation loss",
    _VALIDATION_CAPTION,
    _VALIDATION_LOSSES,
    lower_bound=_get_entropy_floor,
    is_required=True,
)
TRAIN_LOSS_PLOT = Plot(
    "train_loss",
    "Training loss",
    "training loss",
    "Lines: mean per logging window, in nats per token. Markers, if any: a fixed sample of the training set.",
    (_TRAIN_LOSS, Layer("training_sample", "loss", marker_size=5, marker_label=MARKER_LABELS["training_sample"])),
    log=True,
    lower_bound=_get_entropy_floor,
    is_required=True,
)
PLOTS = (
    LOSS_PLOT,
    replace(LOSS_PLOT, name="loss_last_half", title="Validation loss, second half of the budget", start_fraction=0.5),
    TRAIN_LOSS_PLOT,
    Plot(
        "ema_loss",
        "Loss of the weight EMA",
        "validation loss of the EMA",
        f"The weights' moving average; other losses use it only with evaluation.weights=ema. {_VALIDATION_CAPTION}",
        tuple(replace(layer, field="ema_loss") for layer in _VALIDATION_LOSSES),
    ),
    Plot(
        "loss_communication",
        "Loss against communication",
        "loss (nats per token)",
        "Training loss (lines) and validation loss (markers) against the cumulative bytes that a worker or "
        "data-parallel rank has sent.",
        (_TRAIN_LOSS, replace(_VALIDATION_LOSSES[0], marker_size=5), _VALIDATION_LOSSES[1]),
        x="bytes",
        log=True,
        lower_bound=_get_entropy_floor,
    ),
    Plot(
        "lr",
        "Learning rate",
        "learning rate",
        "Learning rate at the last update of each logging window.",
        (Layer("train", "lr", width=1.8, alpha=1.0),),
        y_limits=(0, None),
        is_required=True,
    ),
    Plot(
        "grad_norm",
        "Gradient norm",
        "gradient norm",
        "Global norm over all parameters at the last update of each logging window, before clipping.",
        (Layer("train", "grad_norm"),),
        log=True,
        reference_line=_get_clip_threshold,
        is_required=True,
    ),
    Plot(
        "rate",
        "Training throughput",
        "tokens per second",
        "Excludes start-up, evaluation and checkpointing.",
        (Layer("train", "targets_per_second"),),
        y_limits=(0, None),
        is_required=True,
    ),
    Plot(
        "worker_loss",
        "Losses of the packed workers",
        "loss (nats per token)",
        f"Per-worker loss of the first {MAX_WORKERS} packed workers in training (lines) and validation (markers).",
        (),
        log=True,
        build_layers=_build_worker_layers,
    ),
    Plot(
        "consensus_distance",
        "Consensus distance",
        "distance from the mean",
        "Root mean square distance of the packed workers' parameters from their mean, after the last update of each "
        "logging window (line) and of each evaluation interval (markers).",
        (Layer("train", "consensus_distance"), Layer("consensus", "consensus_distance", marker_size=4, alpha=1.0)),
        log=True,
    ),
    Plot(
        "mixing_gamma",
        "Mixing strength",
        "γ",
        "Adaptive consensus: packed workers mix with γW + (1 − γ)I. γ at the last update of each logging window.",
        (),
        y_limits=(0, None),
        build_layers=_build_gamma_layers,
    ),
)


def select_plots(runs: Sequence[RunSummary]) -> list[Plot]:
    """Select all required figures, and the optional figures for which some run has data."""
    plots = []
    for plot in (*PLOTS, *DYNAMICS_PLOTS):
        if plot.is_required or any(plot.extract_curves(run) for run in runs):
            plots.append(plot)
    return plots
