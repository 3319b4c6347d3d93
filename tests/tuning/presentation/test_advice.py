"""The commands that a study prints, which are run as printed."""

import csv
import re
import shlex
import shutil
from pathlib import Path

import pytest

from llama_c4.commands.main import main
from llama_c4.config.identity import recipe_identity
from llama_c4.launch.campaign.definition import load_definition
from llama_c4.tuning.deeper_study import plan_deeper_study
from llama_c4.tuning.presentation.tables import list_caveats, name_arms
from llama_c4.tuning.results import collect_results
from llama_c4.tuning.storage import read_study
from tests.micro_run import micro_overrides
from tests.tiers import release_after_first_case
from tests.tuning.micro_study import tune
from tests.tuning.study_folder import chart_of, read_rows

pytestmark = pytest.mark.slow

SIGN_CLASS = """
import torch

class Sign(torch.optim.SGD):
    def __init__(self, params, lr, betas=(0.9, 0.99)):
        super().__init__(params, lr=lr, momentum=betas[0])
"""
RADIUS_CLASS = """
import torch

class Radius(torch.optim.SGD):
    def __init__(self, params, lr, weight_decay=0.1, momentum=0.9, radius=0.05, period=10, nesterov=True):
        super().__init__(params, lr=lr, weight_decay=weight_decay, momentum=momentum, nesterov=nesterov)
"""


def report(capsys, folder="study"):
    """Return the output of `report`, and the arguments of each command in it."""
    capsys.readouterr()
    assert main(["report", folder]) == 0
    output = capsys.readouterr().out
    return output, [shlex.split(line)[1:] for line in output.splitlines() if line.startswith("  llama-c4 ")]


def read_cost(output):
    """Return the ends of the first range of runs."""
    return tuple(map(float, re.search(r"([\d.]+) to ([\d.]+) runs", output).groups()))


def list_keys(study, arm):
    return [axis.key for axis in study.tuning.stages[study.tuning.ladder[0]].axes[arm]]


@pytest.mark.release
def test_deeper_study_starts_from_the_recommended_runs_and_advises_no_third(lab, capsys):
    arms = ["--arm", "adamw=", "--arm", "it's $μ=optim=muon optim.groups.norm.lr=0.003", "--arm", "sgd=optim=sgd"]
    lab.best_rates |= {"muon": 0.018, "sgd": 0.012}
    assert lab.start("model.hidden_size=8", *arms, "--budget", "200", folder="my study") == 0
    assert lab.tune("model.hidden_size=8,16", *arms[:4], folder="my study") == 0
    output, (command,) = report(capsys, "my study")
    assert command == ["tune", "my study/deeper.yaml", "--folder", "my study-deeper"]
    assert "without sgd" in output
    assert main(command) == 0
    assert read_cost(capsys.readouterr().out) == read_cost(output.partition("Tune them")[2])

    first = collect_results(read_study(Path("my study")))
    deeper = read_study(Path("my study-deeper"))
    assert list(deeper.tuning.definition.arms) == ["adamw", "it's $μ"]
    assert list_keys(deeper, "adamw") == ["optim.lr", "optim.beta1", "optim.beta2", "optim.weight_decay"]
    assert list_keys(deeper, "it's $μ") == ["optim.lr", "optim.momentum", "optim.weight_decay"]
    assert deeper.tuning.search.bounds == first.tuning.search.bounds
    assert deeper.tuning.search.budget is None
    assert deeper.tuning.search.interactions and not first.tuning.search.interactions
    for results in (first, collect_results(deeper)):
        kinds = [caveat.kind for caveat in list_caveats(results, name_arms(results, labels=()))]
        assert "interactions" not in kinds
    for row in first.rows[-2:]:
        recommended = first.study.build_config(row.runs[0]._replace(seed=42))
        assert recipe_identity(deeper.templates["size-2", row.arm].start) == recipe_identity(recommended)
    assert recommended.optim.groups["norm"].lr != 0.003

    output, commands = report(capsys, "my study-deeper")
    assert not commands
    assert "embedding and norms" in output
    assert "Tuned: only the learning rate, weight decay, betas (for adamw) and momentum (for it's $μ)." in output
    assert report(capsys, "my study")[1] == [["tune", "--folder", "my study-deeper"]]


