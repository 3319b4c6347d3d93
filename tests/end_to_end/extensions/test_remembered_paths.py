"""A training callback never reaches the folder of the run that its own run has branched or been copied from."""

import os
import shutil
from pathlib import Path

import pytest

from tests.end_to_end.extensions.callback_project import KEEP_CHECKPOINTS, QUIET, CallbackProject, find_log_lines, use
from tests.end_to_end.extensions.lab import read_loss
from tests.end_to_end.runs import records
from tests.tiers import slow_after_first_case
from tests.user_project import Project

SOURCE = """
import os
from pathlib import Path

import torch

class Best:
    '''Keeps only its latest model, and pulls a weight toward it.'''

    kept = None

    def __init__(self, place="run.folder", remember="file", recall="kept"):
        self.place, self.remember, self.recall = place, remember, recall

    def find(self):
        return Path(eval(self.recall, globals(), {"kept": self.kept}))

    def on_update_end(self, run):
        if self.kept is not None:
            next(run.model.parameters()).data.lerp_(torch.load(self.find()), 0.1)

    def on_validation_end(self, run):
        if self.kept is not None:
            self.find().unlink()
        file = eval(self.place) / f"best-{run.step}-{run.rank}.pt"
        file.parent.mkdir(parents=True, exist_ok=True)
        torch.save(next(run.model.parameters()).data, file)
        self.kept = eval(self.remember)

class ObservesBest(Best):
    def on_update_end(self, run):
        pass

class WithStateDict(Best):
    def state_dict(self):
        return {"kept": str(self.kept)}

    def load_state_dict(self, state):
        self.kept = state["kept"]

class FromStart:
    def on_train_start(self, run):
        self.file = run.folder / "best.pt"

    def on_update_end(self, run):
        if self.file.exists():
            next(run.model.parameters()).data.lerp_(torch.load(self.file), 0.1)

    def on_validation_end(self, run):
        torch.save(next(run.model.parameters()).data, self.file)

class KeepsCheckpoint:
    def on_update_end(self, run):
        self.first = run.folder / "checkpoints" / "epoch-0001"

class WritesTo:
    def __init__(self, dirpath):
        self.file = Path(dirpath) / "step.txt"

    def on_validation_end(self, run):
        self.file.parent.mkdir(exist_ok=True)
        self.file.write_text(str(run.step))

class KeepsFolder:
    def on_validation_end(self, run):
        self.folder, self.key = getattr(self, "folder", run.folder), getattr(self, "key", "parent/loss")
        assert self.key == "parent/loss"
        (self.folder / "step.txt").write_text(str(run.step))

class KeepsOtherPlaces:
    def on_update_end(self, run):
        places = [f"{start}outputs/run/best.pt" for start in ("s3://bucket/", "/mnt/backup/", "saved to ", "\\0/")]
        self.places = getattr(self, "places", places)
        assert self.places == places

class Overwrites:
    file = None

    def on_validation_end(self, run):
        self.file = self.file or run.folder / "own" / "step.txt"
        self.file.parent.mkdir(exist_ok=True)
        self.file.write_text(str(run.step))

class Reads:
    def __init__(self, file):
        self.name, self.file = file, None

    def on_update_end(self, run):
        self.file = self.file or Path(self.name).absolute()
        run.log("size", len(self.file.read_bytes()))
"""
CONSTANT = ["lr_schedule=constant", "lr_schedule.warmup_steps=2"]
BEST = use("mine.Best", trains=True)
KINDS = {
    "path": BEST,
    "state dict": use("mine.WithStateDict", trains=True),
    "absolute string": use("mine.Best", trains=True, remember="os.path.abspath(file)"),
    "resolved bytes": use("mine.Best", trains=True, remember="bytes(file.resolve())", recall="os.fsdecode(kept)"),
    "string key": use("mine.Best", trains=True, remember="{str(file): [1]}", recall="min(kept)"),
    "other spelling": use("mine.Best", trains=True, remember="f'./{file}'"),
    "in a set": use("mine.Best", trains=True, remember="{file}", recall="min(kept)"),
    "among checkpoints": use("mine.Best", trains=True, place="run.folder / 'checkpoints'"),
    "subfolder": use(
        "mine.Best",
        trains=True,
        place="run.folder / f'step-{run.step}' / 'deep'",
        remember="file.parents[1]",
        recall="next(kept.rglob('*.pt'))",
    ),
}


