"""Random research histories with a planted loss function, written as run folders and as tables.

A history has two to four optimizers with their own rate grids, then refinements, ablations, added seeds with a shared
seed effect, diverged and unfinished runs, and up to three model sizes.
"""

import csv
import math
import random
from collections import defaultdict
from dataclasses import astuple, dataclass, replace
from pathlib import Path
from statistics import fmean

from tests import fake_runs

OWN_DEFAULTS = {"adamw": {"beta2": 0.98}, "muon": {"momentum": 0.95}, "normuon": {}, "sign": {}}
"""Optimizer → the settings that only it varies, with their presets."""
OWN_FIELDS = ("momentum", "beta2")
VALUES = {
    "weight_decay": (0.025, 0.05, 0.1, 0.2, 0.4),
    "warmup_steps": (5, 10, 20, 40),
    "qk_norm": (False, True),
    "momentum": (0.8, 0.9, 0.95, 0.98),
    "beta2": (0.9, 0.95, 0.98, 0.999),
}
CONFIG_KEYS = {
    "lr": "optim.lr",
    "weight_decay": "optim.weight_decay",
    "warmup_steps": "lr_schedule.warmup_steps",
    "qk_norm": "model.qk_norm",
    "momentum": "optim.momentum",
    "beta2": "optim.beta2",
}
LAYERS = (4, 8, 16)
# Composing is slow, so each combination of keys is composed once, with these placeholders for its numbers.
_PLACEHOLDERS = {"weight_decay": 0.123451, "momentum": 0.123452, "beta2": 0.123453, "warmup_steps": 37, "qk_norm": True}
_LR_PLACEHOLDER = 0.123454
_SEED_PLACEHOLDER = 987654


@dataclass(frozen=True)
class Recipe:
    """`scale` is an index into `LAYERS`."""

    scale: int
    optim: str
    lr: float
    weight_decay: float = 0.1
    warmup_steps: int = 10
    qk_norm: bool = False
    momentum: float | None = None
    beta2: float | None = None


class History:
    """`runs` maps a recipe to seed → loss, which is NaN if the run diverged, and None if it is unfinished."""

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.runs: dict[Recipe, dict[int, float | None]] = defaultdict(dict)
        self.optimizers = ["adamw", *rng.sample(list(OWN_DEFAULTS)[1:], rng.choice((1, 1, 1, 2, 3)))]
        self._plant_losses()
        self.seeds = range(1, rng.choice((1, 1, 2, 3)) + 1)

        self._sweep_first_scale()
        for scale in range(1, rng.choice((1, 1, 1, 2, 3))):
            self._promote(scale)
        if rng.random() < 0.25:  # the report is made in the middle of the last sweep
            for recipe in list(self.runs)[-rng.randint(1, 3) :]:
                if len(self.rank(recipe.scale)) > 1:
                    last_seed = max(self.runs[recipe])
                    self.runs[recipe][last_seed] = None

    def compute_true_loss(self, recipe: Recipe) -> float:
        distance = math.log2(recipe.lr / self.best_rates[recipe.optim]) + 0.4 * recipe.scale
        terms = [self.terms[recipe.optim, field].get(getattr(recipe, field), 0) for field in VALUES]
        return 3.6 - 0.4 * recipe.scale + self.offsets[recipe.optim] + 0.02 * distance**2 + sum(terms)

    def select_losses(self, recipe: Recipe) -> dict[int, float]:
        """Select the losses of the runs that have finished or diverged."""
        return {seed: loss for seed, loss in self.runs[recipe].items() if loss is not None}

    def rank(self, scale: int, optimizer: str | None = None) -> list[Recipe]:
        means = {}
        for recipe in self.runs:
            losses = self.select_losses(recipe).values()
            is_selected = recipe.scale == scale and optimizer in (None, recipe.optim)
            if is_selected and losses and not math.isnan(fmean(losses)):
                means[recipe] = fmean(losses)
        return sorted(means, key=means.get)

    def _plant_losses(self) -> None:
        rng = self.rng
        self.offsets = {optimizer: rng.uniform(0, 0.08) for optimizer in self.optimizers}
        self.best_rates = {optimizer: 0.004 * 2 ** rng.uniform(-1.5, 2.5) for optimizer in self.optimizers}
        self.terms = {}
        for field, values in VALUES.items():  # the optimizers agree on about half of the optima
            shared_optimum = rng.uniform(0, len(values) - 1)
            weight = rng.choice((0, 0.004, 0.01, 0.02))
            for optimizer in self.optimizers:
                optimum = shared_optimum if rng.random() < 0.5 else rng.uniform(0, len(values) - 1)
                self.terms[optimizer, field] = {value: weight * (i - optimum) ** 2 for i, value in enumerate(values)}
        self.seed_effects = {seed: rng.gauss(0, 0.008) for seed in range(1, 7)}

    def _sweep_first_scale(self) -> None:
        shared_rates = self._draw_rates() if self.rng.random() < 0.25 else None
        for optimizer in self.optimizers:
            for lr in shared_rates or self._draw_rates():
                self._train(Recipe(0, optimizer, lr, **OWN_DEFAULTS[optimizer]), self.seeds)
        for _ in range(self.rng.randint(0, 3)):
            self._refine(0)
        self._add_seeds(0)

    def _draw_rates(self) -> list[float]:
        start = self.rng.randint(0, 3)
        return [0.001 * 2 ** (start + step) for step in range(self.rng.randint(1, 4))]

    def _promote(self, scale: int) -> None:
        for optimizer in self.optimizers:
            ranking = self.rank(scale - 1, optimizer)
            if ranking and self.rng.random() < 0.85:
                for factor in self.rng.choice(((1,), (1,), (1, 0.5), (1, 0.5, 2))):
                    self._train(replace(ranking[0], scale=scale, lr=ranking[0].lr * factor), self.seeds)
        if self.rng.random() < 0.3:
            self._refine(scale)
        self._add_seeds(scale)

    def _refine(self, scale: int) -> None:
        """Vary one setting of an optimizer's best recipe. Sometimes vary several, or start from another recipe."""
        rng = self.rng
        ranking = self.rank(scale)
        if not ranking:
            return
        leader = self.rank(scale, rng.choice(ranking).optim)[0]
        origin = rng.choice((ranking[0], leader, rng.choice(ranking)))
        fields = [field for field in CONFIG_KEYS if getattr(origin, field) is not None]
        sweeps = [[[rng.choice(fields)]] * 2 for _ in range(2)]
        joint_change = [rng.sample(fields, 2)]
        ablation = [[field] for field in fields[1:4]]
        for changed_fields in rng.choice((*sweeps, joint_change, ablation)):
            changes = {}
            for field in changed_fields:
                values = VALUES.get(field) or (origin.lr / 2, origin.lr * 2)
                changes[field] = rng.choice([value for value in values if value != getattr(origin, field)])
            self._train(replace(origin, **changes), self.seeds)

    def _add_seeds(self, scale: int) -> None:
        if self.rng.random() < 0.4:
            for recipe in self.rank(scale)[:2]:
                self._train(recipe, range(1, len(self.seeds) + 3))
            if self.rng.random() < 0.5:
                self._refine(scale)

    def _train(self, recipe: Recipe, seeds: range) -> None:
        is_unstable = recipe.lr > 5 * self.best_rates[recipe.optim]
        for seed in seeds:
            diverges = self.rng.random() < (0.6 if is_unstable else 0.015)
            loss = self.compute_true_loss(recipe) + self.seed_effects[seed] + self.rng.gauss(0, 0.0015)
            self.runs[recipe].setdefault(seed, math.nan if diverges else round(loss, 8))


