"""Measure the error rates and costs of `tune` by simulating whole studies on published loss curves.

    python scripts/simulate_studies.py FOLDER

The real planner chooses the runs and the real comparison tests them; only the training is simulated. All arms have the
same lowest loss, so optimally tuned arms differ by exactly zero. A true gain only shifts the interval, so the same
studies give the power. docs/appendix/results.md has the results and the sources of these unshipped tables:

    steplaw_dense.csv       recipe (batch=32), parameters, tokens, lr, loss
    steplaw_moe.csv         active_parameters, tokens, batch, lr, loss
    tinyllm_lr_beta2.csv    recipe (lr=0.0014 beta2=0.95), loss; one row per seed
    nanogpt_track3.csv      recipe, loss; one row per seed
    adamw_crossed.csv       grid, lr, beta1, beta2, loss
"""

import argparse
import csv
import math
import random
from collections import defaultdict
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache, partial
from itertools import combinations, pairwise, product
from pathlib import Path
from statistics import fmean, median, pstdev
from typing import Any

import numpy as np
from scipy.interpolate import PchipInterpolator, RegularGridInterpolator
from scipy.optimize import lsq_linear

from llama_c4.launch.campaign.schema import CampaignDefinition, Search, StageDefinition
from llama_c4.results.ladder_search import MAX_EXCESS_LOSS, Axis
from llama_c4.results.stats.multiple_comparisons import Contrast
from llama_c4.tuning.changes.growth_checks import adjust_confidence
from llama_c4.tuning.planner import Outcome, Plan, RunKey, Stage, Tuning, plan_study
from llama_c4.tuning.results import ArmResult, compare_arms

SIZES = {"20m": 20_403_520, "50m": 48_507_392, "90m": 91_605_120}
"""Stage → parameters. Every ladder is priced as these sizes, at equal tokens per parameter."""
AXES = (Axis("optim.lr", 0.004), Axis("training.batch_tokens", 131_072))
TUNING_SEED = 0
GAINS = (0.005, 0.01, 0.02)
SEED_SD = 0.0035  # tiny-llm at 20M
LOW_SEED_SD = 0.0012  # modded-nanogpt
UNSTABLE_SD = 0.12  # tiny-llm's runs beyond the cliff
BEST_LOSS = 3.5498
BEST_LONG_LOSS = 3.4299  # with twice the tokens
SPEEDUP_GAIN = 0.02

CROSSED_KEYS = ("lr", "beta1", "beta2")
PRESET_RATE = 0.0056
PRESETS = {"lr": (PRESET_RATE,), "beta1": (0.9,), "beta2": (0.95, 0.98, 0.99)}
"""The values from which an arm on a crossed grid draws its start."""
CURVATURE = 0.02  # the loss that is added per squared octave away from the measured cells
LOG_FLOOR = 0.02  # ln(excess + floor) is interpolated, so that a diverged cell does not dominate its neighbors
FLAT_MARGIN = 0.015
MAX_CELL_EXCESS = 0.999
DIVERGED_EXCESS = 0.9

Cells = dict[tuple[float, ...], float]
"""Searched settings → the measured loss."""
Figures = dict[str, float]


@dataclass(frozen=True)
class Curve:
    """The expected loss at one model size.

    Attributes:
        optimum: log2 of the best value of each searched setting.
        compute_excess: Converts the offsets from `optimum` to the loss above its minimum.
    """

    parameters: int
    optimum: Sequence[float]
    compute_excess: Callable[..., float]


Ladder = Sequence[Curve]


