"""The curves of runs as a table. Figures select and group runs by the same columns."""

import math
import os
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np
from numpy.typing import ArrayLike, NDArray
lazy import pandas

from llama_c4.config.formatting import escape_control_characters
from llama_c4.log import get_logger, log_once
from llama_c4.results.runs.dynamics_records import load_dynamics
from llama_c4.results.runs.final_losses import get_final_loss, label_each_run, split_by_recipe
from llama_c4.results.runs.labels import STUDY_KEYS, spell_key
from llama_c4.results.runs.pooling import list_fault_warnings
from llama_c4.results.runs.presets import collapse_model_shape
from llama_c4.results.runs.run_summary import RunSummary, read_folders
from llama_c4.results.runs.setting_values import add_neutral_values, list_elements
from llama_c4.storage.study_roles import CONFIRM, STUDY_COLUMNS, StudyRole

logger = get_logger(__name__)

SETTINGS_COLUMN = "run._settings_"
"""Holds a run's stored settings in the rows of figures, which build their labels from them."""
_NUM_LEADING_COLUMNS = 8


def curves(folders: str | Path | Sequence[str | Path], *, pool_code: bool = False) -> pandas.DataFrame:
    """Read the runs at or below one or several folders, with one row per run and record. Does not import torch.

    The columns are:

        run, path            the run's name and folder
        label                the recipe's label, which is the same for runs that differ only in their seeds
        seed, state          the state is `finished`, `diverged`, `stopped early`, …
        arm, size            in a study of `tune`, the arm's name and the SIZE of `confirm/SIZE`; otherwise None
        role                 `confirm` for the runs behind the study's table, `tuning` for the search, `long` for the
                             baseline's longer run, and `near-tie` for confirmed settings that lost to others
        kind                 the kind of record: `train`, `validation`, `final_validation`, `dynamics`, …
        tokens, step, time   tokens trained on, optimizer steps, and seconds of training, including a branch's trunk
        loss, grad_norm, …   the fields of the records; NaN in records that lack them
        parameters           the model's size
        optim, model, …      the name that was chosen in each config group
        optim.lr, …          every setting; lists become tuples
        optim.betas.1, …     each element of a list that a custom class takes
        optimizer_state_bytes
                             the size of the optimizer's state at the end of the run

    Args:
        pool_code: Treat runs that differ only in the code of a `_target_` as one recipe.
    Raises:
        UserError: A folder does not exist or contains no run.
    """
    paths = [folders] if isinstance(folders, (str, os.PathLike)) else folders
    runs = read_folders([Path(path).expanduser() for path in paths], pool_code=pool_code)
    labels = label_each_run(runs)
    for warning in list_fault_warnings(runs):
        log_once(logger.warning, warning)

    # The columns that change from record to record.
    frames = []
    for run in runs:
        records = []
        for record in load_dynamics(run).records:
            records.append({key: value for key, value in record.items() if not isinstance(value, (np.ndarray, dict))})
        fields = pandas.DataFrame(records)
        axes = fields.reindex(columns=["kind", "targets", "update"]).set_axis(["kind", "tokens", "step"], axis=1)
        axes["time"] = convert_to_seconds(run, axes["tokens"])
        other_fields = fields.drop(columns=axes.columns, errors="ignore")
        frames.append(pandas.concat([axes, other_fields], axis=1))

    # The columns that describe a run, repeated for each of its records.
    descriptions = {run.path: {"label": labels[run.path], **_build_columns(run)} for run in runs}
    for run in runs:
        descriptions[run.path]["optimizer_state_bytes"] = run.optimizer_state_bytes
    for run in _find_losing_ties(runs):
        descriptions[run.path]["role"] = "near-tie"
    rows = pandas.DataFrame(list(descriptions.values()))
    records_per_run = [len(frame) for frame in frames]
    rows = rows.loc[rows.index.repeat(records_per_run)].reset_index(drop=True)

    nonempty_frames = [frame for frame in frames if len(frame)]
    fields = pandas.concat(nonempty_frames or frames, ignore_index=True)
    fields = fields.rename(columns={name: f"record.{name}" for name in rows.columns})  # a callback may log `seed`
    leading_columns = rows.iloc[:, :_NUM_LEADING_COLUMNS]
    trailing_columns = rows.iloc[:, _NUM_LEADING_COLUMNS:]
    return pandas.concat([leading_columns, fields, trailing_columns], axis=1)