def test_started_deeper_study_takes_new_arms_but_not_corrected_recipes(lab, capsys):
    assert lab.start("--arm=base=", "--arm=idea=optim.eps=1e-6", "--no-speedup") == 0
    _, (command,) = report(capsys)
    Path("study-deeper").mkdir()
    shutil.copy("study/deeper.yaml", "study-deeper/campaign.yaml")
    assert lab.tune("--arm=other=optim.eps=1e-5") == 0
    output, commands = report(capsys)
    assert "Add other to the deeper study" in output and commands == [command]
    assert "further seeds" not in output
    assert lab.tune("runtime.seed=5") == 0
    assert "also adds this study's further seeds" in report(capsys)[0]
    assert lab.tune("--arm=idea=optim.eps=1e-7", "run.code_change=restart") == 0
    assert report(capsys)[1] == [[*command[:-1], "study-deeper-2"]]


@pytest.mark.release
def test_deeper_study_without_the_rule_keeps_its_runs_and_grows_at_the_offered_cost(lab, capsys):
    assert lab.start("--arm=base=optim=sgd", "--arm=idea=optim=muon", "--no-speedup") == 0
    Path("old.yaml").write_text(Path("study/deeper.yaml").read_text().replace("  interactions: true\n", ""))
    assert main(["campaign", "old.yaml", "--folder=study-deeper"]) == 0
    old_runs = set(collect_results(read_study(Path("study-deeper"))).plan.runs)

    assert lab.tune("--arm=short=optim=sgd training.total_tokens=512", "runtime.seed=3") == 0
    output, (command,) = report(capsys)
    assert command == ["tune", "study/deeper.yaml", "--folder", "study-deeper"]
    assert main(command) == 0
    start = capsys.readouterr().out
    assert "search.interactions=false" in start
    assert read_cost(start) == read_cost(output.partition("Add short")[2])
    grown = collect_results(read_study(Path("study-deeper")))
    assert grown.is_finished and "short" in grown.arms and old_runs < set(grown.plan.runs)

    file = Path("study-deeper/campaign.yaml")
    file.write_text(file.read_text().replace("interactions: false", "interactions: true"))
    assert lab.tune(folder="study-deeper") == 2
    assert "search.interactions: false → true" in capsys.readouterr().err


def test_arm_without_a_decay_keeps_it_and_is_named_while_the_others_tune_theirs(lab, capsys):
    lab.best_decay = 0.2
    assert lab.start("optim=adamw,sgd", "--no-speedup") == 0
    offer, (command,) = report(capsys)
    assert "leaves untuned: batch size; warm-up; sgd's optim.weight_decay (a search cannot start from 0)" in offer
    assert main(command) == 0
    output = capsys.readouterr().out
    assert read_cost(output) == read_cost(offer.partition("Tune them")[2])
    assert "keeps optim.weight_decay=0 untuned" in output
    assert [row["settings"].get("optim.weight_decay") for row in read_rows("study-deeper")] == [0.2, None]
    assert {config.optim.weight_decay for config in lab.trained if config.optim.name == "sgd"} == {0}

    outputs = [output]
    for option in ("--format=markdown", "--format=latex", "--arms=sgd,adamw", "--json"):
        assert main(["report", "study-deeper", option]) == 0
        outputs.append(capsys.readouterr().out)
    for output in outputs:
        assert "The weight decay of sgd is untuned: it stays 0" in " ".join(output.split())
        assert "also differs" not in output
    study = read_study(Path("study-deeper"))
    assert "optim.weight_decay: tuned → 0" in study.list_differences("sgd")
    assert "optim.weight_decay: 0 → tuned" in study.list_differences("adamw", "sgd")


