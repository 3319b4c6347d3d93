"""A finished run answers a request only with the requested observations, and with its observers' current code."""

from dataclasses import replace

import pytest

import llama_c4
from llama_c4.config.dotted_keys import apply_settings
from llama_c4.config.identity import run_folder
from llama_c4.config.schema import CallbackConfig
from llama_c4.launch.workload import Workload
from llama_c4.run.code_changes import find_observer_changes, record_run_code
from llama_c4.run.missing_outputs import list_missing_outputs
from llama_c4.run.state import inspect_run, prepare_folder
from llama_c4.run.sweep import Job
from tests.launch.campaign.slots import write_run
from tests.user_project import open_project

SAMPLE = {"evaluation.sampled_train_tokens": 4096}
NORMS = {"dynamics.norms": 1}
GRADIENTS = {"dynamics.gradients": 1}
EVENTS = {"dynamics.on_event": ("norms",)}
CADENCES = [5, 10, "log", None]  # from the most frequent to never


@pytest.fixture(scope="module")
def config():
    return llama_c4.compose("model=tiny", "data=markov", "run.on_finished=skip")


@pytest.mark.parametrize(
    ("saved", "requested", "missing"),
    [
        ({}, {"evaluation.context_length": 8}, ["evaluation.context_length"]),
        ({"evaluation.context_length": 8}, {}, ["evaluation.context_length"]),
        ({"evaluation.full_at_end": False}, {}, ["evaluation.full_at_end"]),
        ({}, {"logging.log_every": 1}, ["logging.log_every"]),
        ({"dynamics.line": 1, "dynamics.probe_sequences": 8}, {"dynamics.line": 1}, ["dynamics.probe_sequences"]),
        (GRADIENTS | {"dynamics.files_without": ("norm",)}, GRADIENTS, ["dynamics.files_without"]),
        (GRADIENTS, GRADIENTS | {"dynamics.files_without": ("norm",)}, []),
        (NORMS | {"dynamics.line": 1, "dynamics.probe_sequences": 8}, NORMS, []),
        (NORMS, {"dynamics.on_event": ("norms",)}, []),
        ({}, {"evaluation.forward_tolerance": 0.5}, ["evaluation.forward_tolerance"]),
        ({"dynamics.line": 1}, {"dynamics.line": 1, "dynamics.probe_batch_size": 3}, ["dynamics.probe_batch_size"]),
        (SAMPLE | {"evaluation.sample_blocks": 4}, {}, []),
        ({}, SAMPLE, ["evaluation.sampled_train_tokens"]),
        (SAMPLE | {"evaluation.sample_blocks": 4}, SAMPLE, ["evaluation.sample_blocks"]),
        ({"dynamics.norms": 2}, {"dynamics.on_event": ("norms",)}, ["dynamics.on_event"]),
        (EVENTS | {"dynamics.on_event": ("norms", "noise")}, EVENTS, []),
        (EVENTS, EVENTS | {"dynamics.loss_spike": 0.7}, ["dynamics.loss_spike"]),
        (NORMS, NORMS | {"dynamics.loss_spike": 0.7}, []),
        (NORMS | {"dynamics.files_without": ("norm",)}, NORMS, []),
        ({}, {"evaluation.per_worker": False}, []),
        ({}, {"evaluation.per_worker": True}, ["evaluation.per_worker"]),
        ({}, {"evaluation.full_at_end": False, "logging.log_every": 100}, []),
        ({"evaluation.samples": 0}, {"evaluation.batch_size": 2, "logging.tensorboard": True}, []),
    ],
)
def test_only_observations_that_the_run_lacks_are_missing(config, tmp_path, saved, requested, missing):
    config = apply_settings(config, {"run.output_dir": str(tmp_path)})
    write_run(apply_settings(config, saved), 3.0)
    state = inspect_run(apply_settings(config, requested))
    assert state.action == "skip"
    assert [text.partition("=")[0] for text in state.missing_outputs] == missing


@pytest.mark.parametrize("saved", CADENCES)
def test_only_a_more_frequent_cadence_is_missing(config, saved):
    finished = apply_settings(config, {"dynamics.norms": saved})
    missing = []
    for cadence in CADENCES:
        requested = apply_settings(config, {"dynamics.norms": cadence})
        if list_missing_outputs(finished, requested):
            missing.append(cadence)
    assert missing == CADENCES[: CADENCES.index(saved)]


def test_an_observer_needs_its_arguments_and_its_code(config, tmp_path):
    def add_observer(scale, code_change="refuse"):
        callback = CallbackConfig(class_path="marks.Mark", init_args={"scale": scale})
        return apply_settings(config, {"callbacks": {"mark": callback}, "run.code_change": code_change})

    with open_project(tmp_path) as project:
        project.write("marks.py", "class Mark:\n    FACTOR = 1\n")
        saved = add_observer(1)
        write_run(saved, 3.0)
        record_run_code(saved, run_folder(saved), is_resumed=False)
        assert not inspect_run(saved).missing_outputs
        assert inspect_run(add_observer(5)).missing_outputs

        project.edit("marks.py", "1", "20")
        assert inspect_run(add_observer(1, "restart")).action == "restart"
        assert inspect_run(saved, needs_observers=True).action == "refuse"
        assert inspect_run(saved).action == "skip"

        prepare_folder(inspect_run(add_observer(1, "accept")))
        assert inspect_run(saved, needs_observers=True).action == "skip"


