"""A campaign takes a finished run only with the requested measurements, and with its observers' current code."""

import json

import pytest

import llama_c4
from llama_c4.commands.main import main
from llama_c4.config.dotted_keys import apply_settings
from llama_c4.config.identity import run_folder
from llama_c4.config.schema import CallbackConfig
from llama_c4.launch.campaign.reuse import rules
from llama_c4.results.runs.run_summary import read_run
from llama_c4.run.code_changes import record_run_code
from tests.launch.campaign.slots import pretend, write_run
from tests.user_project import open_project

OBSERVER = "class Mark:\n    def on_update_end(self, run):\n        run.log({'mark': 1})\n"


@pytest.fixture(scope="module")
def config():
    return llama_c4.compose("model=tiny", "data=markov")


@pytest.fixture
def project(tmp_path, monkeypatch):
    """A project whose runs need no token cache, device or output files."""
    for check in ("_check_tokens", "_check_precision", "_check_outputs"):
        monkeypatch.setattr(rules, check, lambda *_: "")
    with open_project(tmp_path) as project:
        yield project


def explain(saved, config):
    return rules.explain_rejection(read_run(run_folder(saved)), config, rules.Machine(None, is_local=True))


@pytest.mark.usefixtures("project")
@pytest.mark.parametrize(
    ("measured", "requested", "reason"),
    [
        ({"dynamics.norms": 1, "evaluation.samples": 0}, {"dynamics.norms": 2, "evaluation.samples": 2}, ""),
        ({"dynamics.norms": 2}, {"dynamics.norms": 1}, "dynamics.norms=1"),
        ({"evaluation.sampled_train_tokens": 4096}, {}, "evaluation.sampled_train_tokens"),
    ],
)
def test_a_run_may_have_measured_more_unless_a_report_would_set_it_apart(config, measured, requested, reason):
    saved = apply_settings(config, measured)
    write_run(saved, 3.0)
    record_run_code(saved, run_folder(saved), is_resumed=False)
    explanation = explain(saved, apply_settings(config, requested))
    assert reason in explanation if reason else not explanation


def test_a_renamed_observer_is_reused_but_an_edited_one_needs_acceptance(config, project):
    project.write("marks.py", OBSERVER)
    observer = CallbackConfig(class_path="marks.Mark", init_args={})
    saved = apply_settings(config, {"callbacks": {"mark": observer}})
    write_run(saved, 3.0)
    record_run_code(saved, run_folder(saved), is_resumed=False)
    renamed = apply_settings(config, {"callbacks": {"renamed": observer}})
    assert not explain(saved, renamed)

    project.edit("marks.py", "1", "20")
    assert "marks.py" in explain(saved, renamed)
    assert not explain(saved, apply_settings(renamed, {"run.code_change": "accept"}))


def test_an_edit_of_an_observer_stops_a_repeated_campaign(project, monkeypatch, capsys):
    trained = []

    def finish(config, stage, num_starts):
        trained.append(config)
        return 3.0

    pretend(monkeypatch, finish)
    project.write("marks.py", OBSERVER)
    overrides = ["model=tiny", "data=markov", "+callbacks.mark._target_=marks.Mark"]
    stages = {"small": {"axes": {"optim.lr": [0.01]}}}
    project.write("ours.yaml", json.dumps({"name": "ours", "seeds": [1], "overrides": overrides, "stages": stages}))
    command = ["campaign", "ours.yaml", "hydra/launcher=debug"]
    assert main(command) == 0
    (config,) = trained
    record_run_code(config, run_folder(config), is_resumed=False)

    project.edit("marks.py", "1", "20")
    capsys.readouterr()
    assert main(command) == 2
    assert "marks.py" in capsys.readouterr().err
