"""Predict the losses of runs that have not started.

At each promotion, a campaign records the prediction for its next stage and checks that stage's grid of learning rates.
`llama-c4 scaling --predict` describes its runs with `parse_targets`.
"""

import dataclasses
from collections.abc import Sequence
from pathlib import Path

from llama_c4.config.dotted_keys import flatten_keys
from llama_c4.config.errors import ConfigError
from llama_c4.config.overrides.aliases import read_override_key
from llama_c4.config.schema import RunConfig
from llama_c4.config.stored import load_config
from llama_c4.launch.campaign.paths import copy_folder, warnings_file
from llama_c4.launch.campaign.plans import PlannedRun
from llama_c4.launch.campaign.promotion import serialize_recipe
from llama_c4.log import get_logger
from llama_c4.model.accounting import num_parameters
from llama_c4.results.runs.final_losses import describe_mixed_corpus
from llama_c4.results.runs.run_summary import scan
from llama_c4.runtime.atomic_io import read_json, write_json
lazy from llama_c4.config.overrides.from_config import to_overrides
lazy from llama_c4.results.loss_table.rows import parse_positive
lazy from llama_c4.results.loss_table.spellings import normalize_number
lazy from llama_c4.results.recipe_set import RecipeSet
lazy from llama_c4.results.scaling.observations import (
    BUDGET_KEYS,
    LR_KEY,
    Observation,
    Target,
    assign_recipes,
    count_parameters,
    observe,
    select_settings,
)
lazy from llama_c4.results.scaling.prediction import (
    EDGE_WARNING,
    Prediction,
    check_grid,
    predict,
    select_inputs,
    select_recipes,
)
lazy from llama_c4.results.scaling.records import has_started, locate_records, write_record
lazy from llama_c4.results.stats.scaling import is_close
lazy from llama_c4.run.checks.estimate import build_plan_without_schedule_checks
lazy from llama_c4.run.compose import compose_config

logger = get_logger(__name__)

_COUNT_KEYS = ("parameters", "tokens")
_SHAPE_KEYS = tuple(
    f"model.{name}"
    for name in ("num_layers", "hidden_size", "num_heads", "num_kv_heads", "head_dim", "intermediate_size")
)


def record_prediction(folder: Path, stage: str, planned: Sequence[PlannedRun]) -> None:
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
    path = warnings_file(folder, stage)
    return list(read_json(path)) if path.exists() else []


def _forecast(folder: Path, stage: str, planned: Sequence[PlannedRun]) -> None:
    config_by_recipe = {serialize_recipe(run.recipe): run.config for run in planned}  # one seed of each
    configs = list(config_by_recipe.values())
    runs = scan(folder / "runs", pool_code=True)  # a campaign's runs all have the same code
    if mixed := describe_mixed_corpus(runs):
        logger.warning(f"stage {stage}: no prediction was recorded: {mixed}")
        return
    finished = observe(RecipeSet.from_runs(runs))
    unlabelled_targets = [build_target(load_config(folder / config)) for config in configs]
    together = assign_recipes([*finished, *unlabelled_targets])
    observations = [run for run in together if isinstance(run, Observation)]
    targets = together[len(finished) :]
    predictions = [predict(observations, target) for target in targets]
    if warnings := _check_grids(targets, predictions):
        write_json(warnings_file(folder, stage), warnings)
    for warning in warnings:
        logger.warning(f"stage {stage}: {warning}")
    if any(copy_folder(folder / run.run).exists() for run in planned):  # a record must precede its runs
        return
    sizes = [run.parameters for run in observations]
    has_two_sizes = bool(sizes) and not is_close(min(sizes), max(sizes))
    predictions = [prediction for prediction in predictions if not has_started([prediction], observations, ())]
    if any(has_two_sizes or prediction.loss is not None for prediction in predictions):
        configuration = {"stage": stage, "configs": configs, "settings": [target.settings for target in targets]}
        record_file = write_record(folder, stage, predictions, observations, configuration)
        logger.info(f"wrote {record_file}")


def _check_grids(targets: Sequence[Target], predictions: Sequence[Prediction]) -> list[str]:
    """Check the learning rates of each planned size against the optimum predicted for its best-ranked recipe."""
    sizes: dict[tuple[int, int], tuple[Prediction, list[float]]] = {}
    for target, prediction in zip(targets, predictions, strict=True):
        lr = target.settings.get(LR_KEY)
        if isinstance(lr, (int, float)):
            _, grid = sizes.setdefault((target.parameters, target.tokens), (prediction, []))
            grid.append(lr)
    warnings = []
    for prediction, grid in sizes.values():
        if warning := check_grid(prediction, grid):
            warnings.append(warning)
        elif prediction.lr is None and prediction.has_edge_optimum:
            warnings.append(f"{EDGE_WARNING} in an earlier stage, so this grid may miss the optimum. Widen that grid")
    return list(dict.fromkeys(warnings))