def fit_curve(parameters: int, cells: Cells) -> Curve | None:
    """Smooth a sweep of the learning rate. Return None if it is too short, or its minimum is at an edge."""
    if len(cells) < 4:
        return None
    rates = sorted(cells)
    positions = np.log2(rates)[:, 0]
    excess = np.array([cells[rate] for rate in rates]) - min(cells.values())

    # A convex, piecewise linear fit removes the seed noise near the minimum.
    floor = 0.02
    is_near = excess < 0.15
    hinges = [np.maximum(0, positions - knot) for knot in positions[:-1]]
    basis = np.column_stack([np.ones(len(rates)), *hinges])
    weights = np.where(is_near, 1 / (floor + excess), 1e-4)
    lower_bounds = [-np.inf] * 2 + [0] * (len(rates) - 2)
    fit = lsq_linear(basis * weights[:, None], excess * weights, (lower_bounds, np.inf), method="bvls")
    excess = np.where(is_near, basis @ fit.x, excess)
    best = excess.argmin()
    if best in (0, len(rates) - 1):
        return None
    below = np.maximum.accumulate(excess[:best][::-1])[::-1]
    above = np.maximum.accumulate(excess[best:])
    excess = np.concatenate([below, above]) - excess[best]

    measured = positions - positions[best]
    offsets = np.arange(-400, 401) / 50
    inside = np.clip(offsets, measured[0], measured[-1])
    table = np.exp(PchipInterpolator(measured, np.log(excess + floor))(inside)) - floor
    # Beyond the measured rates, the loss grows quadratically.
    table *= (offsets / np.where(inside, inside, 1)) ** 2
    table += 0.005 * (offsets - inside) ** 2
    return Curve(parameters, [float(positions[best])], lambda offset: float(np.interp(offset, offsets, table)))


def fit_bowl(parameters: int, cells: Cells) -> Curve | None:
    """Fit a quadratic in two settings to the cells near the best. Return None if they determine no minimum."""
    limit = min(cells.values()) + 0.04
    near = {settings: loss for settings, loss in cells.items() if loss < limit}
    x, y = np.log2(list(near)).T
    basis = np.column_stack([x * x, x * y, y * y, x, y, np.ones(len(near))])
    # loss = a x² + b xy + c y² + d x + e y + constant
    a, b, c, d, e, _ = np.linalg.lstsq(basis, list(near.values()), rcond=None)[0].tolist()
    if len(near) < 8 or a <= 0 or 4 * a * c <= b * b:
        return None
    optimum = np.linalg.solve([[2 * a, b], [b, 2 * c]], [-d, -e]).tolist()
    return Curve(parameters, optimum, lambda u, v: a * u * u + b * u * v + c * v * v)


def read_rows(path: Path) -> list[dict[str, str]]:
    return list(csv.DictReader(path.read_text().splitlines()))


def read_recipes(path: Path) -> dict[str, list[float]]:
    """Read recipe → the losses of its seeds."""
    recipes = defaultdict(list)
    for row in read_rows(path):
        recipes[row["recipe"]].append(float(row["loss"]))
    return recipes


def read_residuals(folder: Path) -> list[float]:
    """Read the seed noise of modded-nanogpt, scaled to a standard deviation of 1."""
    residuals = []
    for losses in read_recipes(folder / "nanogpt_track3.csv").values():
        mean = fmean(losses)
        sd = pstdev(losses)
        residuals += [(loss - mean) / sd for loss in losses]
    return residuals


def read_step_law(path: Path, *, with_batch: bool = False) -> list[Ladder]:
    """List every three sizes, 1.3 to 4 times apart, with one token budget and, unless it is searched, batch size."""
    families: dict[Hashable, dict[int, Cells]] = defaultdict(lambda: defaultdict(dict))
    for row in read_rows(path):
        if "active_parameters" in row:
            parameters = int(row["active_parameters"])
            budget = int(row["tokens"])
            batch = int(row["batch"])
        else:
            parameters = int(row["parameters"])
            budget = round(int(row["tokens"]) / parameters)
            batch = int(row["recipe"].removeprefix("batch="))
        family = budget if with_batch else (budget, batch)
        settings = (float(row["lr"]), batch) if with_batch else (float(row["lr"]),)
        cells = families[family][parameters]
        cells[settings] = min(float(row["loss"]), cells.get(settings, math.inf))

    fit = fit_bowl if with_batch else fit_curve
    ladders: list[Ladder] = []
    for sizes in families.values():
        curves = [fit(parameters, sizes[parameters]) for parameters in sorted(sizes)]
        for ladder in combinations(filter(None, curves), 3):
            if all(1.3 <= large.parameters / small.parameters <= 4 for small, large in pairwise(ladder)):
                ladders.append(ladder)
    return ladders


