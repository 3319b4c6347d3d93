"""A resume restores all of an observer's memory, or none of it, and an observer never blocks a resume."""

import sys
from pathlib import Path

import pytest

from tests.end_to_end.extensions.callback_project import (
    KEEP_CHECKPOINTS,
    CallbackProject,
    find_log_lines,
    read_column,
    read_records,
    use,
)

pytestmark = pytest.mark.slow

SOURCE = """
import itertools
import pathlib
import time

in_module = 0

class Counter:
    in_class = 0

    def __init__(self, label="a"):
        self.label = label

    def on_train_start(self, run):
        self.in_object = 0
        in_closure = 0

        def count():
            nonlocal in_closure
            in_closure += 1
            return in_closure

        self.count = count

    def on_update_end(self, run):
        global in_module
        in_module += 1
        Counter.in_class += 1
        self.in_object += 1
        run.log({"module": in_module, "class": Counter.in_class, "object": self.in_object, "closure": self.count()})

class WithIterator(Counter):
    def on_train_start(self, run):
        super().on_train_start(run)
        self.colors = itertools.cycle("rgb")

    def on_update_start(self, run):
        self.color = next(self.colors)

class WithLateFile(Counter):
    def __init__(self):
        self.is_open = False

    def on_update_start(self, run):
        if not self.is_open:
            self.file = open(run.folder / "steps.txt", "a")
            self.is_open = True
        print(run.step, file=self.file, flush=True)

class KeepsLastFile(Counter):
    last = None

    def on_validation_end(self, run):
        if self.last is not None:
            self.last.unlink()
        self.last = run.folder / f"own-{run.step}.txt"
        self.last.write_text("weights")

class SavesLastFile(KeepsLastFile, WithLateFile):
    def state_dict(self):
        return {"last": self.last and str(self.last)}

    def load_state_dict(self, state):
        self.last = state["last"] and pathlib.Path(state["last"])

class WithStateDict:
    def __init__(self):
        self.updates = 0

    def on_update_end(self, run):
        self.updates += 1
        run.log("updates", self.updates)

    def state_dict(self):
        return {"steps": self.updates}

    def load_state_dict(self, state):
        self.updates = state["steps"]

class Timer:
    def on_update_start(self, run):
        self.start = time.time()

    def on_update_end(self, run):
        run.log("seconds", time.time() - self.start)
"""
PLACES = ["module", "class", "object", "closure"]
COUNTER = use("mine.Counter")


@pytest.fixture
def project(lab, micro_cache):
    lab.write("mine.py", SOURCE)
    return CallbackProject(lab, micro_cache)


def assert_counts(folder, expected):
    assert {place: read_column(folder, place) for place in PLACES} == dict.fromkeys(PLACES, expected)


def assert_continues(folder, counts=range(1, 9)):
    assert_counts(folder, list(counts))
    assert not find_log_lines(folder, "callbacks.mine: starts afresh")


def assert_starts_afresh(folder, counts=(1, 2, 3, 1, 2, 3, 4, 5), reason=""):
    assert_counts(folder, list(counts))
    (line,) = find_log_lines(folder, "callbacks.mine: starts afresh")
    assert reason in line


def test_all_memory_is_restored_in_each_of_two_resumes(project):
    project.stop("run", *COUNTER, sequences=6)
    assert_continues(project.train_in_parts("run", *COUNTER))


@pytest.mark.parametrize("trains", [False, True])
def test_a_file_may_have_the_name_of_a_standard_module(project, trains):
    project.lab.write("tabnanny.py", SOURCE)  # like sched.py or trace.py, but no library here imports it
    sys.path.insert(0, str(project.lab.path))  # the project restores it
    assert_continues(project.train_in_parts("run", *use("tabnanny.Counter", trains=trains)))


def test_a_new_observer_starts_afresh(project):
    project.stop("run")
    assert_starts_afresh(project.train("run", *COUNTER), counts=range(1, 6))


def test_an_edited_observer_starts_afresh(project):
    project.stop("run", *COUNTER)
    project.lab.edit("mine.py", "self.label = label", "self.label = label.upper()")
    assert_starts_afresh(project.train("run", *COUNTER))


def test_an_observer_with_other_arguments_starts_afresh(project):
    project.stop("run", *use("mine.Counter", label="a"))
    assert_starts_afresh(project.train("run", *use("mine.Counter", label="b")))


def test_an_observer_continues_beside_a_new_and_an_edited_one(project):
    project.lab.write("other.py", SOURCE)
    edited = use("other.Counter", "edited")
    project.stop("run", *COUNTER, *edited)
    project.lab.edit("other.py", "self.label = label", "self.label = label.upper()")
    assert_continues(project.train("run", *COUNTER, *edited, *use("other.Timer", "added")))


@pytest.mark.parametrize(("target", "attribute"), [("WithIterator", "colors"), ("WithLateFile", "file")])
def test_an_observer_starts_afresh_if_a_checkpoint_cannot_hold_a_part_of_it(project, target, attribute):
    assert_starts_afresh(project.train_in_parts("run", *use(f"mine.{target}")), reason=attribute)


def test_a_path_continues_in_its_run_but_not_in_a_branch(project):
    overrides = use("mine.KeepsLastFile")
    trunk = project.train_in_parts("trunk", *overrides, KEEP_CHECKPOINTS)
    assert_continues(trunk)

    branch = project.branch("branch", trunk, *overrides, "optim.lr=0.02")
    assert_starts_afresh(branch, counts=range(1, 5))
    assert sorted(map(str, Path("outputs").glob("*/own-*"))) == ["outputs/branch/own-8.txt", "outputs/trunk/own-8.txt"]


def test_a_path_continues_if_the_run_folder_has_another_spelling(project):
    folder = project.stop("run", *use("mine.KeepsLastFile"))
    project.lab.forget()
    project.lab.run("resume", str(folder.absolute()))
    assert_continues(folder)


def test_a_path_in_a_state_dict_does_not_continue_in_a_branch(project):
    overrides = use("mine.SavesLastFile")
    trunk = project.train("trunk", *overrides, KEEP_CHECKPOINTS)
    branch = project.branch("branch", trunk, *overrides, "optim.lr=0.02")
    assert_starts_afresh(branch, counts=range(1, 5), reason="another run")


def test_an_observer_without_a_path_continues_in_a_branch(project):
    trunk = project.train("trunk", *COUNTER, KEEP_CHECKPOINTS)
    assert_continues(project.branch("branch", trunk, *COUNTER, "optim.lr=0.02"), counts=range(5, 9))


def test_an_edited_state_dict_does_not_block_the_resume(project):
    overrides = use("mine.WithStateDict")
    project.stop("run", *overrides)
    project.lab.edit("mine.py", '"steps"', '"updates"')
    folder = project.train("run", *overrides)
    assert read_column(folder, "updates") == [1, 2, 3, 1, 2, 3, 4, 5]
    assert find_log_lines(folder, "callbacks.mine: starts afresh")


@pytest.mark.parametrize("is_new", [False, True])
def test_a_timer_survives_a_stop_between_its_two_methods(project, is_new):
    timer = use("mine.Timer")
    project.stop("run", *([] if is_new else timer))
    folder = project.train("run", *timer)
    assert [row["update"] for row in read_records(folder)] == list(range(4 if is_new else 1, 9))