@release_after_first_case
@pytest.mark.parametrize(
    ("arms", "new_keys"),
    [
        (["", "optim.weight_decay=0", "optim=muon"], ["beta1", "beta2", "momentum"]),
        (["", "optim.weight_decay=0.2", "optim=sgd"], ["beta1", "beta2"]),
        (["", "optim.weight_decay=0 optim.beta2=0.999"], ["beta1", "beta2"]),
        (["", "optim.weight_decay=0 optim.eps=1e-6"], ["beta1", "beta2", "weight_decay"]),
        (["optim.grad_clip=0.1", "optim.weight_decay=0.2 optim.grad_clip=0.2"], ["beta1", "beta2", "weight_decay"]),
        (["optim=muon", "optim=sign optim.momentum=0"], ["momentum", "weight_decay"]),
        (["optim=sign", "optim=sign optim.momentum=0"], []),
    ],
)
def test_deeper_study_searches_next_to_a_zero_unless_only_that_setting_distinguishes_two_arms(lab, arms, new_keys):
    lab.best_rates = dict.fromkeys([*lab.best_rates, "sign"], 0.01)
    assert lab.start(*(f"--arm=arm{index}={arm}" for index, arm in enumerate(arms)), "--no-speedup") == 0
    deeper = plan_deeper_study(collect_results(read_study(Path("study"))))
    assert deeper.new_keys == [f"optim.{name}" for name in new_keys]


@pytest.mark.parametrize(
    "overrides",
    [
        "+wd=0.1,0.3 optim.weight_decay=${wd} optim.grad_clip=${optim.lr}",
        pytest.param(
            "+wd=0.1,0.3 optim.weight_decay=${wd} optim.grad_clip=${optim.weight_decay}", marks=pytest.mark.release
        ),
        pytest.param(
            "optim.weight_decay=0.1,0.3 optim.grad_clip='${calc:2*${optim.weight_decay}}'", marks=pytest.mark.release
        ),
    ],
)
def test_deeper_study_keeps_the_arms_setting_if_another_setting_is_interpolated(lab, overrides):
    def move_best_rate(config):
        lab.best_rates["adamw"] = 0.01 if config.optim.weight_decay < 0.2 else 0.02
        return False

    lab.fails = move_best_rate
    assert lab.start(*overrides.split(), "--no-speedup") == 0
    assert list(load_definition(Path("study/deeper.yaml")).search.keys) == ["optim.lr", "optim.beta1", "optim.beta2"]


@pytest.mark.release
@pytest.mark.parametrize("is_searched", [True, False])
def test_a_started_deeper_study_that_searches_the_arms_setting_is_pointed_out(lab, capsys, monkeypatch, is_searched):
    with monkeypatch.context() as version_0_17:
        if is_searched:
            version_0_17.setattr("llama_c4.tuning.deeper_study.find_defining_keys", lambda *_: set())
        assert lab.start("optim.weight_decay=0.1,0.3", "optim.grad_clip=${optim.weight_decay}", "--no-speedup") == 0
        assert main(["tune", "study/deeper.yaml", "--folder", "study-deeper"]) == 0
    output, _ = report(capsys)
    assert ("new --folder" in " ".join(output.split())) == is_searched


@pytest.mark.release
def test_rewritten_file_adds_no_search_to_started_arms_unless_it_is_edited(lab, capsys, monkeypatch):
    def reject_decay(settings, key):
        return ("sgd", "0") if key == "optim.weight_decay" else None

    lab.best_decay = lab.best_rates["muon"]
    arms = ["--arm=muon=optim=muon optim.weight_decay=${optim.lr}", "--arm=sgd=optim=sgd"]
    command = ["tune", "study/deeper.yaml", "--folder", "study-deeper"]
    with monkeypatch.context() as version_0_14:
        version_0_14.setattr("llama_c4.tuning.deeper_study.explain_unsearchable", reject_decay)
        assert lab.start(*arms, "--no-speedup") == 0
        lab.fails = lambda config: config.runtime.seed == 2
        assert main(command) == 1
    lab.fails = lambda config: False
    report(capsys)
    file = Path("study/deeper.yaml")
    assert "optim.weight_decay" in load_definition(file).search.keys
    assert [config.runtime.seed for config in lab.grow(str(file), folder="study-deeper")] == [2, 2]
    assert "keeps optim.weight_decay untuned, as when it started" in capsys.readouterr().out

    lab.grow("--arm=other=optim=muon optim.grad_clip=2")
    offer, commands = report(capsys)
    assert commands == [command]
    assert main(command) == 0
    assert read_cost(capsys.readouterr().out) == read_cost(offer.partition("Add other")[2])
    assert not read_study(Path("study-deeper")).corrections
    assert not list(Path("study-deeper").glob("*/*/*.superseded"))

    file.write_text(f"{file.read_text()}# edited\n")
    for argument in (str(file), "--search=optim.weight_decay"):
        assert lab.tune(argument, "run.code_change=restart", "--dry-run", folder="study-deeper") == 0
        assert "optim.momentum → optim.lr, optim.momentum, optim.weight_decay" in capsys.readouterr().out


