"""The commands that a study prints, which are run as printed."""

import shlex
from pathlib import Path

import pytest

from llama_c4.commands.main import main
from llama_c4.config.identity import recipe_identity
from llama_c4.launch.tune.results import collect_results
from llama_c4.launch.tune.storage import read_study

pytestmark = pytest.mark.slow

SIGN_CLASS = """
import torch

class Sign(torch.optim.SGD):
    def __init__(self, params, lr, betas=(0.9, 0.99)):
        super().__init__(params, lr=lr, momentum=betas[0])
"""


def report(capsys, folder="study"):
    """Return the output of `report`, and the arguments of each command in it."""
    capsys.readouterr()
    assert main(["report", folder]) == 0
    output = capsys.readouterr().out
    return output, [shlex.split(line)[1:] for line in output.splitlines() if line.startswith("  llama-c4 ")]


def list_keys(study, arm):
    return [axis.key for axis in study.tuning.stages[study.tuning.ladder[0]].axes[arm]]


def test_second_study_starts_from_the_recommended_runs_and_advises_no_third(lab, capsys):
    arms = ["--arm", "adamw=", "--arm", "it's $μ=optim=muon optim.groups.norm.lr=0.003", "--arm", "sgd=optim=sgd"]
    lab.best_rates["muon"] = 0.025
    assert lab.start("model.hidden_size=8", *arms, "--budget", "200", folder="my study") == 0
    assert lab.tune("model.hidden_size=8,16", *arms[:4], folder="my study") == 0
    output, (command,) = report(capsys, "my study")
    assert command == ["campaign", "my study/deeper.yaml", "--folder", "my study-deeper"]
    assert "without sgd" in output
    assert main(command) == 0

    first = collect_results(read_study(Path("my study")))
    second = read_study(Path("my study-deeper"))
    assert list(second.tuning.definition.arms) == ["adamw", "it's $μ"]
    assert list_keys(second, "adamw") == ["optim.lr", "optim.beta1", "optim.beta2", "optim.weight_decay"]
    assert list_keys(second, "it's $μ") == ["optim.lr", "optim.momentum", "optim.weight_decay"]
    assert second.tuning.search.bounds == first.tuning.search.bounds
    assert second.tuning.search.budget is None
    for row in first.rows[-2:]:
        recommended = first.study.build_config(row.runs[0]._replace(seed=42))
        assert recipe_identity(second.templates["size-2", row.arm].start) == recipe_identity(recommended)
    assert recommended.optim.groups["norm"].lr != 0.003

    output, commands = report(capsys, "my study-deeper")
    assert not commands
    assert "embedding and norms" in output
    assert report(capsys, "my study")[1] == [command]


@pytest.mark.release
def test_second_study_searches_default_betas_and_omits_what_it_cannot_search(lab, capsys, monkeypatch):
    Path("sign_class.py").write_text(SIGN_CLASS)
    monkeypatch.syspath_prepend(Path.cwd())
    lab.best_rates["custom"] = 0.015
    arms = ["base=", "slow=optim.beta2=0.999", "sign=optim._target_=sign_class.Sign optim.weight_decay=0"]
    assert lab.start(*(f"--arm={arm}" for arm in arms)) == 0
    output, (command,) = report(capsys)
    assert "optim.weight_decay (a search cannot start from 0, as in sign)" in output
    assert "optim.beta2 (arms differ in nothing else)" in output
    assert main(command) == 0

    second = read_study(Path("study-deeper"))
    assert list_keys(second, "slow") == ["optim.lr", "optim.beta1"]
    assert list_keys(second, "sign") == ["optim.lr", "optim.betas.0", "optim.betas.1"]
    assert list(second.templates["size-1", "sign"].start.optim.init_args["betas"]) == [0.9, 0.99]
    assert not Path("study-deeper/deeper.yaml").exists()


def test_edited_file_is_kept_and_a_missing_one_is_not_advised(lab, capsys, monkeypatch):
    assert lab.start("optim=adamw,sgd") == 0
    file = Path("study/deeper.yaml")
    edited = file.read_text().replace("speedup: true", "speedup: false")
    file.write_text(edited)
    assert len(report(capsys)[1]) == 1
    assert file.read_text() == edited

    file.unlink()
    with monkeypatch.context() as read_only:
        read_only.setattr("os.access", lambda path, mode: False)
        assert not report(capsys)[1]
    Path("study-deeper").write_text("not a study")
    assert report(capsys)[1] == [["campaign", "study/deeper.yaml", "--folder", "study-deeper-2"]]
    assert file.exists()