@pytest.fixture
def project(lab, micro_cache):
    lab.write("mine.py", SOURCE)
    (lab.path.parent / "scratch").mkdir()
    (lab.path / "outputs").symlink_to(lab.path.parent / "scratch")
    return CallbackProject(lab, micro_cache)


def read_files(folder):
    return {file: file.read_bytes() for file in folder.rglob("*") if file.is_file()}


def list_best(folder):
    return sorted(file.name for file in folder.rglob("best-*"))


def branch(project, name, parent, updates, *overrides, code=0):
    project.lab.forget()
    source = f"training.branch_from={parent}"
    project.lab.run(
        "train", source, *QUIET, *overrides, f"training.total_updates={updates}", f"run.name={name}", code=code
    )
    return project.folder(name)


@slow_after_first_case
@pytest.mark.parametrize("kind", KINDS)
def test_a_branch_has_its_own_copy_of_a_remembered_file(project, kind):
    parent = project.train("parent", *KINDS[kind], *CONSTANT, "training.total_updates=4")
    before = read_files(parent)
    child = branch(project, "child", parent, 8, *KINDS[kind])
    assert read_files(parent) == before

    scratch = project.train("scratch", *KINDS[kind], *CONSTANT)
    assert read_loss(child) == read_loss(scratch)
    assert list_best(child) == list_best(scratch) == ["best-8-0.pt"]


@pytest.mark.slow
def test_a_branch_of_an_epoch_checkpoint_and_its_own_branch_change_no_parent(project):
    parent = project.train("parent", *BEST, *CONSTANT, "training.total_updates=4", KEEP_CHECKPOINTS)
    before = read_files(parent)
    child = branch(project, "child", parent / "checkpoints/epoch-0002", 6, *BEST)
    before |= read_files(child)
    grandchild = branch(project, "grandchild", child, 8, *BEST)
    assert read_files(parent) | read_files(child) == before
    assert read_loss(grandchild) == read_loss(project.train("scratch", *BEST, *CONSTANT))


@pytest.mark.slow
def test_a_path_from_the_start_gets_its_file_whatever_its_time_if_the_parent_ends_there(project):
    overrides = use("mine.FromStart", trains=True)
    parent = project.train("parent", *overrides, *CONSTANT, "training.total_updates=4")
    (parent / "best.pt").touch()  # as `cp -r` does
    child = branch(project, "child", parent, 8, *overrides)
    assert read_loss(child) == read_loss(project.train("scratch", *overrides, *CONSTANT))


@pytest.mark.slow
def test_a_remembered_checkpoint_of_the_parent_stops_the_branch(project):
    overrides = use("mine.KeepsCheckpoint", trains=True)
    parent = project.train("parent", *overrides, *CONSTANT, "training.total_updates=4", KEEP_CHECKPOINTS)
    branch(project, "child", parent, 6, *overrides, code=2)
    assert "epoch-0001" in project.lab.output
    child = branch(project, "child", parent, 6, *overrides, "run.code_change=accept")
    assert not (child / "checkpoints/epoch-0001").exists()


@pytest.mark.slow
def test_a_word_is_not_taken_for_the_folder(project):
    overrides = [*BEST, "run.output_dir=."]
    project.train("mine", *overrides, *CONSTANT, "training.total_updates=4")
    branch(project, "child", "mine", 8, *overrides)
    assert list_best(Path("mine")) + list_best(Path("child")) == ["best-4-0.pt", "best-8-0.pt"]