@pytest.mark.release
def test_file_rejects_lists_and_takes_a_false_rule(lab, capsys):
    assert lab.start("optim=sgd,muon", "--no-speedup") == 0
    for argument, fix in [("optim=adamw,soap", "token budgets"), ("runtime.seed=1,2", "search.seeds")]:
        assert lab.tune("study/deeper.yaml", argument, folder="new") == 2
        assert f"{fix}. Edit that file instead." in capsys.readouterr().err
    assert not Path("new").exists()

    Path("own.yaml").write_text(Path("study/deeper.yaml").read_text().replace("ions: true", "ions: false"))
    assert lab.tune("own.yaml", "--budget=30", "--dry-run", folder="new") == 0
    assert "The table assumes the longest search without the budget" in capsys.readouterr().out


@pytest.mark.release
def test_tuned_baseline_is_found_by_its_own_axes_and_the_rule(lab, capsys):
    assert lab.start("optim=adamw,muon", "--no-speedup") == 0
    assert lab.tune("study/deeper.yaml", "--budget=22", folder="study-deeper") == 0
    text = Path("study/deeper.yaml").read_text()
    other_keys = text.replace("optim.beta1, ", "")
    other_arms_keys = text.replace("optim.momentum, ", "")
    other_rule = text.replace("interactions: true", "interactions: false")
    for edited, is_tuned in [(other_arms_keys, True), (other_keys, False), (other_rule, False)]:
        assert edited != text
        Path("own.yaml").write_text(edited)
        capsys.readouterr()
        assert lab.tune("own.yaml", "--dry-run", folder="new") == 0
        warning = "study-deeper has already tuned this baseline. To reuse its runs, add optim.momentum to search.keys"
        errors = capsys.readouterr().err
        assert warning in errors if is_tuned else "already tuned" not in errors


def test_deeper_plan_names_the_numeric_arguments_that_it_does_not_search(lab, capsys, monkeypatch):
    Path("radius_class.py").write_text(RADIUS_CLASS)
    monkeypatch.syspath_prepend(Path.cwd())
    lab.best_rates["custom"] = 0.01
    arms = ["--arm=base=", "--arm=own=optim._target_=radius_class.Radius optim.period=5 optim.weight_decay=0"]
    assert lab.start(*arms, "--no-speedup") == 0
    capsys.readouterr()
    assert lab.tune("study/deeper.yaml", "--dry-run", folder="deeper") == 0
    (note,) = [line for line in capsys.readouterr().out.splitlines() if "--search" in line]
    assert re.findall(r"optim\.\w+=[\d.]+", note) == ["optim.radius=0.05", "optim.period=5"]

    arms[1] += " optim.radius=0.05"
    assert lab.start(*arms, "--search=optim.radius=0.025:0.1", "--dry-run", folder="new") == 0
    plan = capsys.readouterr().out
    assert "optim.radius from 0.05" in plan
    assert "keeps optim.period=5 untuned" in plan


def test_deeper_study_derives_the_budget_of_a_decentralized_arm_again(lab, capsys):
    assert lab.start("training.total_tokens=3216", "topology=sync,packed4_awc", "--no-speedup") == 0
    _, (command,) = report(capsys)
    assert main([*command, "--dry-run"]) == 0


