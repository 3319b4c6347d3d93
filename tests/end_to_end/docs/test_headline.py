"""Check the headline's numbers in the README and the appendix against the stored studies and replication."""

from __future__ import annotations

import csv
import json
from itertools import product

import pytest

from llama_c4.results.loss_table import reader
from llama_c4.results.loss_table.options import TableOptions
from llama_c4.results.recipe_set import RecipeSet
from tests.checkout import ROOT

STUDIES = {"First": "paper", "Deeper": "paper-deeper"}
REPLICATION = ROOT / "docs/headline/replication.csv"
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


def compare_replication():
    """Compare the replication's arms as a study does, and return them like one size of `read_sizes`."""
    (deeper,) = read_sizes("paper-deeper")
    recipes, _, _ = reader.read_table(REPLICATION, TableOptions())
    comparison = RecipeSet(recipes)
    arms = {"adamw": {"parameters": deeper["adamw"]["parameters"], "loss": comparison.entries["adamw"].loss}}
    for arm in RIVALS:
        contrast = comparison.contrast("adamw", arm)
        arms[arm] = {"difference": contrast.difference.mean, "interval": contrast.interval}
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


def format_row(name, arms):
    differences = [format_result(arms[arm]) for arm in RIVALS]
    return [name, f"{arms['adamw']['parameters'] / 1000:.1f}k", f"{arms['adamw']['loss']:.3f}", *differences]


@pytest.mark.parametrize("folder", STUDIES.values())
def test_stored_studies_are_complete_and_have_no_paths(folder):
    comparison = read_comparison(folder)
    assert comparison["finished"]
    assert all(result["bracketed"] and len(result["seeds"]) == 4 for result in comparison["results"])
    assert "/" not in json.dumps(comparison)


def test_replication_has_six_seeds_and_the_tuning_errors_of_the_deeper_study():
    (deeper,) = read_sizes("paper-deeper")
    rows = list(csv.DictReader(REPLICATION.read_text().splitlines()))
    assert [(row["recipe"], int(row["seed"])) for row in rows] == list(product(LABELS, range(101, 107)))
    for row in rows:
        assert float(row["tuning_error"]) == pytest.approx(deeper[row["recipe"]]["tuning_error"], abs=1e-6)


def test_appendix_has_the_stored_differences():
    expected = []
    for name, folder in STUDIES.items():
        for arms in read_sizes(folder):
            expected.append(format_row(name, arms))
    expected.append(format_row("Replication", compare_replication()))
    assert read_table("Study")[:-1] == expected


def test_appendix_has_the_stored_settings_and_speedups():
    (arms,) = read_sizes("paper-deeper")
    expected = []
    for arm, result in arms.items():
        settings = result["settings"]
        momenta = ", ".join(str(settings[key]) for key in MOMENTUM_KEYS if key in settings)
        speedup = ""
        if result["speedup"]:
            speedup = "{ratio:.2f} [{low:.2f}, {high:.2f}]".format(**result["speedup"])
        lr = f"{settings['optim.lr']:g}"
        weight_decay = f"{settings['optim.weight_decay']:g}"
        expected.append([LABELS[arm], lr, momenta, weight_decay, str(result["tuning_runs"]), speedup])
    assert read_table("Optimizer") == expected


def test_readme_has_the_stored_differences_and_verdicts():
    first = read_sizes("paper")[-1]
    (deeper,) = read_sizes("paper-deeper")
    assert [first[arm]["verdict"] for arm in RIVALS] == ["better", "better", "worse"]
    assert [deeper[arm]["verdict"] for arm in RIVALS] == ["better", "better", "inconclusive"]

    replication = compare_replication()
    assert [arm for arm in RIVALS if replication[arm]["interval"][1] < 0] == ["muon", "soap"]
    assert round(first["soap"]["training_seconds"] / first["adamw"]["training_seconds"]) == 2

    readme = " ".join((ROOT / "README.md").read_text().split())
    assert f"{format_result(replication['muon'])} nats for Muon" in readme
    assert f"{format_result(replication['soap'])} for SOAP" in readme
    assert f"{format_result(replication['lion'])} for Lion" in readme
    assert f"({deeper['adamw']['parameters'] / 1000:.0f}k parameters)" in readme


def test_appendix_has_the_published_losses_of_wen_et_al(shared):
    losses = {}
    with (shared / "data/losses/marin_ablations.csv").open() as file:
        for row in csv.DictReader(file):
            if (row["model"], row["chinchilla"], row["is_baseline"]) == ("130m", "1", "1"):
                losses[row["optimizer"]] = float(row["loss"])
    differences = [format_difference(losses[name] - losses["adamw"]) for name in ("muon", "soape", "lion")]
    assert read_table("Study")[-1] == ["Wen et al.", "130M", f"{losses['adamw']:.3f}", *differences]
