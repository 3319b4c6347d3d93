"""The commands that add seeds to a campaign's best recipes, taken from the printed text."""

import shlex
from dataclasses import replace
from pathlib import Path

import pytest

from llama_c4.commands.main import main
from llama_c4.launch.campaign.definition import parse_definition
from llama_c4.launch.sweeps import sweep
from tests.launch.campaign.slots import pretend, write_run
from tests.launch.campaign.small_campaign import run_through, set_up

pytestmark = pytest.mark.slow

RESOURCES = {
    "account": "007",
    "partition": "short,long",
    "gres": "gpu:a100:1",
    "time": "12:00:00",
    "mem_gb": 1.5,
    "setup": ["module load 'a b'", 'cd "${HOME}"'],
    "environment": {"any": {"DEVICES": "0,1"}},
    "additional_parameters": {"mail-type": "END,FAIL", "exclusive": True},
}


def compute_loss(config, *_):
    return 3 + config.optim.lr * (1 + config.runtime.seed / 1000)


@pytest.fixture
def finish_campaign(tmp_path, monkeypatch):
    def finish(fate=compute_loss, **changes):
        stages = {"first": {"axes": {"optim.lr": [0.1, 0.2, 0.3, 0.4]}, "promote": {"top": 3}}, "last": {}}
        tree = {"name": "test", "overrides": ["model=tiny", "data=markov"], "seeds": [7], "stages": stages}
        pretend(monkeypatch, fate)
        return run_through(parse_definition(tree | changes, source=Path("test.yaml")), tmp_path / "Jo's runs, 1")

    return finish


@pytest.fixture
def sweeps(monkeypatch):
    """Record each sweep of `train -m`, and write its runs without training."""
    recorded = []

    def write_runs(planned, *_):
        recorded.append(planned)
        for job in planned.jobs:
            write_run(job.config, compute_loss(job.config))
        return 0

    monkeypatch.setattr(sweep, "_run_with_callbacks", write_runs)
    return recorded


def run(capsys, *arguments):
    capsys.readouterr()
    assert main(list(map(str, arguments))) == 0
    return capsys.readouterr().out


def find_commands(text):
    return [shlex.split(line)[1:] for line in text.splitlines() if line.startswith("  llama-c4 ")]


def test_the_commands_test_the_best_two_recipes_and_the_report_agrees(finish_campaign, sweeps, capsys):
    folder = finish_campaign().folder
    best, second, compare = find_commands(run(capsys, "resume", folder))
    report = run(capsys, "report", folder)
    assert "too few seeds" in report and "would be significant" in report and "added run" not in report

    run(capsys, *best)
    assert find_commands(run(capsys, "status", folder)) == [second, compare]
    run(capsys, *second)
    configs = [job.config for planned in sweeps for job in planned.jobs]
    assert [(config.optim.lr, config.runtime.seed) for config in configs] == [(0.1, 8), (0.1, 9), (0.2, 8), (0.2, 9)]
    assert "significantly" in run(capsys, *compare)

    assert not find_commands(run(capsys, "resume", folder))
    (folder / "runs/last/notes.txt").touch()
    run(capsys, "report", folder, "--out", folder / "written.md")
    for report in (run(capsys, "report", folder), (folder / "written.md").read_text()):
        assert "significantly worse" in report and "mean of 3 seeds" in report and "4 added runs" in report
        assert "too few seeds" not in report and "would be significant" not in report


@pytest.mark.parametrize("launcher", ["slurm", "local"])
def test_the_commands_keep_the_resources_and_follow_a_moved_folder(finish_campaign, sweeps, capsys, launcher):
    campaign = finish_campaign(resources=RESOURCES if launcher == "slurm" else {"cpus": 2, "timeout_min": 15})
    campaign = set_up(campaign.definition, campaign.folder, launcher=launcher)
    folder = campaign.folder.rename(campaign.folder.with_name("Al's copy, 2"))
    run(capsys, *find_commands(run(capsys, "collect", folder))[0])
    (planned,) = sweeps
    assert planned.launcher == launcher
    assert replace(planned.launch, sources={}) == campaign.arrays[-1].resources
    assert Path(planned.jobs[0].config.run.output_dir) == folder / "runs" / "last"


def fail_one_last_run(config, stage, starts):
    return "failed" if (stage, config.optim.lr) == ("last", 0.3) else compute_loss(config)


@pytest.mark.parametrize(
    "changes", [{"seeds": [7, 8]}, {"fate": fail_one_last_run}, {"stages": {"only": {"axes": {"optim.lr": [0.1]}}}}]
)
def test_no_commands_for_a_tested_or_unfinished_ranking_or_a_single_recipe(finish_campaign, capsys, changes):
    assert not find_commands(run(capsys, "collect", finish_campaign(**changes).folder))
