"""A user's model and optimizer in a project folder, and a command line that runs in the test's process."""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from llama_c4.commands.main import main
from llama_c4.launch import local
from llama_c4.launch.paths import jobs_folder
from llama_c4.runtime.folder_lock import FolderLock
from tests.micro_run import DATA
from tests.user_project import Project, open_project

MODEL = """
from dataclasses import dataclass

from torch import nn

@dataclass
class Options:
    bias: bool = True

class Net(nn.Module):
    def __init__(self, vocab_size: int, width: int = 8, act=None, options: Options = None):
        super().__init__()
        self.embed, self.act, self.head = nn.Embedding(vocab_size, width), act, nn.Linear(width, vocab_size)

    def forward(self, tokens):
        from lab_scale import SCALE

        hidden = self.embed(tokens)
        return SCALE * self.head(self.act(hidden) if self.act else hidden)

def make(vocab_size: int):
    return Net(vocab_size)
"""
OPTIMIZER = """
import torch

class Plain(torch.optim.SGD):
    def __init__(self, params, lr, weight_decay=0.0):
        super().__init__(params, lr=lr * 1.0)
"""
BUDGET = ["training.total_tokens=256", "training.epoch_tokens=256", "training.batch_tokens=64"]
ACCEPT, RESTART = "run.code_change=accept", "run.code_change=restart"
DETACHED = ["hydra/launcher=submitit_local", "hydra.launcher.detach=true"]


class Lab(Project):
    """A project with `lab_model.Net` and `lab_optim.Plain`.

    Attributes:
        base: The overrides of a four-update run of the model.
        output: What the last command printed or logged.
    """

    def __init__(self, path: Path, cache: Path, request: pytest.FixtureRequest) -> None:
        super().__init__(path)
        self._capsys, self.output = request.getfixturevalue("capsys"), ""
        self.write("lab_model.py", MODEL)
        self.write("lab_scale.py", "SCALE = 1.0\n")
        self.write("lab_optim.py", OPTIMIZER)
        self.base = ["model._target_=lab_model.Net", "model.vocab_size=64", "model.context_length=16", *DATA, *BUDGET]
        self.base += [f"data.cache_dir={cache}", "lr_schedule.warmup_steps=1", "evaluation.subset_blocks=4"]
        self.base += ["runtime=cpu", "runtime.threads=1", "logging.progress=off", "training.micro_batch_size=4"]

    def run(self, *args: str, code: int = 0) -> str:
        """Run `llama-c4`, check its exit code, and return its standard output."""
        self._capsys.readouterr()
        exit_code = main(list(args))
        captured = self._capsys.readouterr()
        self.output = captured.out + captured.err
        assert exit_code == code, self.output
        return str(captured.out)

    def train(self, *overrides: str, code: int = 0) -> str:
        """Run `llama-c4 train` with the base overrides."""
        return self.run("train", *self.base, *overrides, code=code)


class Queue:
    """Keeps detached local jobs pending, by holding their driver's lock, until `drain` runs them."""

    def __init__(self):
        self.locks = {}

    def hold(self, folder):
        self.locks[folder] = self.locks.get(folder) or FolderLock(jobs_folder(folder))

    def drain(self):
        folder, lock = self.locks.popitem()
        lock.release()
        local.main([str(folder)])
        return folder


@contextmanager
def open_lab(tmp_path: Path, cache: Path, request: pytest.FixtureRequest) -> Iterator[Lab]:
    with open_project(tmp_path / "project") as project:
        yield Lab(project.path, cache, request)


def read_loss(folder: Path) -> float:
    return float(json.loads((folder / "result.json").read_text())["loss"])