def _find_losing_ties(runs: Sequence[RunSummary]) -> list[RunSummary]:
    """Find the runs that a study's table omits because their arm has confirmed other settings with a lower loss."""

    def compute_mean_loss(seeds: Sequence[RunSummary]) -> float:
        losses = [get_final_loss(run) for run in seeds]
        return fmean(math.inf if loss is None or math.isnan(loss) else loss for loss in losses)

    confirmations: dict[StudyRole, list[RunSummary]] = {}
    for run in runs:
        if run.study_role is not None and run.study_role.role == CONFIRM:
            confirmations.setdefault(run.study_role, []).append(run)
    losers: list[RunSummary] = []
    for arm_runs in confirmations.values():
        best_first = sorted(split_by_recipe(arm_runs).values(), key=compute_mean_loss)
        for seeds in best_first[1:]:
            losers += seeds
    return losers


def describe_run(run: RunSummary) -> dict[str, Any]:
    """Return a run's row for figures: the columns of `curves` that apply to it, and `SETTINGS_COLUMN`."""
    columns = _build_columns(run)
    for name in STUDY_COLUMNS:
        if columns[name] is None:
            del columns[name]
    for key in STUDY_KEYS:  # a seed that the user has added shares the line of its recipe
        if key in run.settings:
            columns[key.removeprefix("run.")] = run.settings[key]
    return columns | {SETTINGS_COLUMN: run.settings}


def to_column(key: str) -> str:
    """Map a stored key to its column. A custom optimizer's arguments share those of built-in settings."""
    key = spell_key(key)
    return key if key.startswith("model.") else key.replace(".init_args.", ".", 1)


def _build_columns(run: RunSummary) -> dict[str, Any]:
    """Return the columns that are constant within a run: its identity, size, config group choices and settings."""
    identity = {"run": run.name, "path": str(run.display_path), "seed": run.seed, "state": run.state}
    study: dict[str, Any] = dict.fromkeys(STUDY_COLUMNS) if run.study_role is None else run.study_role.columns
    stored = add_neutral_values(run.settings) | list_elements(run.settings)
    settings = {to_column(key): value for key, value in stored.items() if key not in STUDY_KEYS}

    # For runs that did not record their choices, a group is named by its class or variant.
    groups = {}
    for key, name in collapse_model_shape(run.settings).items():
        group, _, setting = key.partition(".")
        if setting == "name" and group != "run":
            full_name = str(settings.get(f"{group}.class_path") or name)
            groups[group] = full_name.rpartition(".")[2]

    columns = identity | study | {"parameters": run.num_parameters} | groups | dict(run.choices) | settings
    if run.study_role is not None:  # the user's config group may be called `size`
        columns |= study
    return {key: _freeze(value) for key, value in columns.items()}


def _freeze(value: Any) -> Any:
    """Make a value hashable, so that runs can be grouped by it."""
    if isinstance(value, dict):
        return tuple((key, _freeze(item)) for key, item in value.items())
    return tuple(map(_freeze, value)) if isinstance(value, list) else value


def convert_to_seconds(run: RunSummary, tokens: ArrayLike) -> NDArray[np.float64]:
    """Interpolate the training time at token counts; NaN if the run logged no times. Evaluation does not count."""
    times = _list_times(run)
    counts = np.asarray(tokens, dtype=np.float64)
    if not times:
        return np.full(counts.shape, np.nan)
    return np.interp(counts, list(times), list(times.values()))


def _list_times(run: RunSummary) -> dict[int, float]:
    """Map token counts to seconds of training. A branch's clock starts at zero, so its trunk's time is added."""
    times = {r["targets"]: r["training_seconds"] for r in run.get_records("train") if r.get("training_seconds")}
    if not times:
        return {}
    if run.origin is None or not run.is_branch:
        return {0: 0.0} | times

    branch_tokens = run.origin.targets
    trunk_times = {} if run.trunk is None else _list_times(run.trunk)
    if not trunk_times:
        warning = f"{run.name}: its time starts at 0, because its trunk's is unknown. Pass the trunk's folder too."
        log_once(logger.warning, escape_control_characters(warning))
        return {branch_tokens: 0.0} | times

    start_seconds = float(np.interp(branch_tokens, list(trunk_times), list(trunk_times.values())))
    earlier = {tokens: seconds for tokens, seconds in trunk_times.items() if tokens < branch_tokens}
    later = {tokens: start_seconds + seconds for tokens, seconds in times.items()}
    return earlier | {branch_tokens: start_seconds} | later
