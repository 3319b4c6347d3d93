"""A dozen ordinary callbacks are right after a resume, on two ranks, in a branch and in a sweep's second job."""

import csv
import re
from pathlib import Path

import pytest
import torch

from llama_c4.run.compose import compose_config
from tests.end_to_end.extensions.callback_project import (
    KEEP_CHECKPOINTS,
    WITHIN_FOURTH_UPDATE,
    CallbackProject,
    find_log_lines,
    read_column,
    read_records,
    use,
)
from tests.end_to_end.extensions.lab import ACCEPT, read_loss
from tests.end_to_end.runs import train_until
from tests.end_to_end.training.two_ranks import start_on_two_ranks
from tests.user_project import open_project

pytestmark = pytest.mark.slow
event_accumulator = pytest.importorskip("tensorboard.backend.event_processing.event_accumulator")

CLASSES = ["CsvWriter", "TensorBoard", "Activations", "Timer", "ProgressBar", "EarlyStopping", "RandomProjection"]
CLASSES += ["Ema", "LossFigure", "Distance", "Sampler", "BestModel"]
MODULES = ["observing", "training"]
"""Two copies of the callbacks' file, whose classes run without and with `affects_training`."""
TABLE = [f"{module}_{name}" for module in MODULES for name in CLASSES]
TABLE.remove("observing_EarlyStopping")  # an observer cannot stop a run
FRESH_FIGURE = "observing_LossFigure"
ACCEPTED_FIGURE = "training_LossFigure"


@pytest.fixture
def project(lab, micro_cache):
    source = Path(__file__).with_name("ordinary_callbacks.py").read_text()
    for module in MODULES:
        lab.write(f"{module}.py", source)
    return CallbackProject(lab, micro_cache)


def select(*names):
    overrides = []
    for name in names:
        overrides += use(name.replace("_", "."), name, trains=name.startswith("training"))
    return overrides


def read_own_file(folder, name, after):
    """Read what a callback has written to its own file about the updates after `after`."""
    module, class_name = name.split("_")
    if class_name == "CsvWriter":
        rows = csv.DictReader((folder / f"{module}.csv").read_text().splitlines())
        return [[float(value) for value in row.values()] for row in rows if int(row["step"]) > after]
    if class_name == "TensorBoard":
        events = event_accumulator.EventAccumulator(str(folder / module)).Reload().Scalars("loss")
        return sorted([event.step, event.value] for event in events if event.step > 64 * after)
    if class_name == "BestModel":
        return torch.load(folder / f"{module}.pt")
    if class_name == "LossFigure":
        return list((folder / f"{module}.png").read_bytes()[:4])
    return []


def list_named(folder, text):
    """List the callbacks that the log names in lines with a text."""
    return set(re.findall(r"\bcallbacks\.(\w+)", "\n".join(find_log_lines(folder, text))))


def select_numbers(row):
    return {key: value for key, value in row.items() if isinstance(value, int | float)}


def assert_equal_runs(actual, expected, names, *, after=0, is_continued=True, tolerance=0.0):
    """Compare the loss, the callbacks' records and their files. A continued run's observing figure starts afresh."""
    assert read_loss(actual) == pytest.approx(read_loss(expected), rel=tolerance, abs=0)
    fresh = {FRESH_FIGURE}.intersection(names) if is_continued else set()
    assert list_named(actual, "starts afresh") == fresh
    assert list_named(actual, "cannot resume") <= {ACCEPTED_FIGURE}

    for name in ["train", "validation", *names]:
        rows = read_records(actual, name, after=after)
        expected_rows = read_records(expected, name, after=after)
        assert rows, name
        if name in fresh:
            assert [row["update"] for row in rows] == [row["update"] for row in expected_rows]
            assert rows[-1]["points"] < expected_rows[-1]["points"]
        else:
            numbers = [list(map(select_numbers, part)) for part in (rows, expected_rows)]
            assert numbers[0] == [pytest.approx(row, rel=tolerance, abs=0) for row in numbers[1]], name
    for name in names:
        files = [read_own_file(folder, name, after) for folder in (actual, expected)]
        torch.testing.assert_close(*files, rtol=tolerance, atol=tolerance, msg=f"the file of {name} differs")


@pytest.mark.parametrize("name", TABLE)
def test_a_stop_within_an_update_changes_neither_the_loss_nor_the_records(project, name):
    overrides = select(name)
    whole = project.train("whole", *overrides)
    project.stop("parts", *overrides)
    if name == ACCEPTED_FIGURE:
        project.train("parts", *overrides, code=2)
        assert ACCEPT in project.lab.output
        overrides.append(ACCEPT)
    parts = project.train("parts", *overrides)

    assert_equal_runs(parts, whole, [name])
    assert read_column(parts, "update", "train")[-1] == (6 if name == "training_EarlyStopping" else 8)


def train_in_project(path, overrides, sequences):
    with open_project(path):
        return train_until(compose_config(overrides), sequences)


def test_the_table_resumes_on_two_ranks(project, warm):
    base = [*project.lab.base, *select(*TABLE), "runtime.precision=float64", "training.micro_batch_size=1"]
    attempts = [
        (["run.name=whole"], None),
        (["run.name=parts"], WITHIN_FOURTH_UPDATE),
        (["run.name=parts", ACCEPT], None),
    ]
    for overrides, sequences in attempts:
        ranks = start_on_two_ranks(warm, train_in_project, project.lab.path, [*base, *overrides], sequences)
        assert {rank.wait() for rank in ranks} == {75 if sequences else 0}, [rank.output() for rank in ranks]

    # A stop within an update changes the order of a sum.
    assert_equal_runs(project.folder("parts"), project.folder("whole"), TABLE, tolerance=1e-9)


def test_the_table_continues_in_a_branch(project):
    decay = ["lr_schedule=wsd", "lr_schedule.warmup_steps=2", "lr_schedule.decay_fraction=0.5"]
    scratch = project.train("scratch", *select(*TABLE), *decay)
    trunk = project.train("trunk", *select(*TABLE), "lr_schedule=constant", KEEP_CHECKPOINTS)
    trunk_files = [read_own_file(trunk, name, 0) for name in TABLE]
    branch = project.branch("branch", trunk, *select(*TABLE), *decay, ACCEPT)

    assert read_loss(branch) != read_loss(trunk)
    assert_equal_runs(branch, scratch, TABLE, after=4)
    torch.testing.assert_close([read_own_file(trunk, name, 0) for name in TABLE], trunk_files, rtol=0, atol=0)


def test_the_table_starts_anew_in_the_second_job_of_a_sweep(project):
    alone = project.train("alone", *select(*TABLE), "runtime.seed=2")
    project.train("seed${runtime.seed}", "-m", *select(*TABLE), "runtime.seed=1,2")
    assert_equal_runs(project.folder("seed2"), alone, TABLE, is_continued=False)
