"""The speedup in tokens over a baseline, and `llama-c4 compare --speedup`."""

import csv
import json
import math
from types import SimpleNamespace

import numpy as np
import pytest
from scipy import stats

from llama_c4.commands.main import main
from llama_c4.results.speedup import Speedup, convert_to_time, estimate_speedup, estimate_speedup_from_contrast
from llama_c4.results.stats.scaling import Normal, TooFewRunsError
from tests.results.compare_command import run_compare
from tests.results.fake_recipes import write_recipes

ERROR = 0.0035 / math.sqrt(3)
BASELINE = {40: Normal(3.452800, ERROR), 80: Normal(3.374770, ERROR)}
WORKED = pytest.approx((1.20257, 1.13804, 1.27076), abs=1e-5)


def curve(tokens):
    return 3 + 2 * tokens**-0.4


@pytest.mark.slow
def test_one_longer_run_keeps_the_coverage_if_seeds_are_shared():
    generator = np.random.default_rng(0)
    num_covered = 0
    for _ in range(300):
        seed_effects = generator.normal(0, 0.01, size=4)
        baseline, longer, recipe = (curve(n) + seed_effects + generator.normal(0, 0.001, size=4) for n in (40, 80, 76))
        low, high = stats.ttest_rel(recipe, baseline).confidence_interval()
        contrast = SimpleNamespace(confidence=0.95, seed_half_width=(high - low) / 2, tuning_half_width=0.0)
        speedup = estimate_speedup_from_contrast({40: baseline, 80: longer[:1]}, 40, recipe, contrast)
        num_covered += speedup.ratio is None or speedup.low <= 1.9 <= speedup.high
    assert num_covered >= 280


def test_worked_example():
    speedup = estimate_speedup(BASELINE, 40, Normal(3.429879, ERROR))
    assert (speedup.ratio, speedup.low, speedup.high) == WORKED
    assert math.log(speedup.high / speedup.ratio) / 1.96 == pytest.approx(0.028138, abs=1e-6)


@pytest.mark.parametrize(("needed", "model_error"), [(30, 0.2 * math.log(4 / 3)), (100, 0.1 * math.log(5 / 4))])
def test_power_law_is_inverted_between_the_nearest_budgets(needed, model_error):
    baseline = {tokens: Normal(curve(tokens), 0) for tokens in (40, 80, 160)} | {1000: Normal(2.0, 0)}
    speedup = estimate_speedup(baseline, 50, Normal(curve(needed), 0))
    assert (speedup.ratio, speedup.high) == pytest.approx((needed / 50, needed / 50 * math.exp(1.96 * model_error)))


def test_interval_covers_the_true_speedup():
    draws = np.random.default_rng(0).normal([curve(40), curve(80), curve(44)], 0.004, (2000, 3))
    speedups = [
        estimate_speedup({40: Normal(a, 0.004), 80: Normal(b, 0.004)}, 40, Normal(c, 0.004)) for a, b, c in draws
    ]
    assert 0.935 < np.mean([speedup.low < 1.1 < speedup.high for speedup in speedups]) < 0.975


@pytest.mark.parametrize(("loss", "tokens"), [(3.3, 160), (1, 160), (4, 20)])
def test_distant_loss_gives_a_bound_with_its_errors_and_the_run_to_add(loss, tokens):
    exact = {budget: Normal(normal.mean, 0) for budget, normal in BASELINE.items()}
    speedup = estimate_speedup(exact, 40, Normal(loss, 0))
    model_margin = math.exp(1.96 * 0.2 * math.log(2))
    if tokens == 160:
        assert (speedup.ratio, speedup.low, speedup.high) == (None, pytest.approx(4 / model_margin, rel=1e-4), None)
    else:
        assert (speedup.ratio, speedup.low, speedup.high) == (None, None, pytest.approx(0.5 * model_margin, rel=1e-4))
    assert f" {tokens} tokens" in str(speedup)
    assert estimate_speedup(BASELINE, 40, Normal(1, ERROR)).low < 4 / model_margin


@pytest.mark.parametrize("long_loss", [3.452, 3.5])
def test_baseline_without_a_clear_gain_gives_no_number(long_loss):
    speedup = estimate_speedup(BASELINE | {80: Normal(long_loss, ERROR)}, 40, Normal(3.4, ERROR))
    assert (speedup.ratio, speedup.low, speedup.high) == (None, None, None)


def test_noise_of_one_recipe_is_not_blamed_on_the_baseline():
    assert "this comparison" in estimate_speedup(BASELINE, 40, Normal(3.4, 0.1)).note


def test_speedup_in_time_adds_the_variation_of_the_times():
    baseline, recipe = np.array([100, 104, 97, 99.0]), np.array([118, 131, 125, 126.0])
    speedup = convert_to_time(Speedup(1.5, 1.5 / 1.1, 1.5 * 1.1), baseline, recipe)
    welch = stats.ttest_ind(np.log(baseline), np.log(recipe), equal_var=False).confidence_interval()
    half_width = math.hypot(math.log(1.1), (welch.high - welch.low) / 2)
    # The delta method and the test of the logarithms agree to first order in the relative sd of 4%.
    assert (speedup.low, speedup.ratio, speedup.high) == pytest.approx(1.2 * np.exp([-half_width, 0, half_width]), 2e-3)
    assert convert_to_time(Speedup(low=4), baseline, recipe) == Speedup(low=3.2)


