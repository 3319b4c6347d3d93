"""Predict a target's loss and best learning rate from the smaller runs, and score predictions against finished runs."""

import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from llama_c4.config.errors import DataError
from llama_c4.results.grouping import group_by
from llama_c4.results.runs.labels import parse_label
from llama_c4.results.runs.setting_values import Settings, find_differing_keys
from llama_c4.results.scaling.observations import ARM_SETTING, LR_KEY, Observation, Target, affects_loss
from llama_c4.results.stats import scaling
from llama_c4.results.stats.optimum_fit import fit_optimum
from llama_c4.results.stats.scaling import ExtrapolationError, Ladder, Normal, Point, TooFewRunsError, is_close
from llama_c4.results.stats.seed_variance import SeedVariance, estimate_moderated_variance

CALIBRATED_PARAMETERS = (7e6, 7e9)
CALIBRATED_TOKENS_PER_PARAMETER = (20, 200)
MIN_CALIBRATED_STEP = 1.4
MAX_PAIRS = 1_000_000
"""Limit on targets × observations, to which the time of the predictions is proportional."""
EDGE_WARNING = "the best learning rate is at the edge of its grid"
_WEB_TEXT = ("c4", "fineweb", "refinedweb", "openwebtext", "redpajama", "dclm")
_BATCH_KEY = "training.batch_tokens"
_OPTIMIZER_KEY = "optim.name"
_MUP_KEY = "model.parametrization"


@dataclass(frozen=True, kw_only=True)
class Prediction:
    """The prediction for one target. The field names are JSON keys, and unknown values are None.

    Attributes:
        loss: The predicted final loss, in nats per token.
        interval: 95% prediction interval for the loss of one run, if `calibrated`.
        lr: The predicted best learning rate.
        reason: Why `loss` is None.
        anchors: The two (parameters, loss) through which the curve passes; empty if only the budget was extrapolated.
        seed_sd: The standard deviation across seeds that the interval assumes.
        settings: The values that a run must have to be scored against this prediction.
        has_edge_optimum: Whether a size was left out because its best learning rate is at the edge of its grid. This
            field is not written to JSON, where `warnings` names those sizes.
    """

    recipe: str
    parameters: int
    tokens: int
    loss: float | None = None
    sd: float | None = None
    interval: Sequence[float] | None = None
    calibrated: bool = False
    lr: float | None = None
    lr_interval: Sequence[float] | None = None
    lr_calibrated: bool = False
    warnings: Sequence[str] = ()
    reason: str | None = None
    anchors: Sequence[Point] = ()
    seed_sd: float = scaling.MIN_SEED_SD
    settings: Settings = field(default_factory=dict)
    has_edge_optimum: bool = field(default=False, compare=False)


@dataclass(frozen=True)
class Score:
    """A prediction and the target's mean loss, which is None until a run has ended and infinite if a run diverged."""

    prediction: Prediction
    observed: float | None

    @property
    def error(self) -> float | None:
        """The observed minus the predicted loss."""
        if self.observed is None or self.prediction.loss is None:
            return None
        return self.observed - self.prediction.loss

    @property
    def z(self) -> float | None:
        if self.error is None or not self.prediction.sd:
            return None
        return self.error / self.prediction.sd

    @property
    def is_inside(self) -> bool | None:
        return None if self.z is None else abs(self.z) <= scaling.Z_95


def has_size(target: Target | Prediction, parameters: int, tokens: int) -> bool:
    """Check whether a target has this size and budget."""
    return is_close(target.parameters, parameters) and is_close(target.tokens, tokens)


def select_inputs(observations: Sequence[Observation], parameters: int, tokens: int) -> list[Observation]:
    """Select the runs that precede a target: the smaller models, and the shorter runs of its own size."""

    def precedes(run: Observation) -> bool:
        if is_close(run.parameters, parameters):
            return run.tokens < tokens and not is_close(run.tokens, tokens)
        return run.parameters < parameters

    return sorted(filter(precedes, observations), key=lambda run: (run.parameters, run.tokens, run.loss, run.label))


