"""Run the real commands of a study, with a formula in place of training."""

import json
import math
import random

import pytest

from llama_c4.commands.main import main
from llama_c4.config.errors import DivergedError, TrainingError
from llama_c4.config.identity import recipe_identity, run_folder
from llama_c4.config.stored import load_config, to_yaml
from llama_c4.launch.campaign.plans import read_plan
from llama_c4.launch.tasks import measure_size
from llama_c4.tuning.presentation.results_json import results_to_json
from tests.micro_run import DATA, SHAPE


class Lab:
    """Studies in the working directory.

    Attributes:
        trained: The config of every run that has trained to its end, in order.
        best_rates: Optimizer → its best learning rate at the hidden size 16.
        best_decay: The best weight decay. A decay of 0 is as good.
        fails: Given a config, decides whether its run fails.
        diverges: Given a config, decides whether its run diverges.
    """

    def __init__(self, cache_dir):
        self.base = [*SHAPE, *DATA, f"data.cache_dir={cache_dir}", "runtime=cpu", "optim.lr=0.01"]
        self.base += ["training.total_tokens=1024", "training.batch_tokens=128", "lr_schedule.warmup_steps=0"]
        self.base += ["evaluation.subset_blocks=16", "runtime.seed=1,2"]
        self.trained = []
        self.best_rates = {"adamw": 0.01, "sgd": 0.02, "muon": 0.013}
        self.best_decay = 0.1
        self.fails = lambda config: False
        self.diverges = lambda config: False

    def start(self, *arguments, folder="study"):
        """Run `tune` with all settings of a study, and return its exit code."""
        return self.tune(*self.base, *arguments, "--search", "optim.lr=0.005:0.04", folder=folder)

    def tune(self, *arguments, folder="study"):
        return main(["tune", *arguments, *(["--folder", folder] if folder else [])])

    def grow(self, *arguments, folder="study"):
        """Run `tune`, which must succeed, and return the configs that it has trained."""
        num_before = len(self.trained)
        assert self.tune(*arguments, folder=folder) == 0
        return self.trained[num_before:]

    def train(self, folder, round_name, index):
        config = load_config(folder / read_plan(folder, round_name)[index].config)
        run_dir = run_folder(config)
        run_dir.mkdir(parents=True, exist_ok=True)
        (run_dir / "config.yaml").write_text(to_yaml(config))
        if self.fails(config):
            (run_dir / "status.json").write_text(
                json.dumps({"state": "failed", "run_id": "a", "message": "out of memory"})
            )
            raise TrainingError("out of memory")
        if self.diverges(config):
            (run_dir / "status.json").write_text(json.dumps({"state": "diverged", "run_id": "a", "message": "NaN"}))
            raise DivergedError("NaN")
        identity = recipe_identity(config)
        tokens, parameters = measure_size(config)
        best_rate = self.best_rates[config.optim.name] * (config.model.hidden_size / 16) ** -0.4
        excess = 0.05 * math.log(config.optim.lr / best_rate) ** 2
        excess += 0.05 * math.log((config.optim.weight_decay or self.best_decay) / self.best_decay) ** 2
        loss = 3 + 20 * tokens**-0.4 + excess + random.Random(identity).gauss(0, 0.002)
        result = {"status": "finished", "loss": loss, "recipe_identity": identity, "num_parameters": parameters}
        (run_dir / "result.json").write_text(json.dumps({**result, "total_targets": tokens}))
        (run_dir / "status.json").write_text(json.dumps({"state": "finished", "run_id": identity}))
        self.trained.append(config)
        return 0


@pytest.fixture
def lab(micro_cache, tmp_path, monkeypatch):
    """A `Lab`. Its reports hold only the results as JSON, because figures and presets are slow."""
    lab = Lab(micro_cache)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("llama_c4.tuning.jobs.train_slot", lab.train)
    monkeypatch.setattr("llama_c4.tuning.presentation.report.format_preset", lambda *_, comment: comment)
    monkeypatch.setattr(
        "llama_c4.tuning.presentation.report.write_report",
        lambda results, out: out.write_text(json.dumps(results_to_json(results))),
    )
    return lab
