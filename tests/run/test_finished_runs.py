"""A finished run answers a request only with the requested observations, and with its observers' current code."""

import pytest

import llama_c4
from llama_c4.config.dotted_keys import apply_settings
from llama_c4.config.identity import run_folder
from llama_c4.config.schema import CallbackConfig
from llama_c4.run.code_changes import record_run_code
from llama_c4.run.missing_outputs import list_missing_outputs
from llama_c4.run.state import inspect_run
from tests.launch.campaign.slots import write_run
from tests.user_project import open_project

SAMPLE = {"evaluation.sampled_train_tokens": 4096}
NORMS = {"dynamics.norms": 1}
GRADIENTS = {"dynamics.gradients": 1}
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
