"""A continuing callback's `on_train_start` sees the weights and the random numbers of its first call."""

import shutil
from contextlib import contextmanager

import pytest
from torch import nn

from llama_c4.trainer.callbacks.runner import CallbackRunner
from llama_c4.trainer.callbacks.starts import CallbackStarts
from tests.end_to_end.extensions.callback_project import (
    KEEP_CHECKPOINTS,
    CallbackProject,
    read_column,
    read_records,
    use,
)
from tests.end_to_end.extensions.lab import read_loss

SOURCE = """
import random

import numpy as np
import torch

class Witness:
    def on_train_start(self, run):
        norm = sum(p.norm().item() for p in run.model.parameters())
        with open("calls.txt", "a") as file:
            print(norm, random.random(), np.random.rand(), torch.rand(()).item(), file=file)
        run.log("initial_norm", norm)

    def on_update_end(self, run):
        run.log("step", run.step)

class Cap:
    def on_train_start(self, run):
        self.limits = [1.02 * p.norm().item() for p in run.model.parameters()]

    @torch.no_grad()
    def on_update_end(self, run):
        for p, limit in zip(run.model.parameters(), self.limits):
            p.mul_(min(1, limit / p.norm().item()))

class Subset:
    def on_train_start(self, run):
        self.active = random.sample([name for name, _ in run.model.named_parameters()], 4)

    def on_before_optimizer_step(self, run):
        for name, p in run.model.named_parameters():
            if name not in self.active:
                p.grad = None

class Rescale:
    @torch.no_grad()
    def on_train_start(self, run):
        for p in run.model.parameters():
            p.mul_(2)
"""
DECAY = ["lr_schedule=wsd", "lr_schedule.warmup_steps=2", "lr_schedule.decay_fraction=0.4"]
both_kinds = pytest.mark.parametrize("trains", [False, True], ids=["observer", "training"])


@pytest.fixture
def project(lab, micro_cache):
    lab.write("mine.py", SOURCE)
    return CallbackProject(lab, micro_cache)


def read_calls(project):
    """Read what each call of `Witness.on_train_start` has seen: the weights' norm and three random numbers."""
    return [line.split() for line in (project.lab.path / "calls.txt").read_text().splitlines()]


def build_model(seed):
    """Build a model whose only weight is its seed."""
    model = nn.Linear(1, 1, bias=False)
    nn.init.constant_(model.weight, seed)
    return model


@pytest.mark.parametrize(
    ("has_source", "sequences", "first_weight"),
    [(False, 0, 1), (True, 0, 5), (False, 8, 5), (True, 8, 5)],
    ids=["from the seed", "init_from", "added later", "added after init_from"],
)
def test_first_weights_are_stored_unless_the_seed_builds_them(has_source, sequences, first_weight):
    calls = []

    def start(weight, position, saved):
        model = build_model(weight)

        def witness(seed, first_position):
            calls.append((model.weight.item(), seed, first_position))

        starts = CallbackStarts(model, build_model, seed=1, has_source=has_source)
        starts.call({"witness": witness}, saved, ["witness"] if saved else [], position)
        assert model.weight.item() == weight
        return starts.list_records(["witness"])

    records = start(first_weight, sequences, [])
    records = start(7, 16, records)
    records = start(9, 24, records)
    assert calls == [(first_weight, 1, sequences)] * 3
    assert (records[0]["weights"] is None) == (first_weight == 1)


@pytest.mark.slow
@both_kinds
def test_a_resume_repeats_the_first_call_and_drops_what_it_logs(project, trains):
    folder = project.train_in_parts("run", *use("mine.Witness", trains=trains))
    first, repeated = read_calls(project)
    assert repeated == first
    assert [row["update"] for row in read_records(folder) if "initial_norm" in row] == [0]
    assert read_column(folder, "step") == list(range(1, 9))


