"""Invariants of copies along one history of sweeps, campaigns, restarts and edits, with a seeded choice of rates.

After each step:

* The report, the export and `curves()` count the same runs, and no training twice.
* No recipe pools two optimizers that differ.
* A campaign has the losses and promotions that the current code gives, or it refuses to start. It may have a faulty
  node's loss, but not after that run was restarted.
* The advice to add seeds trains nothing that exists.
"""

import json
import os
import random
import re
import shlex
import shutil
from pathlib import Path
from typing import NamedTuple

import pytest

import llama_c4
from llama_c4.commands.main import main
from llama_c4.config.stored import load_config
from llama_c4.launch.campaign import jobs
from llama_c4.launch.campaign.results import read_results, write_results
from llama_c4.storage.checkpoint.paths import is_archived_run
from tests.micro_run import BUDGET, DATA, SHAPE
from tests.user_project import open_project

pytestmark = pytest.mark.slow

DEPTHS = {"small": 1, "large": 2}
OPTIMIZER = """
import os
import torch

class Sign(torch.optim.Optimizer):
    def __init__(self, params, lr):
        super().__init__(params, {{"lr": lr}})

    @torch.no_grad()
    def step(self, closure=None):
        factor = {factor} * float(os.environ["NODE_FACTOR"])
        for group in self.param_groups:
            for {name} in group["params"]:
                {name}.sub_({name}.grad.sign(), alpha=factor * group["lr"])
"""


class Training(NamedTuple):
    """What determines a loss on a healthy node."""

    factor: float
    depth: int
    rate: float
    seed: int


class History:
    """Runs commands in outputs/, and records how each distinct training was made."""

    def __init__(self, project, settings, capsys, monkeypatch):
        self.project = project
        self.settings = settings
        self.capsys = capsys
        self.monkeypatch = monkeypatch
        self.factor = None
        self.trainings = {}  # the bytes of metrics.jsonl, which has timings → its training
        self.faulty = set()

    def run(self, *arguments, exit_code=0):
        self.capsys.readouterr()
        assert main(list(map(str, arguments))) == exit_code
        return "".join(self.capsys.readouterr())

    def edit_optimizer(self, *, factor, name):
        self.factor = factor
        self.project.write("mine.py", OPTIMIZER.format(factor=factor, name=name))
        self.project.forget()

    def sweep(self, folder, rates, *arguments, is_faulty=False):
        self.monkeypatch.setenv("NODE_FACTOR", "0.5" if is_faulty else "1")
        rate_list = ",".join(map(str, rates))
        self.run("train", "-m", *self.settings, "runtime.seed=1", f"optim.lr={rate_list}", folder, *arguments)
        self.monkeypatch.setenv("NODE_FACTOR", "1")
        new_records = self.register()
        if is_faulty:
            self.faulty.update(new_records)
        self.check_readers()

    def start_campaign(self, folder, rates, *arguments, exit_code=0):
        stages = {name: {"overrides": [f"model.num_layers={depth}"]} for name, depth in DEPTHS.items()}
        stages["small"] |= {"axes": {"optim.lr": sorted(rates)}, "promote": {"top": 2}}
        Path("c.yaml").write_text(json.dumps({"name": "c", "overrides": self.settings, "seeds": [1], "stages": stages}))
        command = ["campaign", "c.yaml", "hydra/launcher=debug", "--folder", folder]
        return self.run(*command, *arguments, exit_code=exit_code)

    def campaign(self, name, rates, *arguments):
        """Run a campaign, check the invariants, and return the number of runs that it trained."""
        folder = Path("outputs", name)
        self.start_campaign(folder, rates, *arguments)
        num_trained = len(self.register())

        small, large = json.loads((folder / "comparison.json").read_text())["stages"]
        present = {read_records(path) for path in list_runs("outputs") if path.parts[1].startswith("sweep")}
        for entry in (*small["runs"], *large["runs"]):
            records = read_records(folder / entry["run"])
            assert self.trainings[records].factor == self.factor
            assert records not in self.faulty or records in present
        best_first = sorted(small["runs"], key=lambda entry: entry["loss"])
        assert [entry["recipe"] for entry in large["runs"]] == [entry["recipe"] for entry in best_first[:2]]
        self.check_readers()
        return num_trained

    def add_seeds(self, name):
        """Follow the advice of `status`, and return the number of runs that it trained."""
        known = set(self.trainings.values())
        for command in re.findall(r"llama-c4 (train -m .*)", self.run("status", Path("outputs", name))):
            self.run(*shlex.split(command))
        new_records = self.register()
        assert known.isdisjoint(self.trainings[records] for records in new_records)
        self.check_readers()
        return len(new_records)

    def register(self):
        new_records = []
        for path in list_runs("outputs"):
            records = read_records(path)
            if records not in self.trainings:
                config = load_config(path)
                training = Training(self.factor, config.model.num_layers, config.optim.lr, config.runtime.seed)
                self.trainings[records] = training
                new_records.append(records)
        return new_records

    def check_readers(self):
        shutil.rmtree("export", ignore_errors=True)
        self.run("export", "outputs", "--as", "dataset", "--to", "export")
        num_runs = len(Path("export/runs.jsonl").read_text().splitlines())
        assert (llama_c4.curves("outputs").kind == "final_validation").sum() == num_runs
        assert int(re.findall(r"cost\W+(\d+) run", self.run("report", "outputs"))[-1]) == num_runs
        assert re.search(rf"^{num_runs} done", self.run("status", "outputs"), flags=re.MULTILINE)

        distinct = {read_records(path) for path in list_runs("outputs")}
        assert len({self.trainings[records] for records in distinct}) <= num_runs <= len(distinct)
        for line in Path("export/recipes.jsonl").read_text().splitlines():
            paths = [Path("outputs", name) for name in json.loads(line)["runs"]]
            assert len({self.trainings[read_records(path)].factor for path in paths}) == 1