@pytest.mark.slow
@pytest.mark.parametrize("output_dir", ["outputs", "."])
def test_a_remembered_run_folder_becomes_the_branchs(project, output_dir):
    overrides = [*use("mine.KeepsFolder", trains=True), f"run.output_dir={output_dir}"]
    project.train("parent", *overrides, *CONSTANT, "training.total_updates=4")
    branch(project, "child", f"{output_dir}/parent", 8, *overrides)
    assert [Path(output_dir, name, "step.txt").read_text() for name in ("parent", "child")] == ["4", "8"]


@pytest.mark.slow
def test_other_places_that_end_like_the_run_folder_stay(project):
    overrides = use("mine.KeepsOtherPlaces", trains=True)
    folder = project.train_in_parts("run", *overrides, *CONSTANT)
    assert (branch(project, "child", folder, 10, *overrides) / "result.json").exists()


@slow_after_first_case
@pytest.mark.parametrize("trains", [True, False])
def test_an_inherited_argument_in_the_parents_folder_stops_the_branch(project, trains):
    overrides = use("mine.WritesTo", trains=trains, dirpath="${run.output_dir}/${run.name}/keep")
    parent = project.train("parent", *overrides, *CONSTANT, "training.total_updates=2")
    before = read_files(parent)
    repeated = (
        ["callbacks.mine._target_=mine.WritesTo"] if trains else use("mine.WritesTo", dirpath="outputs/parent/keep")
    )
    assert not branch(project, "child", parent, 4, *repeated, code=2).exists()
    assert "callbacks.mine.dirpath=outputs/parent/keep" in project.lab.output

    fix = "callbacks.mine.dirpath=outputs/child/keep"
    child = branch(project, "child", parent, 4, *[text for text in repeated if "dirpath" not in text], fix)
    assert (child / "keep/step.txt").read_text() == "4"
    assert read_files(parent) == before


@pytest.mark.slow
def test_a_new_argument_may_name_a_file_of_the_parent(project):
    Path("table.txt").write_text("abc")
    parent = project.train("parent", *use("mine.Reads", trains=True, file="./table.txt"), *CONSTANT)
    child = branch(project, "child", parent, 10, *use("mine.Reads", trains=True, file="outputs/parent/final.pt"))
    grandchild = branch(project, "grandchild", child, 12, "callbacks.mine._target_=mine.Reads")
    sizes = [record["size"] for record in records(grandchild) if "size" in record]
    assert sizes[-1] == (parent / "final.pt").stat().st_size


@pytest.mark.slow
def test_a_sweep_of_branches_leaves_the_parent_unchanged(project):
    parent = project.train("parent", *BEST, *CONSTANT, "training.total_updates=4")
    before = read_files(parent)
    sweep = ["-m", f"training.branch_from={parent}", "training.total_updates=8", "optim.lr=0.005,0.02"]
    project.lab.run("train", *sweep, *QUIET, *BEST, "run.output_dir=branches")
    assert read_files(parent) == before
    assert list_best(Path("branches")) == ["best-8-0.pt"] * 2


@pytest.mark.slow
def test_a_branch_on_two_ranks_leaves_the_parent_unchanged(project):
    overrides = [*BEST, "runtime.processes=2", "training.micro_batch_size=1"]
    parent = project.train("parent", *overrides, *CONSTANT, "training.total_updates=4")
    before = read_files(parent)
    child = branch(project, "child", parent, 8, *overrides)
    assert read_files(parent) == before
    assert list_best(child) == ["best-8-0.pt", "best-8-1.pt"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("trains", "arguments", "ranks"),
    [
        (False, {}, 1),
        (True, {}, 1),
        (False, {"remember": "{str(file): [1]}", "recall": "min(kept)"}, 1),
        (True, {"remember": "file.parent", "recall": "next(kept.glob('*.pt'))"}, 1),
        (False, {}, 2),
        (True, {"remember": "file if run.rank else None"}, 2),
    ],
    ids=["observer", "training", "key", "folder", "observer on two ranks", "only rank 1"],
)
def test_a_branch_leaves_the_parents_files_outside_its_folder_unchanged(project, trains, arguments, ranks):
    target = "mine.Best" if trains else "mine.ObservesBest"
    overrides = use(target, trains=trains, place="Path('checkpoints', f'{run.step}')", **arguments)
    overrides += [f"runtime.processes={ranks}", "training.micro_batch_size=1"]
    parent = project.train("parent", *overrides, *CONSTANT, "training.total_updates=2")
    before = read_files(parent) | read_files(Path("checkpoints"))
    child = branch(project, "child", parent, 6, *overrides, code=2 if trains else 0)
    assert {file: file.read_bytes() for file in before} == before
    assert find_log_lines(child, "callbacks.mine.kept names" if trains else "starts afresh")


