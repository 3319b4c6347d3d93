"""Mock training jobs that immediately write a run folder with a prescribed outcome."""

import json
import math
import os
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from llama_c4.config.errors import DivergedError, TrainingError
from llama_c4.config.identity import recipe_identity, run_folder
from llama_c4.config.schema import RunConfig
from llama_c4.config.stored import load_config, to_yaml
from llama_c4.launch.campaign import jobs, select

SIZES = {8: "20m", 10: "50m", 14: "90m"}

Fate = Callable[[RunConfig, str, int], float | str]
"""(Config, stage, number of earlier attempts) → the run's loss, or the name of another outcome."""

_fate: list[Fate] = []


def pretend(monkeypatch: pytest.MonkeyPatch, fate: Fate) -> None:
    """Replace this test's training jobs with mocks whose outcomes `fate` decides."""
    monkeypatch.setattr(jobs, "train_slot", pretended_slot)
    monkeypatch.setattr(jobs, "write_report", lambda campaign: None)  # its figures are slow
    monkeypatch.setattr("tests.launch.campaign.slots._fate", [fate])
    monkeypatch.setattr("llama_c4.launch.workload.check_runs", lambda runs, states: ([None] * len(runs), []))


def killed_selection(folder: Path, stage: str, slot: int) -> None:
    """Run a selection job whose first attempt is killed after it stores the decision, but before it writes the plan."""
    marker = folder / "stages" / stage / "killed"

    def die(*arguments: object) -> None:
        marker.touch()
        os.kill(os.getpid(), signal.SIGKILL)

    if not marker.exists():
        select.write_plan = die
    select.select_slot(folder, stage, slot)


def train_and_die_in_selection(folder: Path, round_name: str, index: int) -> int:
    """Run a training job that is killed if it is the first to try to write a round's plan."""
    write_plan = select.write_plan

    def die_once(folder: Path, planned_round: str, runs: Any) -> None:
        marker = folder / "stages" / planned_round / "killed"
        if not marker.exists():
            marker.touch()
            os.kill(os.getpid(), signal.SIGKILL)
        write_plan(folder, planned_round, runs)

    select.write_plan = die_once
    return jobs.train_and_select(folder, round_name, index)


def pretended_slot(folder: Path, stage: str, slot: int) -> int:
    """Finish with a loss, or end as `diverged`, `failed`, `killed` (no final status) or `absent` (no run folder)."""
    config = load_planned_config(folder, stage, slot)
    run_dir = run_folder(config)
    end = _fate[0](config, stage, starts(run_dir))
    if end == "absent":
        raise TrainingError("no token cache")
    write_run(config, end)
    if end == "killed":
        raise SystemExit(137)
    if end == "diverged":
        raise DivergedError("loss is nan at update 7")
    if end == "failed":
        raise TrainingError("the disk is full")
    return 0


def load_planned_config(folder: Path, stage: str, slot: int) -> RunConfig:
    plan = json.loads((folder / "stages" / stage / "plan.json").read_text())
    return load_config(folder / plan["runs"][slot]["config"])


def starts(run_dir: Path) -> int:
    lineage = run_dir / "lineage.jsonl"
    return len(lineage.read_text().splitlines()) if lineage.exists() else 0


def write_run(config: RunConfig, end: float | str) -> None:
    """Write a run folder with the given outcome and the files of a real run."""
    run_dir = run_folder(config)
    run_dir.mkdir(parents=True, exist_ok=True)
    (run_dir / "config.yaml").write_text(to_yaml(config))
    with (run_dir / "lineage.jsonl").open("a") as file:
        file.write("{}\n")
    is_number = isinstance(end, float)
    state = "finished" if is_number else {"killed": "training"}.get(str(end), str(end))
    status = {"state": state, "update": 10, "targets": 1000, "total_targets": 1000, "run_id": "0" * 12, "message": ""}
    if end == "failed":
        status |= {"targets": 400, "message": "the disk is full"}
    (run_dir / "status.json").write_text(json.dumps(status))
    metrics = [{"kind": "train", "update": 10, "targets": 1000, "loss": 4.0, "lr": 1e-3, "targets_per_second": 500.0}]
    result: dict[str, Any] = {"status": state, "recipe_identity": recipe_identity(config), "targets": 1000}
    result |= {"total_targets": 1000, "training_seconds": 2.0, "elapsed_seconds": 3.0, "num_parameters": 1000}
    if isinstance(end, float):
        plain = end if math.isfinite(end) else None
        result |= {"loss": plain} | ({} if plain is not None else {"loss_nonfinite": str(end)})
        best = 2.5 if plain is None else plain - 0.05
        metrics.append({"kind": "validation", "scope": "subset", "update": 10, "targets": 1000, "loss": best})
        (run_dir / "result.json").write_text(json.dumps(result))
    (run_dir / "metrics.jsonl").write_text("".join(json.dumps(record) + "\n" for record in metrics))