def read_cliffs(path: Path) -> list[Ladder]:
    """Build ladders from tiny-llm's curves of one size, by drawing the optima from the search's prior."""
    sweeps: dict[str, Cells] = defaultdict(dict)
    for recipe, losses in read_recipes(path).items():
        rate, beta2 = recipe.removeprefix("lr=").split()
        sweeps[beta2][float(rate),] = fmean(losses)
    rng = random.Random(0)
    ladders: list[Ladder] = []
    for cells in sweeps.values():
        curve = fit_curve(SIZES["20m"], cells)
        assert curve is not None
        for _ in range(100):
            slope = rng.gauss(-0.4, 0.25)
            ladder = []
            for parameters in SIZES.values():
                optimum = slope * math.log2(parameters / curve.parameters) + rng.gauss(0, 0.15) / math.log(2)
                ladder.append(Curve(parameters, [optimum], curve.compute_excess))
            ladders.append(ladder)
    return ladders


def read_ladders(folder: Path) -> dict[str, list[Ladder]]:
    dense = folder / "steplaw_dense.csv"
    moe = folder / "steplaw_moe.csv"
    return {
        "dense": read_step_law(dense),
        "MoE": read_step_law(moe),
        "cliff": read_cliffs(folder / "tinyllm_lr_beta2.csv"),
        "rate and batch": read_step_law(dense, with_batch=True) + read_step_law(moe, with_batch=True),
    }


def locate(settings: Mapping[str, float]) -> tuple[float, ...]:
    """Convert settings to octaves: log2 of the rate, and of each beta's time constant -1 / ln(beta)."""
    rate, *betas = (settings[key] for key in CROSSED_KEYS)
    return math.log2(rate), *(math.log2(-1 / math.log(beta)) for beta in betas)


def smooth_along_beta2(cells: Cells, beta2_positions: Sequence[float]) -> Cells:
    """Reduce the seed noise by averaging each cell, counted twice, with its similar neighbors along beta2."""
    smoothed = {}
    for cell, loss in cells.items():
        rate, beta1, beta2 = cell
        index = beta2_positions.index(beta2)
        losses = [loss]
        for position in beta2_positions[max(index - 1, 0) : index + 2]:
            nearby_loss = cells.get((rate, beta1, position), math.inf)
            if abs(nearby_loss - loss) < FLAT_MARGIN:
                losses.append(nearby_loss)
        smoothed[cell] = fmean(losses)
    return smoothed


class CrossedGrid:
    """The expected loss of one model above its minimum, for any rate and betas."""

    def __init__(self, losses: Cells) -> None:
        best_loss = min(losses.values())
        cells = {cell: min(loss - best_loss, MAX_CELL_EXCESS) for cell, loss in losses.items()}
        self._axes = [sorted(set(positions)) for positions in zip(*cells, strict=True)]
        cells = smooth_along_beta2(cells, self._axes[2])
        lowest = min(cells.values())

        # A missing cell takes the loss of the nearest one with its beta1, and a penalty for the distance.
        table = []
        for point in product(*self._axes):
            distance, nearest = min((math.dist(point, cell), cell) for cell in cells if cell[1] == point[1])
            table.append(math.log(cells[nearest] - lowest + CURVATURE * distance**2 + LOG_FLOOR))
        shape = [len(axis) for axis in self._axes]
        self._interpolate = RegularGridInterpolator(self._axes, np.reshape(table, shape))

    def compute_excess(self, settings: Mapping[str, float], shift: float) -> float:
        """Compute the loss above the minimum, if `PRESET_RATE` is `shift` octaves above the grid's median rate."""
        point = np.array(locate(settings))
        point[0] += median(self._axes[0]) - math.log2(PRESET_RATE) + shift
        inside = np.clip(point, [axis[0] for axis in self._axes], [axis[-1] for axis in self._axes])
        excess = math.exp(self._interpolate(inside).item()) - LOG_FLOOR
        return excess + CURVATURE * math.dist(point, inside) ** 2


