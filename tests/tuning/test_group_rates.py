"""A study of an arm whose parameter groups replace the settings of its optimizer."""

import json
from pathlib import Path

import pytest

from llama_c4.commands.main import main
from llama_c4.launch.campaign.definition import load_definition
from llama_c4.tuning.presentation.charts import build_tuning_charts
from llama_c4.tuning.presentation.tables import name_arms
from llama_c4.tuning.results import collect_results
from llama_c4.tuning.storage import read_study

pytestmark = pytest.mark.slow

OTHER_RATES = "optim.groups.embedding.lr=0.011 optim.groups.norm.lr=0.007"
OWN_RATES = f"optim.groups.matrix.lr=0.03 {OTHER_RATES}"
# Both values equal those of the main optimizer, without depending on them.
OWN_BETA = "optim.beta1=0.9 optim.groups.all.pattern=* optim.groups.all.beta1=0.9"
OWN_DECAY = "optim.weight_decay=0.1 optim.groups.all.weight_decay=0.1"
TWO_ARMS = ["--arm=base=", "--arm=idea=optim.eps=1e-6", "--no-speedup"]


def skip_checks(monkeypatch):
    """Start a study as a release before 0.22 did."""
    monkeypatch.setattr("llama_c4.tuning.configure.check_new_runs", lambda *args, **options: None)


def read_deeper_keys():
    return list(load_definition(Path("study/deeper.yaml")).search.keys)


def test_only_a_new_arm_is_refused_and_the_fix_works(lab, capsys, monkeypatch):
    arms = ["--arm=base=", f"--arm=port={OWN_RATES}", "--no-speedup"]
    assert lab.start(*arms) == 2 and not lab.trained
    error = capsys.readouterr().err
    assert "arm port: optim.lr" in error
    fix = error.strip().rpartition(" set ")[2]
    assert lab.start("--arm=base=", f"--arm=port={OWN_RATES} {fix}", "--no-speedup", folder="fixed") == 0

    with monkeypatch.context() as patch:
        skip_checks(patch)
        assert lab.start(*arms) == 0
    assert lab.start(*arms) == 0


def test_plan_lists_how_torchs_muon_differs(lab, capsys):
    assert lab.start("--arm=muon=optim=muon", "--arm=torch=optim._target_=torch.optim.Muon", "--dry-run") == 0
    plan = capsys.readouterr().out
    assert "adjust_lr_fn=match_rms_adamw" in plan and "0.35 x optim.lr" in plan


@pytest.mark.parametrize(("rates", "is_unused"), [(OWN_RATES, True), (OTHER_RATES, False)])
def test_tables_give_the_rates_that_trained(lab, capsys, monkeypatch, rates, is_unused):
    skip_checks(monkeypatch)
    lab.best_rates["adamw"] = 0.02
    assert lab.start(*rates.split(), "--no-speedup") == 0
    groups = lab.trained[-1].optim.groups
    assert groups["norm"].lr != 0.007
    outputs = [capsys.readouterr().out, Path("study/comparison.json").read_text()]
    for options in ([], ["--format=latex"], ["--format=markdown"], ["--format=csv"]):
        assert main(["report", "study", *options]) == 0
        outputs.append(capsys.readouterr().out)
    for output in outputs:
        text = " ".join(output.split())
        assert [f"{name} {group.lr:g}" in text for name, group in groups.items()] == [is_unused] * len(groups)

    results = collect_results(read_study(Path("study")))
    (chart,) = build_tuning_charts(results, name_arms(results, labels=()))
    assert any("optim.lr" in note for note in chart.notes) == is_unused


@pytest.mark.parametrize(
    ("arguments", "keys"),
    [
        ([*OWN_BETA.split(), *OWN_DECAY.split()], ["optim.beta2"]),
        (
            [*OWN_BETA.split(), "optim.groups.all.beta1=${optim.beta1}"],
            ["optim.beta1", "optim.beta2", "optim.weight_decay"],
        ),
        (["--arm=port=" + OWN_BETA], ["optim.beta1", "optim.beta2", "optim.weight_decay"]),
    ],
)
def test_deeper_study_omits_the_keys_that_no_arm_uses(lab, capsys, arguments, keys):
    assert lab.start(*TWO_ARMS, *arguments) == 0
    assert read_deeper_keys() == ["optim.lr", *keys]
    capsys.readouterr()
    assert main(["report", "study"]) == 0
    assert "define the arms" not in capsys.readouterr().out


def test_deeper_study_omits_the_default_betas_of_a_class_that_no_parameter_uses(lab):
    lab.best_rates["custom"] = 0.01
    groups = ["optim.groups.all.pattern=*", "optim.groups.all.betas=[0.8,0.9]"]
    assert lab.start(*TWO_ARMS, "optim._target_=torch.optim.AdamW", "optim.weight_decay=0.1", *groups) == 0
    assert read_deeper_keys() == ["optim.lr", "optim.weight_decay"]
    assert lab.tune("study/deeper.yaml", folder="study-deeper") == 0
    assert json.loads(Path("study-deeper/comparison.json").read_text())["finished"]


def test_stored_deeper_study_keeps_its_keys(lab, monkeypatch):
    with monkeypatch.context() as patch:  # as before version 0.21
        patch.setattr("llama_c4.tuning.arms.StageComposer._list_unused_keys", lambda *_: [])
        assert lab.start(*TWO_ARMS, *OWN_BETA.split()) == 0
    assert lab.start(*TWO_ARMS, *OWN_BETA.split()) == 0
    assert "optim.beta1" in read_deeper_keys()

    Path("study/deeper.yaml").unlink()
    assert main(["report", "study"]) == 0
    assert "optim.beta1" not in read_deeper_keys()
