"""A user's config folder, callback and optimizer, for the tests of Hydra's settings."""

import json
import sys
from pathlib import Path

import pytest

MODULES = {
    "lab_callbacks": """
import json, logging, os, sys
from hydra.core.hydra_config import HydraConfig
from hydra.experimental.callback import Callback
from hydra.utils import to_absolute_path

class Recorder(Callback):
    jobs = 0
    def record(self, event, **fields):
        with open(to_absolute_path("events.jsonl"), "a") as file:
            print(json.dumps({"event": event, **fields}), file=file)
    def on_run_start(self, config, **kwargs):
        logging.getLogger("lab").info("before the claim")
        self.record("run_start", torch="torch" in sys.modules, variable=os.environ.get("LAB"))
    def on_job_start(self, config, task_function, **kwargs):
        self.jobs += 1
        hydra = HydraConfig.get()
        self.record(
            "job_start", cwd=os.getcwd(), output_dir=hydra.runtime.output_dir, num=hydra.job.get("num"),
            name=hydra.job.name, variable=os.environ.get("LAB"), token=os.environ.get("LAB_TOKEN"), jobs=self.jobs,
            dirname=hydra.job.override_dirname, level=logging.getLogger("lab").getEffectiveLevel(),
            note=config.get("note"), sweep_dir=hydra.sweep.dir,
        )
    def on_job_end(self, config, job_return, **kwargs):
        value = job_return._return_value
        self.record(
            "job_end", status=job_return.status.name, output_dir=HydraConfig.get().runtime.output_dir,
            value=type(value).__name__ if isinstance(value, BaseException) else value,
        )
    def on_run_end(self, config, job_return, **kwargs):
        self.record("run_end", status=job_return.status.name)
""",
    "lab_optimizer": """
import os, pathlib, torch
from hydra.core.hydra_config import HydraConfig

class Writer(torch.optim.SGD):
    def __init__(self, params, lr):
        super().__init__(params, lr=lr)
        self.file = pathlib.Path(HydraConfig.get().runtime.output_dir, "rank" + os.environ.get("RANK", "0"))
        self.file.touch()
        self.steps = 0
    def step(self):
        self.steps += 1
        if self.steps == 2:
            import lab_lazy
        self.file.write_text(f"{os.getcwd()} {os.environ.get('LAB')}")
        super().step()
""",
    "lab_lazy": "",
}
RECORDER = "+hydra.callbacks.recorder._target_=lab_callbacks.Recorder"


@pytest.fixture
def lab(micro, tmp_path, monkeypatch):
    """Enter a user's project directory; return the overrides of a short run in `runs/micro`, with relative paths."""
    monkeypatch.chdir(tmp_path)
    Path("conf/experiment").mkdir(parents=True)
    for name, source in MODULES.items():
        Path(f"{name}.py").write_text(source)
    settings = dict(override.split("=", 1) for override in micro)
    Path("cache").symlink_to(settings["data.cache_dir"])
    settings |= {"data.cache_dir": "cache", "run.output_dir": "runs", "training.total_tokens": 560}
    yield [f"{key}={value}" for key, value in settings.items()]
    for name in MODULES:
        sys.modules.pop(name, None)


def write_experiment(text):
    """Write an experiment file and return the arguments that select it."""
    Path("conf/experiment/lab.yaml").write_text(f"# @package _global_\n{text}")
    return ["--config-dir=conf", "experiment=lab"]


def read_events(name=None):
    events = map(json.loads, Path("events.jsonl").read_text().splitlines())
    return [event for event in events if name in (None, event["event"])]