def read_crossed_grids(folder: Path) -> list[CrossedGrid]:
    """Read the grids in which AdamW's rate is crossed with its betas, in the order of their names."""
    losses: dict[str, Cells] = defaultdict(dict)
    for row in read_rows(folder / "adamw_crossed.csv"):
        cell = locate({key: float(row[key]) for key in CROSSED_KEYS})
        losses[row["grid"]][cell] = float(row["loss"])
    return [CrossedGrid(losses[name]) for name in sorted(losses)]


class CachedAxis(Axis):
    """An axis that remembers its neighbors, because finding them takes almost half of the planner's time."""

    def step(self, value: float, direction: int) -> float:
        return _cached_step(self, value, direction)


_cached_step = cache(Axis.step)


@cache
def define_study(
    sizes: tuple[int, ...],
    num_axes: int,
    *,
    num_ideas: int = 1,
    num_seeds: int | None = None,
    has_grid_rule: bool = False,
    **search_options: Any,
) -> Tuning:
    """Define a study of up to three sizes, with the defaults of `tune`."""
    axes = [CachedAxis(axis.key, axis.start, allowed=tuple(axis.values)) for axis in AXES[:num_axes]]
    if num_seeds is not None:
        search_options["seeds"] = tuple(range(1, num_seeds + 1))
    arms = ["baseline", *(f"idea-{index + 1}" for index in range(num_ideas))]
    stages = {}
    for name, parameters in zip(SIZES, sizes, strict=False):
        tokens = round(20 * SIZES[name] ** 2 / parameters)
        stages[name] = Stage(parameters, tokens, dict.fromkeys(arms, axes))
    search_options["keys"] = tuple(axis.key for axis in axes)
    entries = {
        "name": "simulation",
        "seeds": (TUNING_SEED,),
        "arms": dict.fromkeys(arms, ()),
        "search": Search(**search_options),
        "stages": dict.fromkeys(stages, StageDefinition()),
    }
    definition = CampaignDefinition(**entries)
    return Tuning(definition, stages, has_grid_rule)