@pytest.mark.parametrize(
    ("saved", "requested", "is_missing"),
    [
        ("none", "final", True),
        ("final", "none", False),
        (4, 2, True),
        (2, 4, False),
        (2, "final", False),
        ("final", 2, True),
    ],
)
def test_only_checkpoints_that_the_run_lacks_are_missing(config, saved, requested, is_missing):
    def keep(policy):
        if isinstance(policy, str):
            return apply_settings(config, {"training.checkpoint_policy": policy})
        settings = {"training.checkpoint_policy": "interval", "training.checkpoint_every_epochs": policy}
        return apply_settings(config, settings)

    assert bool(list_missing_outputs(keep(saved), keep(requested))) == is_missing


def test_each_requested_observer_needs_its_own_recorded_one_under_any_name(config):
    def observe(*names, class_path="marks.Mark"):
        return apply_settings(
            config, {"callbacks": dict.fromkeys(names, CallbackConfig(class_path=class_path, init_args={}))}
        )

    saved = observe("mark")
    assert list_missing_outputs(saved, observe("renamed")) == []
    assert list_missing_outputs(saved, observe()) == []
    assert list_missing_outputs(saved, observe("mark", "second")) == ["callbacks.second (marks.Mark)"]
    assert list_missing_outputs(saved, observe("mark", class_path="marks.Other")) == ["callbacks.mark (marks.Other)"]


def test_an_observer_has_other_arguments_only_if_it_replaces_a_recorded_one(config):
    def observe(**sizes):
        callbacks = {
            name: CallbackConfig(class_path="marks.Mark", init_args={"size": size}) for name, size in sizes.items()
        }
        return apply_settings(config, {"callbacks": callbacks})

    saved = observe(mark=1)
    assert list_missing_outputs(saved, observe(mark=2)) == ["callbacks.mark (marks.Mark) with these arguments"]
    assert list_missing_outputs(saved, observe(added=2, mark=1)) == ["callbacks.added (marks.Mark)"]
    assert list_missing_outputs(saved, observe(added=1, mark=1)) == ["callbacks.added (marks.Mark)"]
    assert list_missing_outputs(saved, observe(old=1, mark=2)) == ["callbacks.mark (marks.Mark) with these arguments"]


@pytest.mark.parametrize("affects_training", [False, True])
def test_only_a_recorded_observer_has_edits_also_under_another_name(config, tmp_path, affects_training):
    def add_callback(name, class_path="marks.Mark"):
        callback = CallbackConfig(class_path=class_path, init_args={}, affects_training=affects_training)
        return apply_settings(config, {"callbacks": {name: callback}})

    with open_project(tmp_path) as project:
        project.write("marks.py", "class Mark:\n    FACTOR = 1\nclass Other: pass\n")
        saved = add_callback("mark")
        folder = run_folder(saved)
        write_run(saved, 3.0)
        record_run_code(saved, folder, is_resumed=False)
        project.edit("marks.py", "1", "1  # a comment")
        assert not find_observer_changes(saved, folder)

        project.edit("marks.py", "1", "20")
        assert bool(find_observer_changes(add_callback("renamed"), folder)) != affects_training
        assert not find_observer_changes(add_callback("mark", "marks.Other"), folder)


def test_a_diverged_run_is_not_restarted_for_its_observer(config, tmp_path):
    callbacks = {"mark": CallbackConfig(class_path="marks.Mark", init_args={})}
    config = apply_settings(config, {"callbacks": callbacks, "run.code_change": "restart"})
    with open_project(tmp_path) as project:
        project.write("marks.py", "class Mark:\n    FACTOR = 1\n")
        write_run(config, "diverged")
        record_run_code(config, run_folder(config), is_resumed=False)
        project.edit("marks.py", "1", "20")
        assert inspect_run(config, in_sweep=True, needs_observers=True).action == "diverged"


@pytest.mark.parametrize(
    ("sizes", "stops_campaign"), [({"mark": 2}, True), ({"mark": 1, "added": 2}, False)], ids=["changed", "added"]
)
def test_an_added_observer_stops_a_sweep_but_only_a_changed_one_a_campaign(config, tmp_path, sizes, stops_campaign):
    def observe(sizes):
        callbacks = {
            name: CallbackConfig(class_path="builtins.dict", init_args={"size": size}) for name, size in sizes.items()
        }
        return apply_settings(config, {"callbacks": callbacks, "run.output_dir": str(tmp_path)})

    write_run(observe({"mark": 1}), 3.0)
    sweep = Workload(runs={"a": [Job(0, [], "a", observe(sizes))]}, outputs=tmp_path, needs_outputs=True)
    assert sweep.list_output_errors()
    assert bool(replace(sweep, restart_hint="Choose another folder.").list_output_errors()) == stops_campaign