def list_runs(folder):
    return [path.parent for path in Path(folder).rglob("result.json") if not is_archived_run(path.parent)]


def read_records(run_dir):
    return (run_dir / "metrics.jsonl").read_bytes()


def read_losses(folder):
    stages = json.loads(Path(folder, "comparison.json").read_text())["stages"]
    return [[(run["label"], run["loss"]) for run in stage["runs"]] for stage in stages]


@pytest.fixture
def history(micro_cache, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(jobs, "write_report", lambda campaign: write_results(campaign, read_results(campaign)))
    budget = ["training.total_tokens=256", "training.epoch_tokens=256", "lr_schedule=constant"]
    settings = [*SHAPE, *DATA, *BUDGET, *budget, f"data.cache_dir={micro_cache}", "runtime.threads=1"]
    with open_project(tmp_path / "project") as project:
        os.chdir(tmp_path)  # the project restores it
        yield History(project, [*settings, "optim._target_=mine.Sign"], capsys, monkeypatch)


def test_the_invariants_hold_through_a_restart_and_a_refused_accept(history):
    first, second, third = random.Random(0).sample([0.002, 0.005, 0.01, 0.03], 3)
    reuse = ["--reuse", "outputs"]
    accept = "run.code_change=accept"

    history.edit_optimizer(factor=20, name="p")
    history.sweep("run.output_dir=outputs/sweep-bug", [first])
    history.edit_optimizer(factor=1, name="p")
    history.sweep("run.output_dir=outputs/sweep-fixed", [first], is_faulty=True)
    assert history.campaign("early", [first, second], *reuse) == 3

    history.sweep("run.output_dir=outputs/sweep-fixed", [first], "run.on_finished=restart")
    assert history.campaign("restarted", [first, second], *reuse) == 0
    assert history.add_seeds("restarted") == 4
    assert history.campaign("again", [first, second], *reuse) == 0
    assert history.add_seeds("again") == 0

    history.edit_optimizer(factor=1, name="weight")
    error = history.start_campaign("outputs/refused", [first, second, third], *reuse, accept, exit_code=2)
    assert "outputs/sweep-bug/" in error and not Path("outputs/refused").exists()
    assert history.campaign("wider", [first, second, third], "--reuse", "outputs/again", accept) <= 2

    history.start_campaign("scratch", [first, second, third])
    assert read_losses("outputs/wider") == read_losses("scratch")