def select_recipes(inputs: Sequence[Observation]) -> list[Observation]:
    """Select the largest run of each recipe that reached the largest size or ran at several sizes, sorted by label."""
    largest = max((run.parameters for run in inputs), default=0)
    selected = []
    for _, runs in sorted(group_by(inputs, lambda run: run.label).items()):
        sizes = {(run.parameters, run.tokens) for run in runs}
        if len(sizes) > 1 or is_close(runs[0].parameters, largest):
            selected.append(max(runs, key=lambda run: (not run.is_long, run.parameters, run.tokens)))
    return selected


def predict(observations: Sequence[Observation], target: Target, *, known_sd: float | None = None) -> Prediction:
    """Predict a target from the runs that precede it. Without a loss prediction, the result gives the reason.

    Args:
        known_sd: Standard deviation across seeds, which replaces the estimate.
    """
    inputs = select_inputs(observations, target.parameters, target.tokens)
    prediction = Prediction(
        recipe=target.label,
        parameters=target.parameters,
        tokens=target.tokens,
        settings={**target.corpus, **target.recipe} if target.settings else {},
    )
    if differing := find_differing_keys([run.corpus for run in (*inputs, target)]):
        reason = f"the runs and the target differ in {', '.join(differing[:3])}, so their losses are not comparable"
        return replace(prediction, reason=f"{reason}. Use one tokenizer and validation set for all sizes")

    prediction = _add_loss(prediction, inputs, target, known_sd)
    prediction = _add_lr(prediction, inputs, target, known_sd)
    if prediction.loss is not None and (miss := _check_largest_size(inputs, target, known_sd)):
        return replace(prediction, warnings=[*prediction.warnings, miss])
    return prediction


def predict_all(
    observations: Sequence[Observation], targets: Sequence[Target], *, known_sd: float | None = None
) -> list[Prediction]:
    """Predict several targets. Raises DataError if that would take minutes."""
    if len(targets) * len(observations) > MAX_PAIRS:
        raise DataError(
            f"{len(targets):,} predictions from {len(observations):,} results are too many; their product may be at "
            f"most {MAX_PAIRS:,}. Select fewer runs, or name the columns that define a recipe with --recipe-column."
        )
    return [predict(observations, target, known_sd=known_sd) for target in targets]


def score(prediction: Prediction, observations: Sequence[Observation]) -> Score:
    """Score a prediction against the target's runs. If several match, as in a learning-rate sweep, use the best."""

    def matches(run: Observation) -> bool:
        if not prediction.settings:
            return parse_label(run.label) == parse_label(prediction.recipe)
        # A stored prediction may list further settings.
        return all(run.settings.get(key) == value for key, value in prediction.settings.items() if affects_loss(key))

    runs = [run for run in observations if has_size(run, prediction.parameters, prediction.tokens) and matches(run)]
    return Score(prediction, min((run.loss for run in runs), default=None))


def back_test(observations: Sequence[Observation], *, known_sd: float | None = None) -> list[Score]:
    """Predict every finished recipe and size from the runs that precede it, where that is possible."""
    targets = {(run.label, run.parameters, run.tokens): run for run in observations}
    predictions = predict_all(observations, [targets[key] for key in sorted(targets)], known_sd=known_sd)
    return [score(prediction, observations) for prediction in predictions if prediction.loss is not None]


def check_grid(prediction: Prediction, grid: Collection[float]) -> str | None:
    """Warn if the predicted best learning rate is outside a grid, or if a single rate is outside its interval."""
    if prediction.lr is None or prediction.lr_interval is None or not grid:
        return None
    low, high = prediction.lr_interval
    rates = sorted(set(grid))
    if len(rates) > 1 and rates[0] <= prediction.lr <= rates[-1]:
        return None
    if len(rates) == 1 and low <= rates[0] <= high:
        return None

    rate_list = ",".join(f"{lr:g}" for lr in rates)
    level = "95%" if prediction.lr_calibrated else "uncalibrated"
    return (
        f"the grid {LR_KEY}={rate_list} probably misses the optimum, predicted at {prediction.lr:.3g} "
        f"({level} interval [{low:.3g}, {high:.3g}]). Try {format_grid(prediction.lr)}"
    )