@dataclass
class Trainer:
    """Simulates the runs of one study. Seeds are independent, and a run has the same loss whenever it is requested.

    The baseline starts within a factor of 4 of the smallest size's optimum, and each idea 1 to 2 times higher.

    Attributes:
        noise: The effects of a seed on the loss, which are resampled.
    """

    ladder: Ladder
    noise: Sequence[float]
    rng: random.Random
    outcomes: dict[RunKey, Outcome] = field(default_factory=dict)
    _starts: dict[str, list[float]] = field(default_factory=dict)

    def define(self, **options: Any) -> Tuning:
        """Define a study of this ladder; see `define_study`."""
        sizes = tuple(curve.parameters for curve in self.ladder)
        return define_study(sizes, len(self.ladder[0].optimum), **options)

    def train(self, keys: Sequence[RunKey]) -> None:
        for key in keys:
            best_loss = BEST_LONG_LOSS if key.role == "long" else BEST_LOSS
            self.outcomes[key] = Outcome("finished", best_loss + self._draw_excess(key) + self.rng.choice(self.noise))

    def finish(self, tuning: Tuning) -> Plan:
        """Train the runs that a study is missing. Only those of the returned plan count."""
        if len(tuning.search.keys) == 1:
            self._train_all_rates(tuning)
        while (plan := plan_study(tuning, self.outcomes)).next_runs:
            self.train(plan.next_runs)
        return plan

    def _train_all_rates(self, tuning: Tuning) -> None:
        """Train every run that a new arm's search could request, which is faster than planning after each round."""
        axis = AXES[0]
        new_arms = [arm for arm in tuning.definition.arms if arm not in self._starts]
        for arm, stage in product(new_arms, tuning.stages):
            self.train([RunKey(stage, arm, "tuning", ((axis.key, rate),), TUNING_SEED) for rate in axis.values])

    def _choose_start(self, arm: str) -> list[float]:
        """Return the position on the curves that the starts of `AXES` have for an arm."""
        if not self._starts:
            self._starts["baseline"] = [best + self.rng.uniform(-2, 2) for best in self.ladder[0].optimum]
        if arm not in self._starts:
            self._starts[arm] = [start + self.rng.random() for start in self._starts["baseline"]]
        return self._starts[arm]

    def _draw_excess(self, key: RunKey) -> float:
        curve = self.ladder[list(SIZES).index(key.stage)]
        start = self._choose_start(key.arm)
        offsets = []
        for index, (_, value) in enumerate(key.values):
            offsets.append(start[index] + math.log2(value / AXES[index].start) - curve.optimum[index])
        excess = curve.compute_excess(*offsets)
        is_unstable = len(offsets) == 1 and offsets[0] > 0 and curve.compute_excess(1) > MAX_EXCESS_LOSS
        if not is_unstable:
            return excess
        shape = max(1, (excess / UNSTABLE_SD) ** 2)  # gives the sd min(excess, UNSTABLE_SD)
        return excess * self.rng.gammavariate(shape, 1 / shape)


def draw_trainers(ladders: Sequence[Ladder], residuals: Sequence[float], sd: float, count: int) -> list[Trainer]:
    noise = [sd * residual for residual in residuals]
    trainers = []
    for index in range(count):
        rng = random.Random(index)
        trainers.append(Trainer(rng.choice(ladders), noise, rng))
    return trainers


def compare_ideas(trainer: Trainer, tuning: Tuning, plan: Plan, gain: float = 0.0) -> list[ArmResult]:
    """Compare the ideas with the baseline at the largest size, after lowering their losses by a gain."""
    outcomes = dict(trainer.outcomes)
    for key in plan.runs:
        loss = outcomes[key].loss
        assert loss is not None
        if key.arm != tuning.baseline:
            outcomes[key] = Outcome("finished", loss - gain)
    _, rows = compare_arms(tuning, plan, outcomes, tuning.ladder[-1])
    return rows[1:]


def covers_zero(contrast: Contrast | None) -> bool:
    assert contrast is not None
    low, high = contrast.interval
    return low <= 0 <= high


def compute_cost(tuning: Tuning, plan: Plan) -> float:
    return sum(tuning.compute_run_cost(key.stage, key.role) for key in plan.runs)


def measure_study(trainer: Trainer, **options: Any) -> Figures:
    """Run a study with the options of `define_study`. Coverage is of all ideas at once, and power of the first."""
    tuning = trainer.define(**options)
    plan = trainer.finish(tuning)
    contrasts = []
    for row in compare_ideas(trainer, tuning, plan):
        assert row.contrast is not None
        contrasts.append(row.contrast)
    figures: Figures = {
        "coverage": all(covers_zero(contrast) for contrast in contrasts),
        "without tau": all(covers_zero(replace(contrast, tuning_error=0.0)) for contrast in contrasts),
    }
    for gain in GAINS:
        figures[f"power at {gain}"] = contrasts[0].interval[1] < gain
    figures["cost"] = compute_cost(tuning, plan)
    return figures


