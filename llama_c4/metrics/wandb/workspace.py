"""A workspace of Weights & Biases with the charts of our records, saved into a project. The only importer of
wandb_workspaces.

The charts follow from the names that `wandb_sink` gives: a record's field is KIND/FIELD, a setting is its dotted key.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from llama_c4.config.errors import ConfigError, TrainingError

NAME = "llama_c4"
FINAL_LOSS = "final_validation/loss"
RATE = "optim.lr"
SETTINGS = (RATE, "optim.weight_decay", "optim.beta1", "optim.beta2", "runtime.seed")
"""What runs are compared by, beside their final loss, where nobody says which runs."""
NATS = "nats per target"


@dataclass(frozen=True)
class Chart:
    """Lines over the targets that were consumed.

    Attributes:
        unit: Of the vertical axis.
        metrics: Of one kind of records; one that ends in a slash stands alone, for all that begin so.
    """

    title: str
    unit: str
    metrics: tuple[str, ...]
    log: bool = False


CURVES = {
    "Losses": (
        Chart("Training loss", NATS, ("train/loss",)),
        Chart("Validation loss of the subset", NATS, ("validation/loss",)),
        Chart("Loss on a fixed sample of the training texts", NATS, ("training_sample/loss",)),
    ),
    "Optimization": (
        Chart("Learning rate", "learning rate", ("train/lr",)),
        Chart("Gradient norm before clipping", "norm", ("train/grad_norm",)),
        Chart("Clipped updates of a window", "updates", ("train/clipped_updates",)),
    ),
    "Dynamics": (
        Chart(
            "Length of the update over that of the weights", "ratio", ("dynamics/ratio/update_over_weight",), log=True
        ),
        Chart("Gradient norm of each layer", "norm", ("dynamics/norm/grad/",), log=True),
        Chart(
            "Turns of gradient and update",
            "cosine with the one before",
            ("dynamics/cos/grad_prevgrad", "dynamics/cos/update_prevupdate"),
        ),
        Chart("Gradient noise scale, moving average", "targets", ("dynamics/gns/b_simple_average",), log=True),
        Chart(
            "Stability ratio of the update; 1 is the edge",
            "ratio",
            ("dynamics/line/stability_ratio", "dynamics/secant/stability_ratio"),
        ),
        Chart("Sharpness over the optimizer's threshold", "ratio", ("dynamics/sharpness/relative",)),
    ),
    "Packed workers": (
        Chart("Distance of the workers from their mean", "distance", ("train/consensus_distance",)),
        Chart("Part of the mixing matrix that is applied", "share", ("train/mixing_gamma",)),
    ),
    "Machine": (
        Chart("Speed", "targets per second", ("train/targets_per_second", "train/elapsed_targets_per_second")),
        Chart("Peak memory of training", "bytes", ("train/peak_memory_bytes",)),
    ),
}
"""Section → its charts."""


def save_workspace(
    entity: str, project: str, *, name: str = NAME, runs: Sequence[str] = (), settings: Sequence[str] = ()
) -> str:
    """Save the workspace as a new view of a project.

    Args:
        name: Of the view.
        runs: Names of the runs that it shows; none for all of the project.
        settings: Dotted keys to compare them by; none for those that are swept most.
    Returns:
        Its address.
    Raises:
        TrainingError: W&B refused, or cannot be reached.
    """
    try:
        import wandb_workspaces.workspaces as library
        from wandb_workspaces import expr
    except ImportError as error:
        raise ConfigError(f"wandb-workspaces cannot be used ({error}); pip install 'llama-c4[wandb]'") from error
    settings = settings or SETTINGS
    # W&B wants the word behind the first part of a setting.
    columns = [f"summary:{FINAL_LOSS}", *(f"config:{key.replace('.', '.value.', 1)}" for key in settings)]
    workspace = library.Workspace(
        entity=entity,
        project=project,
        name=name,
        sections=[_comparison(settings), *(_section(title, charts) for title, charts in CURVES.items())],
        settings=library.WorkspaceSettings(x_axis="global_step", max_runs=50),
        runset_settings=library.RunsetSettings(
            filters=expr.And(expr.Metric("Name").isin(list(runs))) if runs else "", pinned_columns=columns
        ),
    )
    try:
        return str(workspace.save().url)
    # Whatever it is, it is W&B's: its own errors, those of the network, of json, ….
    except Exception as error:
        reason = " ".join(str(error).split())[:300]
        raise TrainingError(f"{entity}/{project}: W&B saved no workspace: {type(error).__name__}: {reason}") from error


def _section(name: str, charts: Sequence[Chart]) -> Any:
    import wandb_workspaces.workspaces as library

    return library.Section(name, panels=[_plot(chart) for chart in charts], is_open=name == "Losses")


def _plot(chart: Chart) -> Any:
    import wandb_workspaces.reports.v2 as panels

    first = chart.metrics[0]
    lines = {"metric_regex": f"{first}.*"} if first.endswith("/") else {"y": list(chart.metrics)}
    return panels.LinePlot(
        title=chart.title,
        x=f"{first.split('/')[0]}/targets",
        title_x="targets consumed",
        title_y=chart.unit,
        log_y=chart.log,
        **lines,
    )


def _comparison(settings: Sequence[str]) -> Any:
    """Final losses over the settings of a sweep."""
    import wandb_workspaces.reports.v2 as panels
    import wandb_workspaces.workspaces as library

    loss, key = panels.SummaryMetric(FINAL_LOSS), RATE if RATE in settings else settings[0]
    columns = [panels.ParallelCoordinatesPlotColumn(metric=panels.Config(key)) for key in settings]
    plots: list[Any] = [
        panels.ScatterPlot(title=f"Final loss over {key}", x=panels.Config(key), y=loss, log_x=key == RATE),
        panels.ParallelCoordinatesPlot(
            title="Settings and final loss", columns=[*columns, panels.ParallelCoordinatesPlotColumn(metric=loss)]
        ),
        panels.ParameterImportancePlot(with_respect_to=FINAL_LOSS),
    ]
    return library.Section("Sweep", panels=plots, is_open=True)
