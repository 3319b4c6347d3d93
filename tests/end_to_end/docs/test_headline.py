"""Check the headline's numbers in the README and the appendix against the stored studies and losses."""

import csv
import json
import math
from itertools import product
from statistics import fmean

import pytest

from llama_c4.commands.main import main
from llama_c4.results.ladder_search import INTERACTION_ERROR
from scripts.draw_headline import build_chart
from tests.checkout import ROOT

LOSSES = ROOT / "docs/headline/losses.csv"
STORED_INTERACTION_ERROR = 0.003  # the part of the stored deeper study's tuning errors
LABELS = {"adamw": "AdamW", "muon": "Muon", "soap": "SOAP", "lion": "Lion"}
RIVALS = ["muon", "soap", "lion"]
MOMENTUM_KEYS = ["optim.momentum", "optim.beta1", "optim.beta2", "optim.betas.0", "optim.betas.1", "optim.shampoo_beta"]


def read_comparison(folder):
    return json.loads((ROOT / "docs/headline" / folder / "comparison.json").read_text())


def read_sizes(folder):
    """Read a study's results as one dict of arms per size, in ascending order."""
    sizes = {}
    for result in read_comparison(folder)["results"]:
        sizes.setdefault(result["parameters"], {})[result["arm"]] = result
    return [sizes[parameters] for parameters in sorted(sizes)]


def compare_twenty_seeds():
    """Return the results of the figure like one size of `read_sizes`."""
    (deeper,) = read_sizes("paper-deeper")
    losses = [float(row["loss"]) for row in csv.DictReader(LOSSES.read_text().splitlines()) if row["recipe"] == "adamw"]
    arms = {"adamw": {"parameters": deeper["adamw"]["parameters"], "loss": fmean(losses)}}
    for estimate in build_chart().estimates:
        arms[estimate.label.lower()] = {"difference": estimate.value, "interval": (estimate.low, estimate.high)}
    return arms


def read_table(first_header):
    """Read the cells below the header of the table in the appendix's headline section that starts with a header."""
    page = (ROOT / "docs/appendix/results.md").read_text()
    section = page.partition("## Muon, SOAP and Lion versus AdamW\n")[2].partition("\n## ")[0]
    table = section.partition(f"\n| {first_header} |")[2].partition("\n\n")[0]
    rows = []
    for line in table.splitlines()[2:]:
        rows.append([cell.strip() for cell in line.split("|")[1:-1]])
    return rows


def format_difference(value):
    return f"{value:+.3f}".replace("-", "−")


def format_result(result):
    low, high = map(format_difference, result["interval"])
    return f"{format_difference(result['difference'])} [{low}, {high}]"


def format_row(arms):
    differences = [format_result(arms[arm]) for arm in RIVALS]
    return [f"{arms['adamw']['parameters'] / 1000:.1f}k", f"{arms['adamw']['loss']:.3f}", *differences]


@pytest.mark.parametrize("folder", ["paper", "paper-deeper"])
def test_stored_studies_are_complete_and_have_no_paths(folder):
    comparison = read_comparison(folder)
    assert comparison["finished"]
    assert all(result["bracketed"] and len(result["seeds"]) == 4 for result in comparison["results"])
    assert "/" not in json.dumps(comparison)


def test_table_has_twenty_seeds_and_the_tuning_errors_of_the_deeper_study():
    (deeper,) = read_sizes("paper-deeper")
    rows = list(csv.DictReader(LOSSES.read_text().splitlines()))
    assert [(row["recipe"], int(row["seed"])) for row in rows] == list(product(LABELS, range(1, 21)))
    for row in rows:
        bracket_variance = deeper[row["recipe"]]["tuning_error"] ** 2 - STORED_INTERACTION_ERROR**2
        expected = math.sqrt(bracket_variance + INTERACTION_ERROR**2)
        assert float(row["tuning_error"]) == pytest.approx(expected, abs=1e-6)


def test_compare_prints_the_intervals_of_the_figure(capsys):
    assert main(["compare", str(LOSSES), "--baseline", "adamw"]) == 0
    output = capsys.readouterr().out
    arms = compare_twenty_seeds()
    for arm in RIVALS:
        numbers = [arms[arm]["difference"], *arms[arm]["interval"]]
        (row,) = [line.split() for line in output.splitlines() if line.split()[:2] == [arm, "20"]]
        assert row[4:7] == [f"{number:+.4f}" for number in numbers]


def test_appendix_has_the_stored_differences():
    assert read_table("Source")[0] == ["Ours, 20 seeds", *format_row(compare_twenty_seeds())]
    assert read_table("Parameters") == [format_row(arms) for arms in read_sizes("paper")]


def test_appendix_has_the_stored_settings():
    (arms,) = read_sizes("paper-deeper")
    expected = []
    for arm, result in arms.items():
        settings = result["settings"]
        momenta = ", ".join(str(settings[key]) for key in MOMENTUM_KEYS if key in settings)
        lr = f"{settings['optim.lr']:g}"
        weight_decay = f"{settings['optim.weight_decay']:g}"
        expected.append([LABELS[arm], lr, momenta, weight_decay, str(result["tuning_runs"])])
    assert read_table("Optimizer") == expected


def test_readme_has_the_stored_differences_and_verdicts():
    first = read_sizes("paper")[-1]
    (deeper,) = read_sizes("paper-deeper")
    assert [first[arm]["verdict"] for arm in RIVALS] == ["better", "better", "worse"]
    assert [deeper[arm]["verdict"] for arm in RIVALS] == ["better", "better", "inconclusive"]

    headline = compare_twenty_seeds()
    assert [arm for arm in RIVALS if headline[arm]["interval"][1] < 0] == ["muon", "soap"]
    low, high = headline["lion"]["interval"]
    assert low < 0 < high
    assert round(first["soap"]["training_seconds"] / first["adamw"]["training_seconds"]) == 2

    readme = " ".join((ROOT / "README.md").read_text().split())
    assert f"{format_result(headline['muon'])} nats for Muon" in readme
    assert f"{format_result(headline['soap'])} for SOAP" in readme
    assert f"{format_result(headline['lion'])} for Lion" in readme
    assert f"({deeper['adamw']['parameters'] / 1000:.0f}k parameters)" in readme


def test_appendix_has_the_published_losses_of_wen_et_al(shared):
    losses = {}
    with (shared / "data/losses/marin_ablations.csv").open() as file:
        for row in csv.DictReader(file):
            if (row["model"], row["chinchilla"], row["is_baseline"]) == ("130m", "1", "1"):
                losses[row["optimizer"]] = float(row["loss"])
    differences = [format_difference(losses[name] - losses["adamw"]) for name in ("muon", "soape", "lion")]
    assert read_table("Source")[-1] == ["Wen et al.", "130M", f"{losses['adamw']:.3f}", *differences]