def measure_speedup(trainer: Trainer) -> Figures:
    """Test the speedup's interval for a baseline with the loss E + B D^-0.4. A missing interval does not cover."""
    share = SPEEDUP_GAIN / (BEST_LOSS - BEST_LONG_LOSS)
    true_speedup = (1 - share + share * 2**-0.4) ** -2.5
    tuning = trainer.define()
    (row,) = compare_ideas(trainer, tuning, trainer.finish(tuning), SPEEDUP_GAIN)
    assert row.speedup is not None
    if row.speedup.low is None or row.speedup.high is None:
        return {"coverage": False, "no interval": True}
    return {"coverage": row.speedup.low <= true_speedup <= row.speedup.high, "no interval": False}


def measure_further_idea(trainer: Trainer) -> Figures:
    """Add an idea to a finished study, and price the runs that this adds."""
    finished = set(trainer.finish(trainer.define()).runs)
    tuning = trainer.define(num_ideas=2)
    added = [key for key in trainer.finish(tuning).runs if key not in finished]
    return {"cost": compute_cost(tuning, Plan(runs=added))}


def measure_extension(trainer: Trainer) -> Figures:
    """Grow a study from 4 to 8 and 16 seeds, until its result is significant."""
    tuning = trainer.define()
    for num_seeds in (4, 8, 16):
        if num_seeds > len(tuning.search.seeds):
            tuning = adjust_confidence(trainer.define(num_seeds=num_seeds), tuning, trainer.outcomes)
        (row,) = compare_ideas(trainer, tuning, trainer.finish(tuning))
        if not covers_zero(row.contrast):
            return {"false positives": True}
    return {"false positives": False}


@cache
def build_axis(key: str, start: float) -> Axis:
    return CachedAxis(key, start, allowed=tuple(Axis(key, start).values))


def finish_one_size(
    starts: Mapping[str, Mapping[str, float]], train: Callable[[RunKey], Outcome], *, interactions: bool = False
) -> tuple[Tuning, Plan, dict[RunKey, Outcome]]:
    """Run a study of one size, given arm → each searched setting's start."""
    axes = {}
    for arm, settings in starts.items():
        axes[arm] = [build_axis(key, start) for key, start in settings.items()]
    search_options: dict[str, Any] = {"keys": tuple(next(iter(starts.values()))), "interactions": interactions}
    entries: dict[str, Any] = {
        "name": "simulation",
        "seeds": (TUNING_SEED,),
        "arms": dict.fromkeys(starts, ()),
        "search": Search(**search_options),
        "stages": {"20m": StageDefinition()},
    }
    tuning = Tuning(CampaignDefinition(**entries), {"20m": Stage(SIZES["20m"], 20 * SIZES["20m"], axes)})
    outcomes: dict[RunKey, Outcome] = {}
    while (plan := plan_study(tuning, outcomes)).next_runs:
        outcomes |= {key: train(key) for key in plan.next_runs}
    return tuning, plan, outcomes


def measure_deeper_study(grids: Sequence[CrossedGrid], index: int, *, interactions: bool) -> Figures:
    """Tune the rate of two arms with different grids, and then their betas too. A power is the mean for both signs."""
    rng = random.Random(index)
    arm_grids = dict(zip(("a", "b"), rng.sample(grids, 2), strict=True))
    presets = {}
    for arm in arm_grids:
        presets[arm] = {key: rng.choice(values) for key, values in PRESETS.items()}
    shifts = {arm: rng.uniform(-1, 1) for arm in arm_grids}

    def train(key: RunKey) -> Outcome:
        settings = presets[key.arm] | dict(key.values)
        excess = arm_grids[key.arm].compute_excess(settings, shifts[key.arm])
        if excess > DIVERGED_EXCESS:
            return Outcome("diverged", reason="diverged")
        noise = random.Random(f"{index} {key.arm} {settings} {key.seed}").gauss(0, SEED_SD)
        best_loss = BEST_LONG_LOSS if key.role == "long" else BEST_LOSS
        return Outcome("finished", best_loss + excess + noise)

    _, first_plan, _ = finish_one_size({arm: {"lr": PRESET_RATE} for arm in presets}, train)
    starts = {}
    for arm, preset in presets.items():
        result = first_plan.get_result("20m", arm)
        assert result is not None
        starts[arm] = preset | result.recommended
    tuning, plan, outcomes = finish_one_size(starts, train, interactions=interactions)
    _, (_, row) = compare_arms(tuning, plan, outcomes, "20m")
    figures: Figures = {"no interval": row.contrast is None}
    if row.contrast is not None:
        low, high = row.contrast.interval
        figures["coverage"] = covers_zero(row.contrast)
        for gain in GAINS:
            figures[f"power at {gain}"] = fmean([high < gain, low > -gain])
    figures["cost"] = compute_cost(tuning, plan)
    return figures