def format_grid(lr: float) -> str:
    """Format the suggested grid around a learning rate: half, once and twice the rate."""
    return ",".join(f"{factor * lr:.2g}" for factor in (0.5, 1, 2))


def _count_differences(a: Settings, b: Settings) -> int:
    return sum(a.get(key) != b.get(key) for key in {*a, *b})


def _build_ladder(runs: Sequence[Observation]) -> dict[tuple[int, int], float]:
    """Map each size and budget to the lowest finite loss of the runs."""
    worst_first = sorted(runs, key=lambda run: -run.loss)
    return {(run.parameters, run.tokens): run.loss for run in worst_first if math.isfinite(run.loss)}


def _estimate_variance(runs: Sequence[Observation], known_sd: float | None) -> SeedVariance:
    """Estimate the seed variance of one size, or assume the minimum if it has only single runs."""
    if sd := known_sd or min(runs, key=lambda run: run.loss).sd:
        return SeedVariance.from_sd(sd)
    estimate = estimate_moderated_variance({str(index): run.losses for index, run in enumerate(runs)})
    return estimate or SeedVariance.from_sd(scaling.MIN_SEED_SD)


def _list_ladders(inputs: Sequence[Observation], target: Target) -> list[tuple[Ladder, list[str]]]:
    """List the losses from which a target could be predicted, in order of preference, each with its caveats.

    A recipe that ran at only one size takes the differences between sizes from the closest recipe that ran at more.
    """

    def rank(run: Observation) -> tuple[Any, ...]:
        ratio_gap = abs(math.log(run.tokens / run.parameters * target.parameters / target.tokens))
        differences = _count_differences(run.recipe, target.recipe)
        if ARM_SETTING in run.recipe and ARM_SETTING not in target.recipe:  # an arm's name says nothing about it
            differences = _count_differences(run.settings, target.settings)
        return differences, -run.parameters, round(ratio_gap, 1), run.loss

    # First choice: the target's recipe or, if it has not run, the closest recipe of the largest size.
    groups = group_by(inputs, lambda run: run.label)
    largest = [run for run in inputs if is_close(run.parameters, inputs[-1].parameters)]
    anchor = min(groups.get(target.label) or largest, key=rank)
    if not math.isfinite(anchor.loss):
        raise ExtrapolationError(f"the recipe diverged at {anchor.parameters:,} parameters. Run a lower learning rate")
    notes = [] if anchor.label == target.label else [f"this recipe has not run yet; predicted as {anchor.label}"]
    ladders: list[tuple[Ladder, list[str]]] = [(_build_ladder(groups[anchor.label]), notes)]
    if not target.settings and len({run.parameters for run in groups[anchor.label]}) > 1:
        return ladders  # the recipes of a table may come from unrelated experiments

    # Next: another recipe's losses, shifted so that they pass through the anchor.
    neighbours = [run for run in inputs if has_size(run, anchor.parameters, anchor.tokens) and math.isfinite(run.loss)]
    for other in sorted(neighbours, key=rank):
        ladder = _build_ladder([run for run in groups[other.label] if run.parameters <= other.parameters])
        shift = anchor.loss - ladder[other.parameters, other.tokens]
        note = f"the difference between sizes is taken from {other.label}"
        shifted_ladder = {key: loss + shift for key, loss in ladder.items()}
        ladders.append((shifted_ladder, [*notes, note]))

    if is_close(anchor.parameters, inputs[-1].parameters):
        ladders.append((_build_ladder(inputs), ["no recipe ran at both sizes, so each size's best loss is used"]))
    return ladders


