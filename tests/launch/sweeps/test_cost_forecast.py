"""The forecast: hours from rates, disk from the checkpoint policy, memory from the estimate, missing tokens."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from llama_c4.campaign import commands
from llama_c4.campaign.candidates import CandidateRun, all_candidates
from llama_c4.campaign.definition import CampaignDefinition, parse_definition
from llama_c4.config.compose import compose_config
from llama_c4.config.errors import ConfigError
from llama_c4.config.sweep import plan_sweep
from llama_c4.launch.stages import Stage
from llama_c4.launch.sweeps.cost_forecast import (
    data_faults,
    expected_device,
    forecasts,
    kept_bytes,
    known_rates,
    state_bytes,
)
from llama_c4.model.accounting import estimate_memory_bytes
from tests.campaign.conftest import published, tree
from tests.campaign.slots import write_run
from tests.end_to_end.conftest import BUDGET, DATA, SHAPE

__all__ = ["published", "tree"]  # fixtures

P20M, P50M = 20_403_520, 48_507_392
JOBS = {"20m": 6, "50m": 4, "90m": 2}


def test_hours_are_targets_by_rate_and_unknown_without_one(published: CampaignDefinition, tmp_path: Path) -> None:
    known = {(P50M, 1): [1e5, 9e9, 2e5], (P20M, 4): [1.0]}
    found = forecasts(JOBS, all_candidates(published, tmp_path), given={"20m": 1e6}, known=known, device="cuda")
    assert [f.num_jobs for f in found] == [6, 4, 2]
    assert found[0].targets == 398_507 * 1024  # 20 targets a parameter, in whole blocks
    assert found[0].hours == pytest.approx(6 * 398_507 * 1024 / 1e6 / 3600) and found[0].source == "given"
    assert found[1].rate == 2e5 and found[1].source == "median of 3 finished runs of this size"
    assert found[2].rate is None and found[2].hours is None and found[2].source == "no finished run of this size"


def test_a_rate_for_all_yields_to_that_of_a_stage(published: CampaignDefinition, tmp_path: Path) -> None:
    runs = all_candidates(published, tmp_path)
    found = forecasts(JOBS, runs, given={"": 5.0, "90m": 7.0}, known={}, device="cuda")
    assert [f.rate for f in found] == [5.0, 5.0, 7.0]
    with pytest.raises(ConfigError, match="there is no such stage; the stages are 20m, 50m, 90m"):
        forecasts(JOBS, runs, given={"20M": 5.0}, known={}, device="cuda")


def test_rates_are_those_of_finished_runs_of_any_depth(tmp_path: Path) -> None:
    place = ["model=tiny", "data=markov", f"run.output_dir={tmp_path / 'a' / 'b'}"]
    write_run(compose_config([*place, "run.name=good"]), 3.0)
    write_run(compose_config([*place, "run.name=bad"]), "failed")
    write_run(compose_config([*place, "run.name=packed", "topology=packed4_awc", "model.context_length=1024"]), 3.0)
    assert known_rates(tmp_path) == {(1000, 1): [500.0], (1000, 4): [500.0]}
    assert known_rates(tmp_path / "nothing") == {}


def test_a_state_is_weights_and_two_moments_and_inside_an_update_gradients() -> None:
    config = compose_config(["model=20m"])
    assert state_bytes(config) == 12 * P20M and state_bytes(config, in_update=True) == 16 * P20M
    assert state_bytes(compose_config(["model=20m", "topology=packed4_awc"])) == 4 * 12 * P20M
    assert state_bytes(compose_config(["model=20m", "runtime.precision=float64"])) == 24 * P20M


@pytest.mark.parametrize(
    ("policy", "expected"),
    [
        (["training.checkpoint_policy=none"], 0),
        (["training.checkpoint_policy=final"], 12 * P20M),
        (["training.checkpoint_policy=interval", "training.checkpoint_every_epochs=16"], (12 + 3 * 16) * P20M),
        (["training.checkpoint_policy=explicit", "training.checkpoint_epochs=[1,40]"], (12 + 2 * 16) * P20M),
    ],
)
def test_what_a_run_keeps_follows_from_its_policy(policy: list[str], expected: int) -> None:
    assert kept_bytes(compose_config(["model=20m", *policy])) == expected  # 40 epochs; 16, 32 and the last


def test_memory_is_the_estimate_for_the_device_of_the_jobs(published: CampaignDefinition, tmp_path: Path) -> None:
    runs = all_candidates(published, tmp_path)
    model = runs["90m"][0].config.model
    for device, precision, loss in (("cuda", "bfloat16", "chunked"), ("cpu", "float32", "chunked")):
        found = forecasts(JOBS, runs, given={}, known={}, device=device)[2]  # type: ignore[arg-type]
        expected = estimate_memory_bytes(
            model,
            micro_batch_size=32,
            precision=precision,
            loss=loss,
            device_type=device,  # type: ignore[arg-type]
            compiled=device == "cuda",
        )
        assert found.memory_bytes == expected


def micro(tree: dict[str, Any], cache: Path, tmp_path: Path, *more: str) -> dict[str, list[CandidateRun]]:
    tree["overrides"] = [*SHAPE, *DATA, *BUDGET, f"data.cache_dir={cache}", "runtime=cpu", *more]
    return all_candidates(parse_definition(tree, source=Path("test.yaml")), tmp_path)


def test_tokens_that_are_there_are_no_fault(tree: dict[str, Any], micro_cache: Path, tmp_path: Path) -> None:
    assert data_faults(micro(tree, micro_cache, tmp_path)["first"]) == []


@pytest.mark.parametrize(
    ("more", "told"),
    [
        (["data.successors=5"], "was prepared with other settings"),
        (["training.total_tokens=1048576"], "prepare a larger one: `llama-c4 prepare"),
    ],
)
def test_tokens_of_something_else_or_too_few_are_told_once(
    more: list[str], told: str, tree: dict[str, Any], micro_cache: Path, tmp_path: Path
) -> None:
    (fault,) = data_faults(micro(tree, micro_cache, tmp_path, *more)["first"])
    assert told in fault


def test_a_cache_that_is_missing_is_told_with_the_command_that_makes_it(tree: dict[str, Any], tmp_path: Path) -> None:
    (fault,) = data_faults(micro(tree, tmp_path / "none", tmp_path)["first"])
    command = fault.split("make it with `")[1]
    assert command.startswith("llama-c4 prepare ") and f"data.cache_dir={tmp_path / 'none'}" in command
    assert "runtime.seed" not in command


def test_tokens_that_one_folder_cannot_hold_are_told_with_a_way_to_keep_them_apart(tmp_path: Path) -> None:
    place = f"data.cache_dir={tmp_path / 'none'}"
    chains = "data.successors=4,5"
    (fault,) = data_faults(plan_sweep([*SHAPE, *DATA, *BUDGET, place, chains]))
    way = fault.split("such as ")[1].replace("'", "")
    assert way == f"{place}-${{data.successors}}"
    assert len(data_faults(plan_sweep([*SHAPE, *DATA, *BUDGET, way, chains]))) == 2
    (fault,) = data_faults(plan_sweep([*SHAPE, *DATA, *BUDGET, place, "loader=v1,v2"]))
    assert "make it with `llama-c4 prepare " in fault


def test_what_a_cluster_would_refuse_is_told_before_anything_is_written(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    class Strict:
        is_here = False

        def refusals(self, stages: Sequence[Stage]) -> list[str]:
            return [f"{stages[0].name}: the partition has a limit of 1 hour"]

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(commands, "cluster_named", lambda name: Strict())
    options: dict[str, Any] = {"on": "slurm", "folder": None, "rates": []}
    assert commands.run_campaign(Path("campaign_demo"), dry_run=True, **options) == 0
    assert "would be refused: small: the partition has a limit of 1 hour" in capsys.readouterr().out
    with pytest.raises(ConfigError, match="small: the partition has a limit of 1 hour"):
        commands.run_campaign(Path("campaign_demo"), dry_run=False, **options)
    assert not list(tmp_path.iterdir())


def test_jobs_elsewhere_compute_on_what_they_ask_for() -> None:
    assert [expected_device(is_here=False, gpus=gpus) for gpus in (None, 0, 2)] == ["cuda", "cpu", "cuda"]