def test_close_budgets_are_rejected():
    with pytest.raises(TooFewRunsError, match="120 tokens"):
        estimate_speedup({40: BASELINE[40], 60: BASELINE[80]}, 40, Normal(3.4, ERROR))


def write_runs(folder, losses, offsets=(-0.002, 0, 0.002)):
    """Write (optimizer, tokens, rate) → mean loss, with one seed per offset."""
    keys = "optim.name", "training.total_tokens", "optim.lr"
    cells = {
        tuple(zip(keys, recipe, strict=True)): {seed: loss + offset for seed, offset in enumerate(offsets)}
        for recipe, loss in losses.items()
    }
    write_recipes(folder, cells)
    return folder


LOSSES = {("adamw", 4000, 0.01): 3.452800, ("adamw", 8000, 0.01): 3.374770, ("muon", 4000, 0.01): 3.429879}


def read_speedups(capsys, *args):
    rows = json.loads(run_compare(capsys, *args, "--speedup", "adamw", "--json"))["recipes"]
    return [row["speedup"] for row in rows if "speedup" in row]


@pytest.mark.slow
def test_compare_uses_the_best_baseline_of_each_budget_in_every_format(tmp_path, capsys):
    others = {("adamw", 8000, 0.02): 3.39, ("adamw", 4000, 0.02): math.nan, ("sgd", 4000, 0.01): math.nan}
    args = write_runs(tmp_path, LOSSES | others), "--noise", 0.0035
    muon, sgd = read_speedups(capsys, *args)
    assert (muon["ratio"], muon["low"], muon["high"]) == WORKED and sgd["ratio"] is None
    text = run_compare(capsys, *args, "--speedup", "adamw")
    assert "1.20x, 95% CI [1.14, 1.27]" in text
    rows = csv.DictReader(run_compare(capsys, *args, "--speedup", "adamw", "--format", "csv").splitlines())
    assert [float(row["speedup high"]) for row in rows if row["speedup"]] == [muon["high"]]
    assert "speedup" not in run_compare(capsys, *args)


@pytest.mark.slow
def test_speedup_of_a_sweep_has_the_error_of_its_test(tmp_path, capsys):
    """The seeds shift all losses alike, so only the paired test shows the difference."""
    losses = {("adamw", 4000): (3.43, 3.45, 3.47), ("adamw", 8000): (3.23, 3.25, 3.27)}
    losses["muon", 4000] = (3.42, 3.441, 3.459)
    cells = {}
    for (name, tokens), values in losses.items():
        cells[("optim.name", name), ("training.total_tokens", tokens)] = dict(enumerate(values))
    write_recipes(tmp_path, cells)
    (speedup,) = read_speedups(capsys, tmp_path)
    assert speedup["low"] > 1


@pytest.mark.slow
def test_compare_needs_a_variance_for_the_interval(tmp_path, capsys):
    (single,) = read_speedups(capsys, write_runs(tmp_path / "one", LOSSES, offsets=[0]))
    (estimated,) = read_speedups(capsys, write_runs(tmp_path / "three", LOSSES), "--unpaired")
    (known,) = read_speedups(capsys, tmp_path / "three", "--noise", 0.002)
    assert single["ratio"] == pytest.approx(known["ratio"]) and single["low"] is single["high"] is None
    assert estimated["low"] < known["low"] < known["high"] < estimated["high"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("args", "named"),
    [(["muon"], "8,000 tokens"), (["lion"], "muon"), ([""], "every"), (["adamw", "--over", "optim.lr"], "--speedup")],
)
def test_compare_rejects_an_unusable_baseline(tmp_path, capsys, args, named):
    assert named in run_compare(capsys, write_runs(tmp_path, LOSSES), "--speedup", *args, code=2)


def test_compare_rejects_a_table(tmp_path, capsys):
    (table := tmp_path / "losses.csv").write_text("recipe,loss\nadamw,3.4\nmuon,3.3\n")
    assert "--speedup" in run_compare(capsys, table, "--speedup", "adamw", code=2)


@pytest.mark.parametrize(("baseline", "is_named"), [("qk_norm=false", True), ("qk_norm=false lr=0.001", False)])
def test_a_baseline_that_matches_several_recipes_of_an_ablation_is_named(tmp_path, capsys, baseline, is_named):
    ablation = [
        (False, 0.001, 1000, 3.5),
        (False, 0.001, 2000, 3.2),
        (False, 0.004, 1000, 3.3),
        (True, 0.001, 1000, 3.47),
    ]
    cells = {}
    for qk_norm, lr, tokens, loss in ablation:
        recipe = (("model.qk_norm", qk_norm), ("optim.lr", lr), ("training.total_tokens", tokens))
        cells[recipe] = {1: loss}
    write_recipes(tmp_path, cells)
    assert main(["compare", str(tmp_path), "--speedup", baseline, "--noise", "0.001"]) == 0
    assert ("against qk_norm=false" in capsys.readouterr().out) == is_named
