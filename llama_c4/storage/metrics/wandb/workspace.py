"""Save a Weights & Biases workspace with charts of the logged metrics. No other module imports wandb_workspaces.

Charts use the names that the W&B sink logs: KIND/FIELD for a record's field, and the dotted key for a setting.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

lazy import wandb_workspaces.reports.v2 as panels
lazy import wandb_workspaces.workspaces as library

from llama_c4.config.errors import ConfigError, TrainingError

WORKSPACE_NAME = "llama_c4"
FINAL_LOSS = "final_validation/loss"
LEARNING_RATE_KEY = "optim.lr"
DEFAULT_SETTING_KEYS = (LEARNING_RATE_KEY, "optim.weight_decay", "optim.beta1", "optim.beta2", "runtime.seed")
"""The settings shown next to the final loss if the caller specifies none."""
LOSS_UNIT = "nats per token"
X_TITLES = {"targets": "tokens", "bytes_sent": "bytes sent per worker"}


@dataclass(frozen=True)
class Chart:
    """A line chart, by default over the number of tokens trained on.

    Attributes:
        unit: Label of the y-axis.
        metrics: Metrics from one kind of record. A single name that ends in a slash selects all metrics with that
            prefix.
        log: Use a logarithmic y-axis.
        x_field: The record field on the x-axis, a key of `X_TITLES`.
    """

    title: str
    unit: str
    metrics: tuple[str, ...]
    log: bool = False
    x_field: str = "targets"


CURVES = {
    "Losses": (
        Chart("Validation loss (subset)", LOSS_UNIT, ("validation/loss",)),
        Chart("Training loss", LOSS_UNIT, ("train/loss",)),
        Chart("Loss on a fixed training sample", LOSS_UNIT, ("training_sample/loss",)),
    ),
    "Optimization": (
        Chart("Learning rate", "learning rate", ("train/lr",)),
        Chart("Gradient norm before clipping", "norm", ("train/grad_norm",)),
        Chart("Clipped updates per logging window", "updates", ("train/clipped_updates",)),
    ),
    "Dynamics": (
        Chart("Update norm / weight norm", "ratio", ("dynamics/ratio/update_over_weight",), log=True),
        Chart("Gradient norm per layer", "norm", ("dynamics/norm/grad/",), log=True),
        Chart(
            "Cosine similarity of consecutive gradients and updates",
            "cosine similarity",
            ("dynamics/cos/grad_prevgrad", "dynamics/cos/update_prevupdate"),
        ),
        Chart("Gradient noise scale, moving average", "tokens", ("dynamics/gns/b_simple_average",), log=True),
        Chart(
            "Stability ratio of the update (1 = edge of stability)",
            "ratio",
            ("dynamics/line/stability_ratio", "dynamics/secant/stability_ratio"),
        ),
        Chart("Sharpness / optimizer's stability threshold", "ratio", ("dynamics/sharpness/relative",)),
    ),
    "Packed workers": (
        Chart("Consensus distance", "distance", ("train/consensus_distance",)),
        Chart("Gossip mixing strength (gamma)", "fraction", ("train/mixing_gamma",)),
    ),
    "Communication": (
        Chart("Validation loss against communication", LOSS_UNIT, ("validation/loss",), x_field="bytes_sent"),
        Chart("Bytes sent per worker", "bytes", ("train/bytes_sent",)),
        Chart("Time spent waiting for other ranks", "seconds", ("train/wait_seconds",)),
    ),
    "Machine": (
        Chart("Throughput", "tokens per second", ("train/targets_per_second", "train/elapsed_targets_per_second")),
        Chart("Model FLOP/s", "FLOP/s", ("train/flops_per_second",)),
        Chart("Model FLOPs utilization (MFU)", "fraction", ("train/mfu",)),
        Chart("Peak training memory", "bytes", ("train/peak_memory_bytes",)),
    ),
}
"""Section → its charts."""


def save_workspace(
    entity: str,
    project: str,
    *,
    name: str = WORKSPACE_NAME,
    run_ids: Sequence[str] = (),
    settings: Sequence[str] = (),
    swept: Mapping[str, Sequence[float]] | None = None,
    group_by: Sequence[str] = (),
) -> str:
    """Save the workspace as a new view of a project.

    Without `run_ids`, it shows the whole project, including restarted runs. Scatter and importance panels pool all
    runs. Outside a full grid, they therefore mix the effects of different settings, unlike `llama-c4 report`.

    Args:
        entity: The W&B user or team.
        project: The W&B project.
        name: Name of the view.
        run_ids: Ids of the runs to show; empty shows all runs in the project. Names would also match replaced runs.
        settings: Dotted keys to compare the runs by; empty uses commonly swept hyperparameters.
        swept: Numeric setting → its values, for plots of the final loss. Without `settings`, the learning rate is used.
        group_by: The settings that distinguish recipes. Curves then show the mean and the range of each recipe's seeds.
    Returns:
        The URL of the view.
    Raises:
        TrainingError: W&B rejected the workspace or cannot be reached.
    """
    try:
        import wandb_workspaces.workspaces as library
        from wandb_workspaces import expr
    except ImportError as error:
        raise ConfigError(f"wandb-workspaces cannot be used ({error}). Run: pip install 'llama-c4[wandb]'") from error
    if not settings:
        settings = DEFAULT_SETTING_KEYS
        swept = {LEARNING_RATE_KEY: ()}

    # W&B column names have ".value" after the first component of a config key.
    columns = [f"summary:{FINAL_LOSS}"]
    columns += ["config:" + key.replace(".", ".value.", 1) for key in settings]
    sections = [_build_sweep_section(settings, swept or {})]
    for title, charts in CURVES.items():
        plots = [_build_plot(chart) for chart in charts]
        sections.append(library.Section(title, panels=plots, is_open=title == "Losses"))

    workspace = library.Workspace(
        entity=entity,
        project=project,
        name=name,
        sections=sections,
        settings=library.WorkspaceSettings(x_axis="global_step", max_runs=50),
        runset_settings=library.RunsetSettings(
            filters=expr.And(expr.Metric("ID").isin(list(run_ids))) if run_ids else "",
            pinned_columns=columns,
            groupby=[expr.Config(key) for key in group_by],
        ),
    )
    try:
        return str(workspace.save().url)
    # wandb raises many unrelated exception types (its own, network, JSON).
    except Exception as error:
        reason = " ".join(str(error).split())[:300]
        raise TrainingError(
            f"{entity}/{project}: cannot save the workspace: {type(error).__name__}: {reason}"
        ) from error


def _build_plot(chart: Chart) -> Any:
    first = chart.metrics[0]
    kind, _, _ = first.partition("/")
    lines = {"metric_regex": f"{first}.*"} if first.endswith("/") else {"y": list(chart.metrics)}
    return panels.LinePlot(
        title=chart.title,
        x=f"{kind}/{chart.x_field}",
        title_x=X_TITLES[chart.x_field],
        title_y=chart.unit,
        log_y=chart.log,
        groupby_aggfunc="mean",
        groupby_rangefunc="minmax",
        **lines,
    )


def _build_sweep_section(settings: Sequence[str], swept: Mapping[str, Sequence[float]]) -> Any:
    """Build the section that plots the final loss against the swept settings, and against the first two together."""
    loss = panels.SummaryMetric(FINAL_LOSS)
    keys = sorted(swept, key=lambda key: (key != LEARNING_RATE_KEY, -len(swept[key])))
    is_log = {}
    for key, values in swept.items():
        if key == LEARNING_RATE_KEY:
            is_log[key] = 0 not in values
        else:
            lowest = min(values, default=0)
            is_log[key] = lowest > 0 and max(values) >= 4 * lowest

    plots: list[Any] = [
        panels.ScatterPlot(title=f"Final loss against {key}", x=panels.Config(key), y=loss, log_x=is_log[key])
        for key in keys
    ]
    if len(keys) >= 2:  # W&B has no heat map, but colours a scatter plot by `z`
        x, y = keys[:2]
        axes: dict[str, Any] = {"x": panels.Config(x), "y": panels.Config(y), "log_x": is_log[x], "log_y": is_log[y]}
        plots.append(panels.ScatterPlot(title=f"Final loss (colour) against {x} and {y}", z=loss, **axes))
    metrics: list[Any] = [*map(panels.Config, settings), loss]
    columns = [panels.ParallelCoordinatesPlotColumn(metric=metric) for metric in metrics]
    plots.append(panels.ParallelCoordinatesPlot(title="Settings and final loss", columns=columns))
    plots.append(panels.ParameterImportancePlot(with_respect_to=FINAL_LOSS))
    return library.Section("Sweep", panels=plots, is_open=True)
