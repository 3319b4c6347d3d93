"""Predict a campaign's next stage at promotion: record its losses, and check its grid of learning rates."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from llama_c4.config.compose import load_config
from llama_c4.launch.campaign.paths import warnings_file
from llama_c4.launch.campaign.plans import PlannedRun
from llama_c4.launch.campaign.promotion import serialize_recipe
from llama_c4.launch.campaign.targets import build_target
from llama_c4.log import get_logger
from llama_c4.runtime.atomic_io import read_json, write_json
from llama_c4.studies.results.run_summary import scan
from llama_c4.studies.scaling.observations import LR_KEY, Observation, Target, assign_recipes, observe
from llama_c4.studies.scaling.prediction import EDGE_WARNING, Prediction, check_grid, predict
from llama_c4.studies.scaling.records import has_started, locate_records, write_record
from llama_c4.studies.stats.scaling import is_close
from llama_c4.studies.study import Study

logger = get_logger(__name__)


def forecast_stage(folder: Path, stage: str, planned: Sequence[PlannedRun]) -> None:
    """Record the prediction for a stage's runs and the warnings about its grid, unless that is done or too late.

    A failure is logged and never raised, because the campaign does not depend on the prediction.
    """
    if (locate_records(folder) / f"{stage}.json").exists() or any((folder / run.run).exists() for run in planned):
        return
    try:
        _forecast(folder, stage, planned)
    except Exception as error:
        logger.warning(f"stage {stage}: no prediction was recorded ({type(error).__name__}: {error})")


def read_warnings(folder: Path, stage: str) -> list[str]:
    """Read the warnings about a stage's grid. Raises CheckpointError if their file is corrupt."""
    return list(read_json(warnings_file(folder, stage))) if warnings_file(folder, stage).exists() else []


def _forecast(folder: Path, stage: str, planned: Sequence[PlannedRun]) -> None:
    configs = list({serialize_recipe(run.recipe): run.config for run in planned}.values())
    finished = observe(Study.from_runs(scan(folder / "runs", pool_code=True)))  # its runs all have the same code
    together = assign_recipes([*finished, *(build_target(load_config(folder / config)) for config in configs)])
    observations = [run for run in together if isinstance(run, Observation)]
    targets = together[len(finished) :]
    predictions = [predict(observations, target) for target in targets]
    if warnings := _check_grids(targets, predictions):
        write_json(warnings_file(folder, stage), warnings)
    for warning in warnings:
        logger.warning(f"stage {stage}: {warning}")
    sizes = [run.parameters for run in observations]
    has_two_sizes = bool(sizes) and not is_close(min(sizes), max(sizes))
    predictions = [prediction for prediction in predictions if not has_started([prediction], observations, ())]
    if any(has_two_sizes or prediction.loss is not None for prediction in predictions):
        configuration = {"stage": stage, "configs": configs, "settings": [target.settings for target in targets]}
        logger.info(f"wrote {write_record(folder, stage, predictions, observations, configuration)}")


def _check_grids(targets: Sequence[Target], predictions: Sequence[Prediction]) -> list[str]:
    """Check the learning rates of each planned size against the optimum predicted for its best-ranked recipe."""
    sizes: dict[tuple[int, int], tuple[Prediction, list[float]]] = {}
    for target, prediction in zip(targets, predictions, strict=True):
        if isinstance(lr := target.settings.get(LR_KEY), (int, float)):
            sizes.setdefault((target.parameters, target.tokens), (prediction, []))[1].append(lr)
    warnings = []
    for prediction, grid in sizes.values():
        if warning := check_grid(prediction, grid):
            warnings.append(warning)
        elif prediction.lr is None and any(text.startswith(EDGE_WARNING) for text in prediction.warnings):
            warnings.append(f"{EDGE_WARNING} in an earlier stage, so this grid may miss the optimum. Widen that grid")
    return list(dict.fromkeys(warnings))