@pytest.mark.release
def test_deeper_study_searches_default_betas_and_omits_what_it_cannot_search(lab, capsys, monkeypatch):
    Path("sign_class.py").write_text(SIGN_CLASS)
    monkeypatch.syspath_prepend(Path.cwd())
    lab.best_rates["custom"] = 0.015
    arms = ["base=", "slow=optim.beta2=0.999", "sign=optim._target_=sign_class.Sign optim.weight_decay=0"]
    assert lab.start(*(f"--arm={arm}" for arm in arms)) == 0
    output, (command,) = report(capsys)
    assert "sign's optim.weight_decay (a search cannot start from 0)" in output
    assert "optim.beta2 (arms differ in nothing else)" in output
    assert "any other settings of sign's class" in output
    assert main(command) == 0

    deeper = read_study(Path("study-deeper"))
    assert list_keys(deeper, "slow") == ["optim.lr", "optim.beta1", "optim.weight_decay"]
    assert list_keys(deeper, "sign") == ["optim.lr", "optim.betas.0", "optim.betas.1"]
    assert list(deeper.templates["size-1", "sign"].start.optim.init_args["betas"]) == [0.9, 0.99]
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
    assert report(capsys)[1] == [["tune", "study/deeper.yaml", "--folder", "study-deeper-2"]]
    assert file.exists()


def follow_advice(capsys):
    """Run the one command that the study prints, which must continue it, and return that command."""
    _, (command,) = report(capsys)
    assert not command[1].endswith("deeper.yaml")
    assert main(command) == 0
    return command


def test_arm_at_a_bound_is_not_called_worse_and_the_advice_reaches_its_optimum(lab, capsys):
    lab.best_rates["sgd"] = 0.16
    assert lab.start("optim=adamw,sgd") == 0
    _, sgd = read_rows()
    assert sgd["interval"][0] > 0
    assert (sgd["verdict"], sgd["bracketed"], sgd["tuned"]) == ("not bracketed", False, ["optim.lr"])
    output, _ = report(capsys)
    assert "with only the learning rate tuned" in output
    assert "worse" not in output
    for table_format in ("markdown", "latex"):
        assert main(["report", "study", "--format", table_format]) == 0
        assert "Tuned: only the learning rate." in capsys.readouterr().out
    assert main(["report", "study", "--format", "csv"]) == 0
    *_, row = csv.DictReader(capsys.readouterr().out.splitlines())
    assert (row["tuned"], row["verdict"]) == ("optim.lr", "not bracketed")
    assert main(["compare", "study/confirm/size-1"]) == 0
    assert "not bracketed" in capsys.readouterr().out
    tuned, unbracketed, _ = chart_of().notes  # the last is about SGD's weight decay
    assert tuned == "Tuned: only the learning rate."
    assert unbracketed.startswith("Not bracketed, so more tuning may lower the loss: sgd at ")

    num_trained = len(lab.trained)
    assert follow_advice(capsys) == ["tune", "--folder", "study", "--search", "optim.lr=0.005:2.56"]
    assert {config.optim.name for config in lab.trained[num_trained:]} == {"sgd"}
    assert read_rows()[1]["settings"] == {"optim.lr": 0.16}
    assert report(capsys)[1][0][1] == "study/deeper.yaml"


@pytest.mark.release
def test_distant_baseline_gets_another_start_with_its_groups_rates(lab, capsys):
    lab.best_rates["adamw"] = 2.56
    arms = ["--arm", "adamw=optim.groups.norm.lr=0.02", "--arm", "sgd=optim=sgd"]
    assert lab.tune(*lab.base, *arms) == 0
    assert read_rows()[1]["interval"][1] < 0
    assert read_rows()[1]["verdict"] == "not bracketed"

    num_trained = len(lab.trained)
    assert follow_advice(capsys)[3:] == ["--arm", "adamw=optim.lr=0.64 optim.groups.norm.lr=1.28"]
    assert all(config.optim.lr > 0.64 for config in lab.trained[num_trained:])
    assert lab.trained[-1].optim.groups["norm"].lr == 2 * lab.trained[-1].optim.lr
    assert [row["bracketed"] for row in read_rows()] == [True, True]


@pytest.mark.release
def test_prediction_that_a_bound_clips_is_not_bracketed(lab, capsys):
    lab.best_rates["adamw"] = 0.007
    assert lab.start("model.hidden_size=8,64", "model.num_heads=2,2", "--predict", "--no-speedup") == 0
    assert [row["bracketed"] for row in read_rows()] == [True, False]
    follow_advice(capsys)
    assert [row["bracketed"] for row in read_rows()] == [True, True]