def average[Study](measure: Callable[[Study], Figures], studies: Sequence[Study]) -> Figures:
    """Average each figure over the studies that have it."""
    columns = defaultdict(list)
    for study in studies:
        for name, value in measure(study).items():
            columns[name].append(value)
    return {name: fmean(values) for name, values in columns.items()}


VARIANTS: Mapping[str, Callable[[Trainer], Figures]] = {
    "speedup": measure_speedup,
    "--predict": partial(measure_study, predict=True),
    "rule of 0.9": partial(measure_study, has_grid_rule=True, num_seeds=3, max_ties=2),
    "12 seeds": partial(measure_study, num_seeds=12),
    "further idea": measure_further_idea,
}
SLOW_VARIANTS: Mapping[str, Callable[[Trainer], Figures]] = {
    "4, 8, 16 seeds": measure_extension,
    "five ideas": partial(measure_study, num_ideas=5),
}
"""These run only on the flattest and the steepest curves."""


def print_row(curves: str, sd: float, variant: str, figures: Figures) -> None:
    cells = [f"{name} {value:.1f}" if name == "cost" else f"{name} {value:.2%}" for name, value in figures.items()]
    print(f"{curves:16}sd {sd:<8}{variant:16}{', '.join(cells)}", flush=True)


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path, help="folder of the published loss tables")
    parser.add_argument("--studies", type=int, default=2000, help="studies per row; default: 2000")
    args = parser.parse_args(arguments)
    if args.studies < 1:
        parser.error(f"--studies {args.studies}: expected an integer >= 1.")
    try:
        residuals = read_residuals(args.folder)
        ladders_by_name = read_ladders(args.folder)
        grids = read_crossed_grids(args.folder)
    except OSError as error:
        parser.error(f"{error.filename}: {error.strerror}. Pass a folder with the tables that --help lists.")

    for name, ladders in ladders_by_name.items():
        trainers = draw_trainers(ladders, residuals, SEED_SD, args.studies)
        print_row(name, SEED_SD, "default", average(measure_study, trainers))
        if name == "rate and batch":
            continue
        variants = VARIANTS if name == "MoE" else {**VARIANTS, **SLOW_VARIANTS}
        for variant, measure in variants.items():
            print_row(name, SEED_SD, variant, average(measure, trainers))
        trainers = draw_trainers(ladders, residuals, LOW_SEED_SD, args.studies)
        print_row(name, LOW_SEED_SD, "default", average(measure_study, trainers))
        print_row(name, LOW_SEED_SD, "rule of 0.9", average(VARIANTS["rule of 0.9"], trainers))
    smallest_sizes = [ladder[:1] for ladder in ladders_by_name["cliff"]]
    trainers = draw_trainers(smallest_sizes, residuals, SEED_SD, args.studies)
    print_row("cliff", SEED_SD, "one size", average(measure_study, trainers))
    for variant, interactions in (("deeper study", True), ("default rule", False)):
        measure_deeper = partial(measure_deeper_study, grids, interactions=interactions)
        print_row("crossed", SEED_SD, variant, average(measure_deeper, range(args.studies)))


if __name__ == "__main__":
    main()
