"""A job of a sweep or a study does not inherit the class and module data of the previous job's callbacks."""

import sys
from pathlib import Path

import pytest

import llama_c4
from tests.end_to_end.extensions.callback_project import CallbackProject, read_column, use
from tests.end_to_end.extensions.lab import read_loss

pytestmark = pytest.mark.slow

SOURCE = """
import torch

count = 0
losses = []
slow = {}
total = torch.zeros(())

class Base:
    steps = []

class Collector(Base):
    def on_update_end(self, run):
        global count, created
        count += 1
        created = globals().get("created", 0) + 1
        losses.append(run.metrics["loss"])
        total.add_(1)
        self.steps.append(run.step)
        Collector.calls = getattr(Collector, "calls", 0) + 1
        run.log({"number": count, "created": created, "list": len(losses), "tensor": total.item()})
        run.log({"base": len(self.steps), "class": Collector.calls})

class Failing(Collector):
    def on_validation_end(self, run):
        if run.config.runtime.seed == 1:
            raise RuntimeError("a bug")

class Lookahead:
    @torch.no_grad()
    def on_update_end(self, run):
        for name, p in run.model.named_parameters():
            average = slow.setdefault(name, p.clone())
            if run.step % 4 == 0:
                p.copy_(average.lerp_(p, 0.5))

def ramped_z_loss(logits):
    global count
    count += 1
    return 0.01 * count * logits.logsumexp(-1).square()
"""
PLACES = ["number", "created", "list", "tensor", "base", "class"]
BY_SEED = "seed${runtime.seed}"
both_kinds = pytest.mark.parametrize("trains", [False, True], ids=["observer", "training"])


@pytest.fixture
def project(lab, micro_cache):
    lab.write("mine.py", SOURCE)
    return CallbackProject(lab, micro_cache)


def assert_counts_from_one(folder):
    assert {place: read_column(folder, place) for place in PLACES} == {place: list(range(1, 9)) for place in PLACES}


@both_kinds
def test_each_job_of_a_sweep_starts_from_the_imported_values(project, trains):
    project.train(BY_SEED, "-m", *use("mine.Collector", trains=trains), "runtime.seed=1,2")
    assert_counts_from_one(project.folder("seed1"))
    assert_counts_from_one(project.folder("seed2"))


def test_a_failed_job_leaves_nothing_to_the_next(project):
    project.train(BY_SEED, "-m", *use("mine.Failing"), "runtime.seed=1,2", code=1)
    assert_counts_from_one(project.folder("seed2"))


@pytest.mark.parametrize(
    "overrides",
    [use("mine.Lookahead", trains=True), ["+aux_losses.z._target_=mine.ramped_z_loss"]],
    ids=["callback", "auxiliary loss"],
)
def test_the_second_job_of_a_sweep_has_the_loss_of_that_run_alone(project, overrides):
    alone = project.train("alone", *overrides, "runtime.seed=2")
    project.train(BY_SEED, "-m", *overrides, "runtime.seed=1,2")
    assert read_loss(project.folder("seed2")) == read_loss(alone)


@both_kinds
def test_each_job_of_a_study_starts_from_the_imported_values(project, blank_figures, trains):
    settings = [*project.lab.base, *use("mine.Collector", trains=trains), "runtime.seed=1,2"]
    project.lab.run("tune", *settings, "--search=optim.lr=0.01:0.02", "--no-speedup", "--folder=study")
    folders = [path.parent for path in Path().rglob("metrics.jsonl")]
    assert len(folders) > 1
    for folder in folders:
        assert_counts_from_one(folder)


@both_kinds
def test_the_function_train_leaves_what_a_callback_has_collected(project, trains):
    for name in ("first", "second"):
        llama_c4.train(llama_c4.compose(*project.lab.base, *use("mine.Collector", trains=trains), f"run.name={name}"))
    module = sys.modules["mine"]
    assert module.count == len(module.losses) == len(module.Collector.steps) == 16