@pytest.mark.release
def test_moved_arm_keeps_its_sizes(lab, capsys):
    lab.best_rates["sgd"] = 2.56
    assert lab.tune(*lab.base, "model.hidden_size=8", "optim=adamw,sgd") == 0
    assert lab.tune("model.hidden_size=8,16", "optim=adamw") == 0
    follow_advice(capsys)
    rows = [(row["stage"], row["arm"], row["bracketed"]) for row in read_rows()]
    assert rows == [("size-1", "adamw", True), ("size-1", "sgd", True), ("size-2", "adamw", True)]


@release_after_first_case
@pytest.mark.parametrize("option", ["--budget=5", "--skip-failed"])
def test_advice_continues_after_the_budget_or_a_failure(lab, capsys, option):
    lab.best_rates["adamw"] = 0.02
    lab.fails = lambda config: option == "--skip-failed" and config.optim.lr > 0.01
    assert lab.start(option) == 0
    assert not read_rows()[0]["bracketed"]
    lab.fails = lambda config: False
    follow_advice(capsys)
    assert read_rows()[0]["bracketed"]


def test_no_command_is_advised_at_the_last_valid_value(lab, capsys):
    """A batch of one sequence cannot be halved. The formula ignores the batch size, so its other value fails."""
    lab.fails = lambda config: config.training.batch_tokens > 16
    assert lab.tune(*lab.base, "training.batch_tokens=16", "--search=training.batch_tokens=:32", "--skip-failed") == 0
    output, commands = report(capsys)
    assert "the last valid one" in output
    assert not commands


@pytest.mark.release
def test_prodigy_reaches_a_bracket_from_the_rate_of_adamw(micro_cache, tmp_path, monkeypatch, capsys):
    """Its runs really train. Prodigy multiplies its rate by an estimated step size, so its optimum is far above."""
    pytest.importorskip("pytorch_optimizer")
    monkeypatch.chdir(tmp_path)
    arms = ["--arm=adamw=", "--arm=prodigy=optim._target_=pytorch_optimizer.Prodigy"]
    assert tune(micro_cache, "study", *arms, "--no-speedup") == 0
    assert read_rows()[1]["verdict"] == "not bracketed"
    for _ in range(3):
        if not read_rows()[1]["bracketed"]:
            follow_advice(capsys)
    _, prodigy = read_rows()
    assert prodigy["bracketed"]
    assert prodigy["settings"]["optim.lr"] > 64 * 0.04


@pytest.mark.release
def test_deeper_study_keeps_the_settings_that_define_file_arms(lab, capsys):
    Path("conf/experiment").mkdir(parents=True)
    for name, value in [("light", 0.8), ("heavy", 0.9)]:
        settings = [f"weight_decay: {value}", f"beta1: {value}", "grad_clip: ${calc:2 * ${optim.weight_decay}}"]
        Path(f"conf/experiment/{name}.yaml").write_text("\n  ".join(["# @package _global_\noptim:", *settings]))
    assert lab.start("experiment=light,heavy", "--config-dir=conf", "--no-speedup") == 0
    assert list(load_definition(Path("study/deeper.yaml")).search.keys) == ["optim.lr", "optim.beta2"]
    assert "nothing else" not in report(capsys)[0]

    Path("conf").rename("moved")
    report(capsys)
    assert list(load_definition(Path("study/deeper.yaml")).search.keys) == ["optim.lr", "optim.beta2"]


def test_deeper_study_composes_fine_tunes_with_what_they_inherit(lab, micro_cache, caplog, capsys, monkeypatch):
    source = [*micro_overrides(micro_cache, Path("source")), "training.total_tokens=128"]
    assert main(["train", *source]) == 0
    lab.base = [text for text in lab.base if not text.startswith("model")]
    arms = ["optim.weight_decay=0.1,0.3", "optim.grad_clip=${optim.weight_decay}"]
    assert lab.start("training.init_from=source/micro", *arms, "--no-speedup") == 0
    deeper = Path("study/deeper.yaml")
    assert list(load_definition(deeper).search.keys) == ["optim.lr", "optim.beta1", "optim.beta2"]

    # A report neither needs the source nor constructs a model, which may be someone else's code.
    shutil.rmtree("source")
    monkeypatch.delattr("llama_c4.config.composition.draft.with_parameter_counts")
    deeper.unlink()
    report(capsys)
    assert "optim.weight_decay" not in load_definition(deeper).search.keys
    assert "cannot compose" not in caplog.text
