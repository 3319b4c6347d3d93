"""A study scores an arm by its weight EMA if that is under test, and states which weights its losses belong to."""

from pathlib import Path

import pytest
import yaml

from llama_c4.commands.main import main
from llama_c4.tuning.arms import StageComposer
from llama_c4.tuning.configure import configure_study
from llama_c4.tuning.request import parse_request
from tests.micro_run import DATA, SHAPE

BASE = [*SHAPE, *DATA, "training.batch_tokens=128", "lr_schedule.warmup_steps=2", "optim.lr=0.01", "runtime.seed=1,2"]
EMA = "training.ema_half_life=0.3"
SHARED = "training.ema_half_life=0.1"
WINDOWS = "training.ema_half_life=0.07:0.1"
FILES = {
    "plain": {},
    "short": {"training": {"ema_half_life": 0.1}},
    "also_short": {"training": {"ema_half_life": 0.1}, "optim": {"beta1": 0.8}},
    "long": {"training": {"ema_half_life": 0.3}},
    "watched": {"training": {"ema_half_life": 0.3}, "evaluation": {"weights": "trained"}},
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("overrides", "arms", "search", "expected"),
    [
        ([], ["a=", f"b={EMA}"], [], "trained ema"),
        (["training.ema_half_life=0.3,null"], [], [], "ema trained"),
        ([SHARED], ["a=", "b=optim.beta1=0.8"], [], "trained trained"),
        ([SHARED], ["a=", f"b={EMA}"], [], "trained ema"),
        ([SHARED], [], [WINDOWS], "ema"),
        ([], ["a=", f"b={EMA} evaluation.weights=trained"], [], "trained trained"),
        ([SHARED, "evaluation.weights=trained,ema"], [], [], "trained ema"),
        (["experiment=long,plain,watched"], [], [], "ema trained trained"),
        (["experiment=short,also_short"], [], [], "trained trained"),
        (["experiment=watched"], ["a=", f"b={SHARED}"], [], "trained ema"),
    ],
)
def test_an_arm_is_scored_by_an_ema_that_it_sets_or_searches(tmp_path, overrides, arms, search, expected):
    (tmp_path / "experiment").mkdir()
    for name, tree in FILES.items():
        (tmp_path / f"experiment/{name}.yaml").write_text(f"# @package _global_\n{yaml.safe_dump(tree)}")
    arguments = [f"--config-dir={tmp_path}", *BASE, *overrides]
    request = parse_request(arguments, keys=["optim.lr=0.007:0.01", *search], named_arms=arms)
    study = configure_study(request, tmp_path / "study").study
    starts = {arm: template.start for (_, arm), template in study.templates.items()}
    assert [start.evaluation.weights for start in starts.values()] == expected.split()
    for arm, start in starts.items():
        assert ("is scored by its weight EMA" in study.list_notes(arm)) == (start.evaluation.weights == "ema")


def report(capsys):
    capsys.readouterr()
    assert main(["report", "study"]) == 0
    return " ".join(capsys.readouterr().out.split())


def start_unscored(lab, monkeypatch, *arguments):
    """Train a study as the versions without evaluation.weights did."""
    with monkeypatch.context() as patch:
        patch.setattr(StageComposer, "_tests_ema", lambda *_: False)
        assert lab.start(*arguments) == 0


@pytest.mark.slow
def test_a_stored_study_states_that_it_ignores_the_ema_and_a_restart_trains_only_that_arm(lab, monkeypatch, capsys):
    arguments = ["--arm=base=", f"--arm=avg={EMA}", "--no-speedup"]
    start_unscored(lab, monkeypatch, *arguments)
    assert "these losses ignore the EMA" in report(capsys)

    lab.trained.clear()
    assert lab.start(*arguments) == 2
    assert "run.code_change=restart" in capsys.readouterr().err and not lab.trained
    assert lab.start(*arguments, "run.code_change=restart") == 0
    assert {config.evaluation.weights for config in lab.trained} == {"ema"}
    text = report(capsys)
    assert "this arm has the loss of its weight EMA" in text and "It has the loss of its weight EMA" in text
    assert "ignore the EMA" not in text


@pytest.mark.slow
def test_a_search_of_the_half_life_states_whether_it_scores_the_ema(lab, monkeypatch, capsys):
    arguments = [SHARED, "--no-speedup", "--search", WINDOWS]
    start_unscored(lab, monkeypatch, *arguments)
    assert "ignore the EMA, so its half-life is not tuned" in report(capsys)
    assert lab.start(*arguments, "run.code_change=restart") == 0
    assert "are those of the weight EMA" in report(capsys)


@pytest.mark.slow
def test_the_deeper_study_scores_the_same_weights(lab):
    assert lab.start(SHARED, "--arm=base=", f"--arm=avg={EMA}", "--no-speedup") == 0
    deeper = yaml.safe_load(Path("study/deeper.yaml").read_text())
    assert SHARED in deeper["overrides"] and SHARED not in deeper["arms"]["base"]
    assert {EMA, "evaluation.weights=ema"} <= set(deeper["arms"]["avg"])
