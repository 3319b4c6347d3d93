"""What is drawn of runs: one entry a figure. How it is drawn stands in figures.py."""

from __future__ import annotations

import re
from collections.abc import Sequence

from llama_c4.metrics import formatting
from llama_c4.report.plotting.dynamics_catalog import DYNAMICS_PLOTS
from llama_c4.report.plotting.spec import Layer, Plot
from llama_c4.results.run_summary import RunSummary

MAX_WORKERS = 16
"""Packed workers whose curves are drawn; more would be one blot."""


def _worker_layers(run: RunSummary) -> tuple[Layer, ...]:
    """The losses of each packed worker, thinly: all have the colour of their run."""
    found = []
    for kind in ("train", "validation", "final_validation"):
        names = {key for record in run.of_kind(kind) for key in record if _WORKER_LOSS.fullmatch(key)}
        for name in sorted(names)[:MAX_WORKERS]:
            found.append(Layer(kind, name, marker_size=_WORKER_MARKS[kind], width=0.9, alpha=0.5, marked=MARKED[kind]))
    return tuple(found)


MARKED = {
    "train": "",
    "validation": "a subset of the validation split",
    "training_sample": "a sample of the training set",
    "final_validation": "the whole validation split",
}
"""Kind of a record → what the markers of its losses are."""
_WORKER_MARKS = {"train": 0.0, "validation": 4.0, "final_validation": 7.0}
_WORKER_LOSS = re.compile(r"worker_\d+_loss")


def _gamma_layers(run: RunSummary) -> tuple[Layer, ...]:
    """The strength of mixing where it is ever weaker than full."""
    is_adaptive = any(record.get("mixing_gamma", 1) != 1 for record in run.of_kind("train"))
    return (Layer("train", "mixing_gamma", width=1.8, alpha=1.0),) if is_adaptive else ()


LOSSES = (
    Layer("train", "loss", width=1.1, alpha=0.7),
    Layer("validation", "loss", marker_size=6, alpha=1.0, marked=MARKED["validation"]),
    Layer("training_sample", "loss", marker_size=4, alpha=0.5, marked=MARKED["training_sample"]),
    Layer("final_validation", "loss", marker_size=10, alpha=1.0, marked=MARKED["final_validation"]),
)


def _clip(run: RunSummary) -> tuple[float, str] | None:
    clip = run.settings.get("optim.grad_clip")
    return (float(clip), f"optim.grad_clip {formatting.setting(clip)}") if isinstance(clip, (int, float)) else None


def _entropy_floor(run: RunSummary) -> tuple[float, str] | None:
    """The least loss that any model can have, where the source of the data knows it."""
    floor = run.result.get("entropy_floor")
    return (floor, f"entropy floor {formatting.loss(floor)}") if isinstance(floor, (int, float)) else None


PLOTS = (
    Plot(
        "loss",
        "Loss",
        "loss (nats per target)",
        "Lines: mean over the targets of each training window. Small marks: a subset of the validation split, at epoch "
        "ends; small pale ones: a sample of the training set. Large marks: the whole validation split, after the last "
        "update. Log axis.",
        LOSSES,
        log=True,
        floor=_entropy_floor,
    ),
    Plot(
        "loss_last_half",
        "Loss, second half of the budget",
        "loss (nats per target)",
        "The same from half of the budget on, on a linear axis.",
        LOSSES,
        from_share=0.5,
        floor=_entropy_floor,
    ),
    Plot(
        "lr",
        "Learning rate",
        "learning rate",
        "The rate of the last update of each window.",
        (Layer("train", "lr", width=1.8, alpha=1.0),),
        from_zero=True,
    ),
    Plot(
        "grad_norm",
        "Gradient norm",
        "gradient norm",
        "Global norm over all parameters at the last update of each window, before clipping. Log axis.",
        (Layer("train", "grad_norm"),),
        log=True,
        level=_clip,
    ),
    Plot(
        "rate",
        "Rate of training",
        "targets per second",
        "Training alone: start-up, evaluation and saving are not counted.",
        (Layer("train", "targets_per_second"),),
        from_zero=True,
    ),
    Plot(
        "worker_loss",
        "Losses of the packed workers",
        "loss (nats per target)",
        f"Each packed worker's own loss, of the first {MAX_WORKERS}; lines and marks as above. Log axis.",
        (),
        log=True,
        layers_of=_worker_layers,
        is_optional=True,
    ),
    Plot(
        "consensus_distance",
        "Consensus distance",
        "distance from the mean",
        "Root mean square distance of the packed workers' parameters from their mean, after the last update of each "
        "window. Log axis.",
        (Layer("train", "consensus_distance"),),
        log=True,
        is_optional=True,
    ),
    Plot(
        "mixing_gamma",
        "Strength of mixing",
        "γ",
        "Adaptive consensus: packed workers mix with γW + (1 − γ)I. The strength of the last update of each window.",
        (),
        from_zero=True,
        layers_of=_gamma_layers,
        is_optional=True,
    ),
)


def wanted_plots(runs: Sequence[RunSummary]) -> list[Plot]:
    """The figures of these runs."""
    return [plot for plot in (*PLOTS, *DYNAMICS_PLOTS) if not plot.is_optional or any(plot.curves(run) for run in runs)]