def _add_loss(
    prediction: Prediction, inputs: Sequence[Observation], target: Target, known_sd: float | None
) -> Prediction:
    """Add the loss that the first ladder with enough runs predicts, or else the reason why there is none."""
    if not inputs:
        return replace(prediction, reason="no smaller or shorter run has finished. Run two smaller sizes first")
    largest = [run for run in inputs if run.parameters == inputs[-1].parameters]
    seed_sd = max(scaling.MIN_SEED_SD, _estimate_variance(largest, known_sd).sd)

    reason = ""
    try:
        for ladder, notes in _list_ladders(inputs, target):
            try:
                loss, anchors = scaling.predict_loss(ladder, target.parameters, target.tokens, seed_sd)
            except TooFewRunsError as error:
                reason = str(error)
                continue

            anchor_sizes = [size for size, _ in anchors]
            limits = _list_exceeded_limits(target, anchor_sizes)
            if anchor_sizes and target.parameters / anchor_sizes[-1] < MIN_CALIBRATED_STEP:
                limits.append(f"steps in size below {MIN_CALIBRATED_STEP}x")
            if limits:
                notes.append(f"uncalibrated: the interval is untested for {' and for '.join(limits)}")
            return replace(
                prediction,
                loss=loss.mean,
                sd=loss.sd,
                interval=loss.interval,
                calibrated=not limits,
                anchors=anchors,
                seed_sd=seed_sd,
                warnings=[*notes, *_describe_changes(inputs, target)],
            )
    except ExtrapolationError as error:
        reason = str(error)
    return replace(prediction, reason=reason)


def _describe_changes(inputs: Sequence[Observation], target: Target) -> list[str]:
    """Warn about the settings that change between sizes: those of the training, and the model's switches."""
    if any(ARM_SETTING in run.recipe for run in (*inputs, target)):  # other arms differ in more than their size
        inputs = [run for run in inputs if run.label == target.label]
    recipe_keys = {key for run in (*inputs, target) for key in run.recipe}
    tunable_keys = []
    switches = []
    for key in find_differing_keys([run.settings for run in (*inputs, target)]):
        if key in recipe_keys:
            continue
        if key == _BATCH_KEY or key.startswith(("optim.", "lr_schedule.", "topology.")):
            tunable_keys.append(key)
        elif key == _MUP_KEY or (key.startswith("model.") and isinstance(target.settings.get(key), bool)):
            switches.append(key)

    warnings = []
    if tunable_keys:
        warnings.append(f"settings that change with the size are assumed to be tuned: {', '.join(tunable_keys[:5])}")
    if switches:
        warnings.append(f"the prediction ignores that the models also differ in {', '.join(switches)}")
    return warnings


def _list_exceeded_limits(target: Target, sizes: Sequence[int]) -> list[str]:
    """List how a prediction differs from the published runs on which the intervals were calibrated."""

    def is_within(value: float, bounds: tuple[float, float]) -> bool:
        low, high = bounds
        return low <= value <= high or is_close(value, low) or is_close(value, high)

    source_parts = [str(target.settings.get(key) or "") for key in ("data.name", "data.dataset", "data.files")]
    source = " ".join(source_parts).lower()

    exceeded = []
    if not all(is_within(size, CALIBRATED_PARAMETERS) for size in (*sizes, target.parameters)):
        exceeded.append("sizes outside 7M to 7B")
    if not is_within(target.tokens / target.parameters, CALIBRATED_TOKENS_PER_PARAMETER):
        exceeded.append("budgets outside 20 to 200 tokens per parameter")
    if target.settings and not any(name in source for name in _WEB_TEXT):
        exceeded.append("data other than web text")
    if target.settings.get("lr_schedule.name") == "constant":
        exceeded.append("schedules without decay")
    return exceeded


