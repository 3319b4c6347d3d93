"""The curves of runs as a table. Figures select and group runs by the same columns."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import ArrayLike, NDArray

from llama_c4.config.fields import get_legacy_defaults
from llama_c4.studies.results.dynamics_records import load_dynamics
from llama_c4.studies.results.final_losses import group_by_recipe
from llama_c4.studies.results.labels import collapse_model_shape, spell_key
from llama_c4.studies.results.run_summary import RunSummary, read_folders

if TYPE_CHECKING:
    import pandas


def curves(folders: str | Path | Sequence[str | Path], *, pool_code: bool = False) -> pandas.DataFrame:
    """Read the runs at or below one or several folders, with one row per run and record. Does not import torch.

    The columns are:

        run, path            the run's name and folder
        label                the recipe's label, which is the same for runs that differ only in their seeds
        seed, state          the state is `finished`, `diverged`, `stopped early`, …
        kind                 the kind of record: `train`, `validation`, `final_validation`, `dynamics`, …
        tokens, step, time   tokens trained on, optimizer steps, and seconds of training
        loss, grad_norm, …   the fields of the records; NaN in records that lack them
        parameters           the model's size
        optim, model, …      the name that was chosen in each config group
        optim.lr, …          every setting; lists become tuples

    Args:
        pool_code: Treat runs that differ only in the code of a `_target_` as one recipe.
    Raises:
        UserError: A folder does not exist or contains no run.
    """
    import pandas

    paths = [folders] if isinstance(folders, (str, os.PathLike)) else folders
    runs = read_folders([Path(path).expanduser() for path in paths], pool_code=pool_code)
    labels = {run.path: recipe.label for recipe in group_by_recipe(runs) for run in recipe.runs}
    frames = []
    for run in runs:
        records = [
            {key: value for key, value in record.items() if not isinstance(value, np.ndarray)}
            for record in load_dynamics(run).records
        ]
        fields = pandas.DataFrame(records)
        axes = fields.reindex(columns=["kind", "targets", "update"]).set_axis(["kind", "tokens", "step"], axis=1)
        axes["time"] = convert_to_seconds(run, axes["tokens"])
        frames.append(pandas.concat([axes, fields.drop(columns=axes.columns, errors="ignore")], axis=1))
    rows = pandas.DataFrame([{"label": labels[run.path], **describe_run(run)} for run in runs])
    rows = rows.loc[rows.index.repeat([len(frame) for frame in frames])].reset_index(drop=True)
    fields = pandas.concat([frame for frame in frames if len(frame)] or frames, ignore_index=True)
    fields = fields.rename(columns={name: f"record.{name}" for name in rows.columns})  # a callback may log `seed`
    return pandas.concat([rows.iloc[:, :5], fields, rows.iloc[:, 5:]], axis=1)


def describe_run(run: RunSummary) -> dict[str, Any]:
    """Return the columns that are constant within a run: its identity, size, config group choices and settings."""
    identity = {"run": run.name, "path": str(run.display_path), "seed": run.seed, "state": run.state}
    settings = {spell_key(key): value for key, value in {**get_legacy_defaults(), **run.settings}.items()}
    # The arguments of a custom optimizer share a column with the built-in settings of the same name.
    for key in [key for key in settings if ".init_args." in key and not key.startswith("model.")]:
        settings[key.replace(".init_args.", ".", 1)] = settings.pop(key)
    # For runs that did not record their choices, a group is named by its class or variant.
    groups = {
        key.removesuffix(".name"): str(settings.get(key.replace(".name", ".class_path")) or name).rpartition(".")[2]
        for key, name in collapse_model_shape(run.settings).items()
        if key.endswith(".name") and key.count(".") == 1 and key != "run.name"
    }
    columns = identity | {"parameters": run.num_parameters} | groups | dict(run.choices) | settings
    return {key: _freeze(value) for key, value in columns.items()}


def _freeze(value: Any) -> Any:
    """Make a value hashable, so that runs can be grouped by it."""
    if isinstance(value, dict):
        return tuple((key, _freeze(item)) for key, item in value.items())
    return tuple(map(_freeze, value)) if isinstance(value, list) else value


def convert_to_seconds(run: RunSummary, tokens: ArrayLike) -> NDArray[np.float64]:
    """Interpolate the training time at token counts; NaN if the run logged no times. Evaluation does not count."""
    times = {r["targets"]: r["training_seconds"] for r in run.get_records("train") if r.get("training_seconds")}
    counts = np.asarray(tokens, dtype=np.float64)
    if not times:
        return np.full(counts.shape, np.nan)
    start = run.origin.targets if run.origin and run.is_branch else 0
    return np.interp(counts, [start, *times], [0.0, *times.values()])
