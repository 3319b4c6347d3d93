"""Residuals and response curves of published runs, for simulations."""

import csv
import math
from functools import cache

import numpy as np
from scipy.interpolate import make_smoothing_spline


def _rows(shared, name):
    with (shared / "data" / "losses" / name).open() as file:
        return list(csv.DictReader(file))


@cache
def load_residuals(shared):
    """Standardize 402 runs of 25 recipes from modded-nanogpt's optimization track."""
    recipes = {}
    for row in _rows(shared, "nanogpt_track3.csv"):
        recipes.setdefault(row["recipe"], []).append(float(row["loss"]))
    return np.concatenate([(losses - np.mean(losses)) / np.std(losses) for losses in recipes.values()])


def resample(shared, rng, recipes, seeds, correlation=0.0):
    """Draw errors of unit variance, [recipes, seeds], that are correlated within a seed."""
    errors = rng.choice(load_residuals(shared), (recipes + 1, seeds))
    return math.sqrt(correlation) * errors[0] + math.sqrt(1 - correlation) * errors[1:]


@cache
def load_curves(shared):
    """Smooth the learning-rate sweeps of Step Law, keeping their cliffs. Return (rates, losses, optimum) of each."""
    sweeps, curves = {}, []
    for row in _rows(shared, "steplaw_dense.csv"):
        sweeps.setdefault((row["recipe"], row["parameters"], row["tokens"]), {})[float(row["lr"])] = float(row["loss"])
    for sweep in sweeps.values():
        rates, losses = np.array(sorted(sweep.items())).T
        stable = losses < losses.min() + 0.1
        if stable.sum() < 5:
            continue
        spline = make_smoothing_spline(np.log(rates[stable]), losses[stable], lam=0.003)
        grid = np.geomspace(rates[stable][0], rates[stable][-1], 1001)
        if 0 < (lowest := spline(np.log(grid)).argmin()) < 1000:
            curves.append((rates, np.where(stable, spline(np.log(rates)), losses), grid[lowest]))
    return curves


def simulation_error(rate, repeats):
    """Return 2.5 standard errors of a simulated rate."""
    return 2.5 * math.sqrt(rate * (1 - rate) / repeats)