def _check_largest_size(inputs: Sequence[Observation], target: Target, known_sd: float | None) -> str | None:
    """Predict the recipe's largest finished run from the runs below it, and describe a miss."""
    recipe_runs = [run for run in inputs if run.label == target.label]
    if not recipe_runs:
        return None
    run = recipe_runs[-1]
    blank = Prediction(recipe=run.label, parameters=run.parameters, tokens=run.tokens)
    earlier_runs = select_inputs(inputs, run.parameters, run.tokens)
    prediction = _add_loss(blank, earlier_runs, run, known_sd)
    check = score(prediction, recipe_runs)
    if check.is_inside is not False:
        return None
    return (
        f"the method misses the largest finished run ({run.parameters:,} parameters) by {check.error:+.3f}, "
        f"z = {check.z:+.2f}, so this interval may be too narrow"
    )


def _add_lr(
    prediction: Prediction, inputs: Sequence[Observation], target: Target, known_sd: float | None
) -> Prediction:
    """Add the best learning rate, from each size's closest sweep with the target's optimizer, batch size and D/N."""

    def rank_grid(grid: Sequence[Observation]) -> tuple[int, float]:
        differences = _count_differences(_clear_lr(grid[0].recipe), _clear_lr(target.recipe))
        return differences, min(run.loss for run in grid)

    sweeps = _group_lr_sweeps(inputs, target)
    log_optima: dict[int, Normal] = {}
    warnings = list(prediction.warnings)
    for size, groups in sweeps.items():
        grids = [runs for runs in groups.values() if len({run.lr for run in runs}) >= 3]
        if not grids:
            continue
        runs = min(grids, key=rank_grid)
        # Among runs with the same rate, the best comes last and overwrites the others.
        by_rate = sorted(runs, key=lambda run: (run.lr or 0, -run.loss))
        losses = {run.lr: run.losses for run in by_rate if run.lr}
        fit = fit_optimum(losses, _estimate_variance(runs, known_sd))
        if fit is None:  # every rate has a diverged run
            continue
        optimum = scaling.estimate_log_optimum(fit, losses)
        if optimum:
            log_optima[size] = optimum
        else:
            warnings.append(f"{EDGE_WARNING} at {size:,} parameters ({fit.best:g}), so that size is left out")
            prediction = replace(prediction, has_edge_optimum=True)
    if not log_optima:
        return replace(prediction, warnings=warnings)

    is_mup = target.settings.get(_MUP_KEY, "standard") != "standard"
    prior_slope = scaling.MUP_LR_SLOPE if is_mup else scaling.LR_SLOPE
    log_lr = scaling.predict_log_lr(log_optima, target.parameters, prior_slope)
    is_adamw = target.settings.get(_OPTIMIZER_KEY, "adamw") == "adamw"
    return replace(
        prediction,
        lr=math.exp(log_lr.mean),
        lr_interval=tuple(map(math.exp, log_lr.interval)),
        lr_calibrated=is_adamw and not is_mup and not _list_exceeded_limits(target, list(log_optima)),
        warnings=warnings,
    )


def _group_lr_sweeps(inputs: Sequence[Observation], target: Target) -> dict[int, dict[str, list[Observation]]]:
    """Group the runs whose learning rates transfer to the target. If it has tuning runs, only those are used."""
    tuning_runs: list[Observation] = []
    for run in inputs:
        if run.label == target.label:
            tuning_runs += run.search

    sweeps: dict[int, dict[str, list[Observation]]] = {}  # size → the recipe without its rate → runs
    for run in tuning_runs or inputs:
        if any(run.settings.get(key) != target.settings.get(key) for key in (_BATCH_KEY, _OPTIMIZER_KEY, _MUP_KEY)):
            continue
        if not target.settings and run.label != target.label:  # a table's recipe may be a batch size
            continue
        if run.lr and is_close(run.tokens / run.parameters, target.tokens / target.parameters):
            groups = sweeps.setdefault(run.parameters, {})
            groups.setdefault(repr(_clear_lr(run.recipe)), []).append(run)
    return sweeps


def _clear_lr(recipe: Settings) -> Settings:
    return {**recipe, LR_KEY: None}