@pytest.mark.slow
@both_kinds
def test_a_branch_repeats_the_first_call_of_its_parent(project, trains):
    witness = use("mine.Witness", trains=trains)
    trunk = project.train("trunk", *witness, KEEP_CHECKPOINTS)
    branch = project.branch("branch", trunk, *witness, "optim.lr=0.02")
    first, repeated = read_calls(project)
    assert repeated == first
    assert not read_column(branch, "initial_norm")


@pytest.mark.slow
@both_kinds
def test_checkpoints_hold_the_first_weights_after_init_from(project, trains):
    source = project.train("source")
    overrides = [*use("mine.Witness", trains=trains), f"training.init_from={source}"]
    project.stop("run", *overrides)
    shutil.rmtree(source)
    project.train("run", *overrides)
    first, repeated = read_calls(project)
    assert repeated == first


@pytest.mark.slow
def test_checkpoints_hold_the_first_weights_of_an_observer_that_was_added_later(project):
    project.stop("run", sequences=6)
    folder = project.train_in_parts("run", *use("mine.Witness"))
    project.train("fresh", *use("mine.Witness"))
    first, repeated, untrained = read_calls(project)
    assert repeated == first and first[0] != untrained[0]
    assert [row["update"] for row in read_records(folder) if "initial_norm" in row] == [1]


@pytest.mark.slow
def test_a_repeated_call_sees_the_change_of_an_earlier_callback_which_applies_once(project):
    overrides = [*use("mine.Rescale", "first", trains=True), *use("mine.Witness")]
    whole = project.train("whole", *overrides)
    parts = project.train_in_parts("parts", *overrides)
    expected, first, repeated = read_calls(project)
    assert repeated == first == expected
    assert read_loss(parts) == read_loss(whole)


@pytest.mark.slow
def test_a_branch_keeps_a_cap_from_the_initial_weights(project):
    cap = use("mine.Cap", trains=True)
    scratch = project.train("scratch", *cap, *DECAY)
    trunk = project.train("trunk", *cap, "lr_schedule=constant", KEEP_CHECKPOINTS)
    assert read_loss(project.branch("branch", trunk, *cap, *DECAY)) == read_loss(scratch) != read_loss(trunk)


@pytest.mark.slow
def test_a_resume_keeps_the_drawn_layers(project):
    subset = use("mine.Subset", trains=True)
    assert read_loss(project.train_in_parts("parts", *subset)) == read_loss(project.train("whole", *subset))


@contextmanager
def save_as_version_0_22():
    """Write checkpoints without a record of the first calls."""
    state_dict = CallbackRunner.state_dict

    def save_earlier_state(runner):
        state = state_dict(runner)
        del state["starts"]
        for group in state["memory"]["rates"]:
            group["rate"].pop()
        return state

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(CallbackRunner, "state_dict", save_earlier_state)
        yield


@pytest.mark.slow
def test_an_earlier_checkpoint_without_first_weights_is_not_edited_twice(project):
    source = project.train("source")
    overrides = [*use("mine.Rescale", trains=True), f"training.init_from={source}"]
    with save_as_version_0_22():
        project.stop("run", *overrides)
    assert read_loss(project.train("run", *overrides)) == read_loss(project.train("whole", *overrides))


@pytest.mark.slow
def test_a_branch_of_an_earlier_checkpoint_gets_the_first_weights_from_its_parents_seed(project):
    witness = use("mine.Witness", trains=True)
    with save_as_version_0_22():
        trunk = project.train("trunk", *witness, KEEP_CHECKPOINTS)
    project.branch("branch", trunk, *witness, "optim.lr=0.02")
    first, repeated = read_calls(project)
    assert repeated == first


@pytest.mark.slow
def test_an_observer_that_starts_afresh_keeps_what_its_first_call_logs(project):
    project.stop("run", *use("mine.Witness"))
    project.lab.edit("mine.py", '"calls.txt"', '"later_calls.txt"')
    assert len(read_column(project.train("run", *use("mine.Witness")), "initial_norm")) == 2