def build_target(config: RunConfig) -> Target:
    """Describe a planned run. Its `recipe` is empty, because that depends on the other runs."""
    plan = build_plan_without_schedule_checks(config)
    settings = select_settings(flatten_keys(dataclasses.asdict(config)))
    return Target(
        recipe={},
        parameters=count_parameters(num_parameters(config.model), settings),
        tokens=plan.total_sequences * plan.context_length,
        settings=settings,
    )


def parse_targets(arguments: Sequence[str], observations: Sequence[Observation]) -> list[Target]:
    """Build one target per recipe from the arguments of `--predict`.

    Args:
        arguments: `parameters=N` and `tokens=D`, or overrides of the model and budget of the largest run.
        observations: The finished runs; at least one.

    Raises:
        ConfigError: The arguments are invalid, or no run precedes the target.
    """
    values = {}
    for argument in arguments:
        key, _, value = argument.partition("=")
        values[key] = value
    if len(values) < len(arguments):
        raise ConfigError(f"--predict {' '.join(arguments)}: a key is repeated. Give each key once.")
    largest = max(observations, key=lambda run: (not run.is_long, run.parameters, run.tokens))
    is_counts = bool(values.keys() & set(_COUNT_KEYS)) or not largest.runs
    for key, argument in zip(values, arguments, strict=True):
        is_size_override = key in BUDGET_KEYS or key.lstrip("+").split(".")[0] == "model"
        is_valid = key in _COUNT_KEYS if is_counts else is_size_override
        if not is_valid:
            raise ConfigError(
                f"--predict {argument}: expected either parameters=N and tokens=D or, for run folders, overrides of "
                f"model and of one of {', '.join(BUDGET_KEYS)}."
            )
    counts = {key: _parse_count(key, value) for key, value in values.items()} if is_counts else {}

    def resize(run: Observation) -> Target:
        if is_counts:
            parameters = counts.get("parameters", run.parameters)
            tokens = counts.get("tokens", round(parameters * run.tokens / run.parameters))
            return Target(
                recipe=run.recipe,
                parameters=parameters,
                tokens=tokens,
                settings=run.settings,
                short_label=run.short_label,
            )
        target = build_target(_apply_overrides(run, arguments))
        # The recipe is carried over; a model preset would otherwise replace its learning rate and batch size.
        model = {key: value for key, value in target.settings.items() if key.startswith("model.")}
        recipe = {key: model.get(key, value) for key, value in run.recipe.items()}
        short_label = run.short_label if recipe == run.recipe else ""
        return dataclasses.replace(target, recipe=recipe, settings={**run.settings, **model}, short_label=short_label)

    size = resize(largest)
    inputs = select_inputs(observations, size.parameters, size.tokens)
    if not inputs:
        raise ConfigError(
            f"--predict {' '.join(arguments)}: the target ({size.parameters:,} parameters, {size.tokens:,} tokens) "
            f"is not larger or longer than any run. Choose a larger size or budget."
        )
    targets = [resize(run) for run in select_recipes(inputs)]
    target_by_label = {target.label: target for target in targets}
    return list(target_by_label.values())


def _parse_count(key: str, text: str) -> int:
    normalized = normalize_number(text.replace("_", ""), has_decimal_comma=False)
    number = parse_positive(normalized)
    if number is None or number < 1:
        raise ConfigError(f"--predict {key}={text}: expected a count, such as 411616256, 4e8 or 400M.")
    return round(number)


def _apply_overrides(run: Observation, overrides: Sequence[str]) -> RunConfig:
    """Compose a run's config with another model or budget. A model preset replaces the run's own dimensions."""
    config = load_config(run.runs[0])
    keys = {read_override_key(override) for override in overrides}
    sets_budget = any(key in keys for key in BUDGET_KEYS)
    if "model" not in keys and not sets_budget:
        return load_config(run.runs[0], overrides)

    replaced = set(keys)
    if "model" in keys:
        replaced.update(_SHAPE_KEYS)
    unset = []
    if sets_budget:
        replaced.update(BUDGET_KEYS)
        unset = [f"{key}=null" for key in BUDGET_KEYS if key not in keys]
    kept = [override for override in to_overrides(config) if read_override_key(override) not in replaced]
    return compose_config([*kept, *unset, *overrides])
