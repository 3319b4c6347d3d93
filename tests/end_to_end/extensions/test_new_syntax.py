"""The user's code may use `lazy` imports and deferred annotations."""

import pytest

from llama_c4.config.instantiate import has_relative_rate
from llama_c4.runtime.user_code import snapshot
from llama_c4.runtime.user_code.syntax import IGNORED_FIELDS, hash_source
from tests.end_to_end.extensions.callback_project import CallbackProject, find_log_lines, read_column, use
from tests.end_to_end.extensions.lab import ACCEPT, read_loss

LAZY_CALLBACK = """
from pathlib import Path
lazy import absent_library
lazy import statistics
lazy from helper import read_gain

class Mine:
    def on_update_end(self, run):
        if run.step == 1:
            Path("gain.py").write_text("GAIN = 22")
        run.log({"gain": statistics.mean([read_gain()])})
"""
LIBRARY_CALLBACK = """
lazy import statistics

class Mine:
    def on_update_end(self, run):
        run.log({"gain": statistics.mean([1, 3])})
"""
ANNOTATED = """
import torch
lazy from absent_library import Absent

class Callback:
    def on_update_end(self, run: Unknown) -> Absent:
        pass

class Optimizer(torch.optim.SGD):
    def __init__(self, params: Absent, lr: Unknown = 1, weight_decay=0):
        super().__init__(params, lr, weight_decay=weight_decay)
    def step(self, closure: Unknown = None):
        return super().step(closure)

class Loss(torch.nn.Module):
    def forward(self, logits: Unknown):
        return 1e-3 * logits.square().mean(-1)

def schedule(step: Unknown):
    return 1.0

def rule(workers: Unknown):
    workers.local_step()
    workers.params.copy_(workers.mix(workers.params))
"""
NESTED_FUNCTION = """
class Mine:
    rule = None
    def on_update_end(self, run):
        if run.step == 2:
            gain = 0.9
            self.rule = lambda p: p.data.mul_(gain)
        for p in run.model.parameters() if self.rule else ():
            self.rule(p)
"""
COUNTER = """
import math
class Mine:
    count = 0
    def on_update_end(self, run):
        self.count += 1
        run.log({"number": self.count})
"""


@pytest.fixture
def project(lab, micro_cache):
    return CallbackProject(lab, micro_cache)


def test_lazy_imports_run_the_recorded_code_and_resume(project):
    project.lab.write("mine.py", LAZY_CALLBACK)
    project.lab.write("helper.py", "lazy import gain\ndef read_gain(): return gain.GAIN")
    project.lab.write("gain.py", "GAIN = 1")
    callback = use("mine.Mine", trains=True)
    project.stop("run", *callback)
    project.lab.write("gain.py", "GAIN = 1")
    assert read_column(project.train("run", *callback), "gain") == [1] * 8


def test_callback_of_an_installed_library_resumes_with_lazy_imports(project):
    project.lab.write("lazy_library.py", LIBRARY_CALLBACK)
    project.lab.write("lazy_library-1.dist-info/METADATA", "Name: lazy_library\nVersion: 1\n")
    project.lab.write("lazy_library-1.dist-info/RECORD", "lazy_library.py,,\n")
    folder = project.train_in_parts("run", *use("lazy_library.Mine", trains=True))
    assert read_column(folder, "gain") == [2] * 8


def test_default_rate_is_read_despite_an_unknown_annotation(lab):
    lab.write("mine.py", ANNOTATED)
    assert has_relative_rate("optim", "mine.Optimizer")


@pytest.mark.slow
@pytest.mark.parametrize(
    "overrides",
    [
        [*use("mine.Callback"), "optim._target_=mine.Optimizer", "+aux_losses.z._target_=mine.Loss"],
        ["lr_schedule._target_=mine.schedule", "~lr_schedule.warmup_steps"],
        ["topology=custom", "topology.num_workers=2", "topology.rule._target_=mine.rule"],
    ],
)
def test_annotations_need_not_exist_at_run_time(project, overrides):
    project.lab.write("mine.py", ANNOTATED)
    assert read_loss(project.train("run", *overrides)) > 0


@pytest.mark.slow
def test_function_from_training_survives_other_bytecode_or_stops_the_resume(project):
    project.lab.write("mine.py", NESTED_FUNCTION)
    callback = use("mine.Mine", trains=True)
    expected = read_loss(project.train("whole", *callback))
    project.stop("parts", *callback)

    project.lab.edit("mine.py", "gain", "factor")
    project.lab.edit("mine.py", "mul_(factor)", "mul_(other=factor)")
    project.train("parts", *callback, ACCEPT, code=2)
    assert "callbacks.mine.rule" in project.lab.output
    project.lab.edit("mine.py", "factor", "gain")
    assert read_loss(project.train("parts", *callback, ACCEPT)) == expected


def test_observer_of_0_23_on_python_3_15_continues(project, monkeypatch):
    project.lab.write("mine.py", COUNTER)
    ignored_fields = tuple(name for name in IGNORED_FIELDS if name != "is_lazy")
    with monkeypatch.context() as patch:
        patch.setattr(snapshot, "hash_source", lambda source: hash_source(source, ignored_fields))
        project.stop("run", *use("mine.Mine"))
    project.stop("run", *use("mine.Mine"), sequences=22)
    folder = project.train("run", *use("mine.Mine"))
    assert not find_log_lines(folder, "afresh")
    assert read_column(folder, "number") == list(range(1, 9))