def write_table(history: History, path: Path) -> None:
    with path.open("w", newline="") as file:
        writer = csv.writer(file)
        writer.writerow(["n_layer", "optimizer", *CONFIG_KEYS, "seed", "state", "val_loss"])
        for recipe, runs in history.runs.items():
            scale, *settings = astuple(recipe)
            for seed, loss in runs.items():
                writer.writerow([LAYERS[scale], *settings, seed, "running" if loss is None else "finished", loss])


def write_folder(history: History, path: Path) -> None:
    for index, (recipe, runs) in enumerate(history.runs.items()):
        config = _compose(recipe)
        for seed, loss in runs.items():
            run = path / f"r{index}s{seed}"
            run.mkdir(parents=True)
            run_config = config.replace("RUN_NAME", run.name).replace(str(_SEED_PLACEHOLDER), str(seed))
            (run / "config.yaml").write_text(run_config)
            _write_results(run, recipe, loss)


def _compose(recipe: Recipe) -> str:
    """Compose a config as if the user had typed the rate, the weight decay and each value that is not a default."""
    default = Recipe(recipe.scale, recipe.optim, recipe.lr, **OWN_DEFAULTS[recipe.optim])
    typed = [field for field in VALUES if field == "weight_decay" or getattr(recipe, field) != getattr(default, field)]
    overrides = [f"optim={recipe.optim}", f"model.num_layers={LAYERS[recipe.scale]}"]
    overrides += [f"{CONFIG_KEYS[field]}={_PLACEHOLDERS[field]}" for field in typed]
    config = fake_runs.config_yaml("RUN_NAME", lr=_LR_PLACEHOLDER, seed=_SEED_PLACEHOLDER, overrides=tuple(overrides))
    for field in typed:
        config = config.replace(f"{field}: {_PLACEHOLDERS[field]}", f"{field}: {getattr(recipe, field)}")
    return config.replace(str(_LR_PLACEHOLDER), str(recipe.lr))


def _write_results(run: Path, recipe: Recipe, loss: float | None) -> None:
    state = "finished"
    if loss is None:
        state = "stopped"
    elif math.isnan(loss):
        state = "diverged"
    update = fake_runs.UPDATES if state == "finished" else 40
    parameters = 1_344_000 * 2**recipe.scale
    progress = {"update": update, "targets": update * fake_runs.BATCH_TOKENS, "total_targets": fake_runs.TOTAL}
    files = {
        "metrics.jsonl": [fake_runs.train_record(update, 4.0 if loss is None else loss, lr=recipe.lr)],
        "status.json": [{"state": state, **progress}],
        "environment.json": [fake_runs.ENVIRONMENT | {"parameters": parameters}],
        "lineage.jsonl": [fake_runs.lineage_line(0)],
    }
    if state == "finished":
        validation = fake_runs.validation_record(update, loss, scope="full")
        files["metrics.jsonl"].append(validation)
        files["result.json"] = [fake_runs.result(validation, run.name) | {"num_parameters": parameters}]
        (run / "final.pt").touch()
    for name, records in files.items():
        (run / name).write_text("".join(fake_runs.to_strict_json(record) + "\n" for record in records))