def test_a_file_that_is_newer_than_the_checkpoint_is_not_copied(project):
    overrides = use("mine.Overwrites", trains=True)
    parent = project.train("parent", *overrides, *CONSTANT, KEEP_CHECKPOINTS)
    branch(project, "child", parent / "checkpoints/epoch-0001", 4, *overrides, code=2)
    assert "callbacks.mine.file names" in project.lab.output
    child = branch(project, "child", parent / "checkpoints/epoch-0001", 4, *overrides, "run.code_change=accept")
    assert [(folder / "own/step.txt").read_text() for folder in (parent, child)] == ["8", "4"]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["outputs/parent_table/x", "other/parent/x", "outputs/parent/../x"])
def test_a_file_outside_the_parent_is_still_read(project, name):
    Path(name).resolve().parent.mkdir(parents=True, exist_ok=True)
    Path(name).resolve().write_text("abc")
    overrides = use("mine.Reads", trains=True, file=name)
    parent = project.train("parent", *overrides, *CONSTANT, "training.total_updates=4")
    child = branch(project, "child", parent, 6, *overrides)
    assert not list(child.rglob("x"))


@slow_after_first_case
@pytest.mark.parametrize("kind", ["path", "absolute string"])
def test_a_copied_run_leaves_its_original_unchanged(project, kind):
    original = project.stop("original", *KINDS[kind])
    before = read_files(original)
    shutil.copytree(original, project.folder("copy"))
    copy = project.train("copy", *KINDS[kind])
    assert read_files(original) == before
    assert list_best(copy) == ["best-8-0.pt"]


@pytest.mark.slow
@pytest.mark.parametrize("is_branch", [False, True])
def test_a_copied_project_leaves_its_original_unchanged(project, is_branch, request):
    overrides = [*KINDS["absolute string"], *CONSTANT]
    original = project.stop("run", *overrides)
    before = read_files(original)
    shutil.copytree(project.lab.path, project.lab.path / "../copied")
    os.chdir(project.lab.path / "../copied")  # the project restores it
    request.addfinalizer(Project(Path.cwd()).forget)
    if is_branch:
        branch(project, "child", "outputs/run", 8, *overrides)
    else:
        project.train("run", *overrides)
    assert read_files(original) == before
    assert "best-8-0.pt" in list_best(Path("outputs"))


@pytest.mark.slow
def test_a_moved_run_finds_its_files(project):
    project.stop("earlier", *KINDS["absolute string"]).rename(project.folder("later"))
    assert list_best(project.train("later", *KINDS["absolute string"])) == ["best-8-0.pt"]


@pytest.mark.slow
def test_a_moved_project_finds_its_files(project):
    project.stop("run", *KINDS["absolute string"])
    Path("moved/outputs").mkdir(parents=True)
    project.folder("run").rename("moved/outputs/run")
    project.train("run", *KINDS["absolute string"], "run.output_dir=moved/outputs")
    assert list_best(Path("moved")) == ["best-8-0.pt"]


@pytest.mark.slow
def test_a_branch_may_take_the_place_of_its_moved_parent(project):
    parent = project.train("run", *BEST, *CONSTANT, "training.total_updates=4").rename(project.folder("old"))
    child = branch(project, "run", parent, 8, *BEST)
    assert list_best(parent) + list_best(child) == ["best-4-0.pt", "best-8-0.pt"]
