"""A race of real runs on real text, killed at every decision, on this machine and on a real SLURM: all end the same."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from llama_c4.campaign import driver
from llama_c4.campaign.definition import load_definition, parse_definition
from llama_c4.campaign.driver import Campaign, open_campaign, stages_of
from llama_c4.campaign.results import read_results
from llama_c4.commands.main import main
from llama_c4.launch.clusters import cluster_named
from tests.campaign.conftest import run_through, states
from tests.launch.slurm.cluster import TestCluster

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.fixture
def tree(real_text: list[str]) -> dict[str, Any]:
    """Three rates, one far behind; the other two are not told apart by three seeds."""
    return {
        "name": "race",
        "overrides": real_text,
        "seeds": [1],
        "stages": {
            "first": {
                "axes": {"optim.lr": [0.0001, 0.009, 0.01]},
                "promote": {"top": 1, "tie": 0.001, "seeds": [2, 3]},
            },
            "second": {"overrides": ["model.num_layers=2"]},
        },
    }


def decisions(campaign: Campaign) -> tuple[dict[str, Any], list[Any]]:
    """The files of the looks, and what went on."""
    files = {path.name: json.loads(path.read_text()) for path in campaign.folder.glob("stages/first/look-*.json")}
    return files, list(read_results(campaign)[0].promoted)


def raced(tree: dict[str, Any], folder: Path, monkeypatch: pytest.MonkeyPatch, *, on: str) -> Campaign:
    """The campaign by its commands, each selection killed at its first start."""
    monkeypatch.setattr(driver, "SELECT_CALL", "tests.campaign.slots:killed_selection")
    (file := folder.with_suffix(".json")).write_text(json.dumps(tree))
    stages, cluster, kills = stages_of(load_definition(file), on=on), cluster_named(on), 0
    main(["campaign", str(file), "--on", on, "--folder", str(folder)])
    while True:
        cluster.wait(folder, stages)
        found = states(campaign := open_campaign(folder))
        failed = [name for name, slots in found.items() if "failed" in slots]
        if not failed:
            break
        assert failed[0].startswith("select-"), found
        kills += 1
        main(["resume", str(folder)])
    assert kills == 2 and {state for slots in found.values() for state in slots} <= {"succeeded", "skipped"}
    return campaign


def test_on_this_machine(tree: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    whole = run_through(parse_definition(tree, source=Path("race.yaml")), tmp_path / "whole")
    looks, promoted = decisions(whole)
    assert sorted(looks) == ["look-2.json", "look-3.json"] and promoted
    tree["resources"] = {"slots": 2}
    assert decisions(raced(tree, tmp_path / "killed", monkeypatch, on="local")) == (looks, promoted)


@pytest.mark.slurm
def test_on_a_real_slurm(
    slurm: TestCluster, tree: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("llama_c4.launch.slurm.cluster.LAST_POLL_SECONDS", 1)
    whole = run_through(parse_definition(tree, source=Path("race.yaml")), tmp_path / "whole")
    tree["resources"] = tree["select_resources"] = {"partition": "main", "cpus": 1}
    assert decisions(raced(tree, tmp_path / "killed", monkeypatch, on="slurm")) == decisions(whole)
