"""`run.debug` and HYDRA_FULL_ERROR."""

import os
import pty
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from llama_c4.config.errors import ConfigError
from llama_c4.config.stored import load_config
from llama_c4.log import log_once
from llama_c4.run.final_loss import read_loss
from tests.end_to_end.extensions.lab import Lab, open_lab
from tests.tiers import release_after_first_case

pytestmark = pytest.mark.slow

CODE = """
import torch
from torch import nn

class Net(nn.Module):
    def __init__(self, vocab_size, fails="", stops=False):
        super().__init__()
        self.embed, self.head = nn.Embedding(vocab_size, 8), nn.Linear(8, vocab_size)
        self.fails, self.stops = fails, stops
        if fails == "constructor":
            raise KeyError("broken")

    def forward(self, tokens):
        if self.training:
            print("forward of", len(tokens))
        if self.stops:
            breakpoint()
        if self.fails == "forward":
            raise KeyError("broken")
        return self.head(nn.functional.dropout(self.embed(tokens), 0.1, self.training))

class Descent(torch.optim.SGD):
    def step(self):
        print("optimizer step")
        super().step()

class Broken(torch.optim.SGD):
    def step(self):
        raise KeyError("broken")
"""
FAILURES = [
    ("model.fails=constructor", "__init__"),
    ("model.fails=forward", "forward"),
    ("optim._target_=lab_debug.Broken", "step"),
]


@pytest.fixture
def lab(tmp_path: Path, micro_cache: Path, request: pytest.FixtureRequest) -> Iterator[Lab]:
    with open_lab(tmp_path, micro_cache, request) as opened:
        opened.write("lab_debug.py", CODE)
        opened.base += ["model._target_=lab_debug.Net", "optim._target_=lab_debug.Descent", "optim.weight_decay=0"]
        yield opened


def test_user_code_sees_only_real_batches_and_the_result_is_that_of_an_eager_run(lab: Lab) -> None:
    output = lab.train("run.debug=true", "run.output_dir=debug", "runtime.compile=true", "logging.progress=bar")
    assert (output.count("forward of"), output.count("optimizer step")) == (4, 4)
    assert "runtime.compile=false" in output and "\x1b" not in output
    assert lab.train().count("optimizer step") > 4
    (debugged,), (normal,) = Path("debug").iterdir(), Path("outputs").iterdir()
    assert (debugged.name, read_loss(debugged)) == (normal.name, read_loss(normal))
    assert load_config(debugged).runtime.compile is True


@release_after_first_case
@pytest.mark.parametrize("flags", [[], ["-m"]], ids=["single", "sweep"])
@pytest.mark.parametrize(("override", "function"), FAILURES)
def test_errors_show_the_users_frame(
    lab: Lab, monkeypatch: pytest.MonkeyPatch, flags: list[str], override: str, function: str
) -> None:
    code = 1 if flags and function == "forward" else 2  # only a job finds that error
    monkeypatch.delenv("HYDRA_FULL_ERROR", raising=False)
    lab.train(*flags, override, code=code)
    assert "Traceback" not in lab.output
    monkeypatch.setenv("HYDRA_FULL_ERROR", "1")
    log_once.cache_clear()
    lab.train(*flags, override, code=code)
    assert f', in {function}\n    raise KeyError("broken")' in lab.output
    with pytest.raises(KeyError) as raised:
        lab.train(*flags, override, "run.debug=true")
    assert raised.traceback[-1].name == function


def test_an_error_without_a_cause_is_reraised_too(lab: Lab) -> None:
    with pytest.raises(ConfigError, match="missing"):
        lab.train("run.debug=true", "optim.groups.a.pattern=missing", "optim.groups.a.lr=1")


@pytest.mark.parametrize("overrides", [["runtime.processes=2"], ["-m", "hydra/launcher=local"]])
def test_debugging_without_a_terminal_is_rejected(lab: Lab, overrides: list[str]) -> None:
    lab.train("run.debug=true", *overrides, code=2)
    assert "run.debug=true" in lab.output and not Path("outputs").exists()


def test_breakpoint_and_post_mortem_on_a_terminal(lab: Lab, warm_python: Path) -> None:
    overrides = [*lab.base, "logging.progress=auto", "run.debug=true", "model.stops=true", "model.fails=forward"]
    command = [warm_python, "-u", "-m", "pdb", "-c", "continue", "-m", "llama_c4", "train", *overrides]
    answers = ["p 'at breakpoint', len(tokens)", "continue", "p 'post mortem', len(tokens)", "import os; os._exit(0)"]
    (terminal, child), output, num_answered = pty.openpty(), "", 0
    environment = os.environ | {"TERM": "xterm", "PYTHON_BASIC_REPL": "1"}  # pdb's line editor also hides the cursor
    with subprocess.Popen(command, stdin=child, stdout=child, stderr=child, env=environment):
        os.close(child)
        with os.fdopen(terminal, "r+b", buffering=0) as file, suppress(OSError):  # raised when the child has exited
            while chunk := file.read(4096):
                output += chunk.decode(errors="replace")
                if output.count("(Pdb) ") > num_answered:
                    file.write(f"{answers[num_answered]}\n".encode())
                    num_answered += 1
    assert "('at breakpoint', 4)" in output and "('post mortem', 4)" in output, output
    assert output.count("forward of") == 1 and "\x1b[?25l" not in output  # a progress bar hides the cursor
