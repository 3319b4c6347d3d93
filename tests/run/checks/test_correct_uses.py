"""The errors for overruled choices and unused settings spare the nearest correct uses, and their fixes work.

Each case is a command's shared overrides and two variants. The variants become the values of a sweep, the stages of a
campaign, the values of its axis, and the arms of a study.
"""

import json
import shlex
from pathlib import Path

import pytest
import yaml

from llama_c4.commands.main import main
from llama_c4.config.overrides.parser import split_override
from tests.launch.lab_files import write_config
from tests.micro_run import DATA

pytestmark = pytest.mark.slow

FILES = {
    "model/small": "defaults: [tiny, _self_]\nmodel: {num_layers: 1, hidden_size: 16, num_heads: 2}",
    "model/large": "defaults: [small, _self_]\nmodel: {hidden_size: 32, num_layers: 2}",
    "model/rate": "defaults: [small, _self_]\noptim: {weight_decay: 0.3}",
    "experiment/deep": "model: {num_layers: 3}",
    "experiment/cosine": "defaults: [{override /lr_schedule: cosine}]",
    "experiment/wide": "model: {hidden_size: 48}",
    "experiment/local": "defaults: [_self_, {/machine: laptop}]\ntraining: {micro_batch_size: 4}",
    "machine/laptop": "training: {micro_batch_size: 2}",
}
RATES = "optim.groups.embedding.lr=0.011 optim.groups.norm.lr=0.007"
CYCLE = "lr_schedule._target_=torch.optim.lr_scheduler.OneCycleLR lr_schedule.cycle_momentum=false"
SMALL = "model=small"
DECAYS = ("optim.weight_decay=0.1", "optim.weight_decay=0.2")
OWN = f"{SMALL} optim.weight_decay=0 optim._target_=tests.optim.classes"
CONSTANT = "lr_schedule=constant lr_schedule.warmup_steps=0"
CLIPS = ("optim.grad_clip=0.5", "optim.grad_clip=1.0")

CORRECT_USES = {
    "depth beside a size": (SMALL, "model.num_layers=2", "model.num_layers=3"),
    "depth beside a size and an experiment": (f"{SMALL} experiment=deep", "model.num_layers=1", "model.num_layers=2"),
    "sizes at one depth": ("model.num_layers=2", "model=small", "model=large"),
    "schedule beside a recipe": (f"{SMALL} recipe=modern", "lr_schedule=wsd", "lr_schedule=cosine"),
    "schedule beside an experiment": (f"{SMALL} experiment=cosine", "lr_schedule=wsd", "lr_schedule=constant"),
    "beta beside its choice": (f"{SMALL} optim=adamw_b2_099", "optim.beta2=0.9", "optim.beta2=0.95"),
    "decay beside a model's decay": ("model=rate", *DECAYS),
    "file after _self_": (f"{SMALL} experiment=local", *DECAYS),
    "rate that the matrices use": (f"{SMALL} {RATES} optim.lr=0.1", *DECAYS),
    "rate that a group interpolates": (
        f"{SMALL} optim.lr=0.1 optim.groups.all.pattern=* optim.groups.all.lr=${{optim.lr}}",
        *DECAYS,
    ),
    "rate as a scheduler's peak": (f"{SMALL} optim.lr=0.1 {CYCLE} lr_schedule.max_lr=${{optim.lr}}", *DECAYS),
    "decay that one variant uses": (
        f"{SMALL} optim.weight_decay=0.3 optim.groups.all.pattern=* optim.groups.all.lr_ratio=0.5",
        "optim.groups.all.weight_decay=null",
        "optim.groups.all.weight_decay=0.2",
    ),
    "data seed that one variant uses": (
        f"{SMALL} runtime.data_seed=5",
        "data.shuffle_blocks=true",
        "data.shuffle_blocks=false",
    ),
    "schedule-free": (f"{SMALL} optim=schedule_free", *CLIPS),
    "Prodigy": (f"{SMALL} optim._target_=pytorch_optimizer.Prodigy optim.lr=1 optim.weight_decay=0.1", *CLIPS),
    "step size of its own, like DoG": (f"{OWN}.MultipliesOwnRate optim.lr=1", *CLIPS),
    "relative steps": (f"{SMALL} optim._target_=transformers.optimization.Adafactor", *CLIPS),
    "gradients that are set to zero": (f"{OWN}.ClearsInPlace", *CLIPS),
    "gradients that the run clears": (f"{OWN}.HidesAdamW {CONSTANT}", *CLIPS),
    "frozen group": (f"{OWN}.ListsAdamW optim.groups.norm.lr=0", *CLIPS),
    "steps with a floor": (f"{SMALL} optim._target_=pytorch_optimizer.AdaGO optim.lr=0.001", *CLIPS),
    "Rprop without a schedule": (f"{SMALL} optim._target_=torch.optim.Rprop {CONSTANT}", *CLIPS),
    "rate that one variant uses": (
        f"{SMALL} optim.lr=0.01 optim.weight_decay=0",
        "optim._target_=tests.optim.classes.Base",
        "optim._target_=tests.optim.classes.Relative",
    ),
}
# Each case comes with the text that precedes the fix in its error.
MISTAKES = {
    "size under an experiment": ((f"{SMALL} experiment=deep", *DECAYS), ", or add "),
    "model's decay under the optimizer": (("model=rate", "optim.beta2=0.9", "optim.beta2=0.95"), ", or add "),
    "schedule under an experiment": ((f"{SMALL} experiment=cosine optim=schedule_free", *DECAYS), ", or add "),
    "rate that no group uses": ((f"{SMALL} {RATES} optim.groups.matrix.lr=0.03 optim.lr=0.1", *DECAYS), " set "),
    "rate under a fixed peak": ((f"{SMALL} optim.lr=0.1 {CYCLE} lr_schedule.max_lr=0.01", *DECAYS), " as in "),
    "inner optimizer": ((f"{OWN}.HidesAdamW", *CLIPS), " add "),
    "adapted rate": ((f"{OWN}.AdaptsLrWithoutState", *CLIPS), " settings with "),
}


def plan_sweep(base, shared, variants):
    key = split_override(variants[0]).key
    values = [split_override(variant).value for variant in variants]
    return main(["preflight", "-m", *base, *shared, f"{key}={','.join(values)}"])


def plan_campaign(stages, file_overrides, command):
    tree = {"name": "ours", "seeds": [1], "overrides": file_overrides, "stages": stages}
    Path("ours.yaml").write_text(json.dumps(tree))
    return main(["campaign", "ours.yaml", *command, "hydra/launcher=debug", "--dry-run"])


def build_stages(variants):
    first = {"overrides": [variants[0]], "axes": {"model.init_std": [0.01, 0.02]}, "promote": {"top": 1}}
    return {"first": first, "second": {"overrides": [variants[1]]}}


def plan_stages(base, shared, variants):
    return plan_campaign(build_stages(variants), [], [*base, *shared])


def plan_stages_in_file(base, shared, variants):
    return plan_campaign(build_stages(variants), shared, base)


def plan_axis(base, shared, variants):
    key = split_override(variants[0]).key
    values = [yaml.safe_load(split_override(variant).value) for variant in variants]
    return plan_campaign({"only": {"axes": {key: values}}}, [], [*base, *shared])


def plan_arms(base, shared, variants):
    arms = ["--arm", f"first={variants[0]}", "--arm", f"second={variants[1]}"]
    return main(["tune", *base, *shared, *arms, "--folder", "study", "--dry-run"])


PLANS = [
    plan_sweep,
    plan_stages,
    plan_arms,
    pytest.param(plan_stages_in_file, marks=pytest.mark.release),
    pytest.param(plan_axis, marks=pytest.mark.release),
]


@pytest.fixture
def base(micro_cache, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, text in FILES.items():
        write_config(name, f"# @package _global_\n{text}\n")
    model = ["model.vocab_size=64", "model.context_length=16"]
    budget = ["training.total_tokens=2048", "training.batch_tokens=128", "evaluation.subset_blocks=16"]
    return ["--config-dir=lab", *model, *DATA, f"data.cache_dir={micro_cache}", *budget, "runtime.device=cpu"]


@pytest.mark.parametrize("plan", PLANS)
@pytest.mark.parametrize("name", CORRECT_USES)
def test_a_correct_use_is_accepted(base, plan, name, capsys):
    shared, *variants = CORRECT_USES[name]
    assert plan(base, shared.split(), variants) == 0, capsys.readouterr().err[-600:]


@pytest.mark.parametrize("plan", PLANS)
@pytest.mark.parametrize("name", MISTAKES)
def test_the_printed_fix_is_accepted(base, plan, name, capsys):
    (shared, *variants), before_fix = MISTAKES[name]
    assert plan(base, shared.split(), variants) == 2
    error = capsys.readouterr().err.splitlines()[-1]
    assert before_fix in error, error
    fix = shlex.split(error.rpartition(before_fix)[2])
    assert plan(base, [*shared.split(), *fix], variants) == 0, capsys.readouterr().err[-600:]


@pytest.mark.parametrize("plan", [plan_sweep, plan_stages, plan_axis])
def test_the_fix_for_a_swept_rate_keeps_its_axis(base, plan, capsys):
    shared = f"{SMALL} {RATES} optim.groups.matrix.lr=0.03".split()
    variants = ["optim.lr=0.1", "optim.lr=0.2"]
    assert plan(base, shared, variants) == 2
    fix = shlex.split(capsys.readouterr().err.splitlines()[-1].rpartition(" set ")[2])
    assert "optim.lr" not in [split_override(text).key for text in fix]
    assert plan(base, [*shared, *fix], variants) == 0


@pytest.mark.parametrize("plan", PLANS)
def test_the_fix_for_an_ignored_decay_is_accepted(base, plan, capsys):
    shared = [*f"{OWN}.IgnoresDecay".split(), "optim.weight_decay=0.1"]
    assert plan(base, shared, CLIPS) == 2
    fix = capsys.readouterr().err.splitlines()[-1].rpartition(" Set ")[2].removesuffix(".")
    assert plan(base, [*shared, fix], CLIPS) == 0, capsys.readouterr().err[-600:]


@pytest.mark.parametrize("plan", PLANS)
@pytest.mark.parametrize(
    ("use", "mistake", "fix"),
    [
        ("flatten", "optim.groups.norm.lr=0.5", ""),
        ("flatten optim.weight_decay=0.1", "optim.groups.norm.weight_decay=0", "optim.groups.norm.weight_decay=0.1"),
    ],
)
def test_group_setting_that_a_class_ignores_can_be_removed_or_replaced(base, plan, use, mistake, fix, capsys):
    shared = f"{OWN}.{use}".split()
    assert plan(base, [*shared, mistake], CLIPS) == 2
    assert plan(base, [*shared, *fix.split()], CLIPS) == 0, capsys.readouterr().err[-600:]


@pytest.mark.parametrize("plan", [plan_sweep, plan_stages, plan_arms])
@pytest.mark.parametrize("setting", ["optim.lr=0.1", "lr_schedule=wsd"])
def test_only_a_study_accepts_a_rate_for_a_class_without_one(base, plan, setting):
    assert plan(base, [*f"{OWN}.Relative".split(), setting], CLIPS) == (0 if plan is plan_arms else 2)


def plan_sizes(base, shared, variants):
    sizes = ",".join(split_override(variant).value for variant in variants)
    return main(["tune", *base, *shared, f"model={sizes}", "--folder", "study", "--dry-run"])


@pytest.mark.parametrize("plan", [*PLANS, plan_sizes])
def test_no_override_is_suggested_that_would_give_all_sizes_one_width(base, plan, capsys):
    variants = ["model=small", "model=large"]
    assert plan(base, ["experiment=wide"], variants) == 2
    error = capsys.readouterr().err.splitlines()[-1]
    assert "wide.yaml" in error and "model.hidden_size=" not in error
    write_config("experiment/wide", "model: {init_std: 0.03}")
    assert plan(base, ["experiment=wide"], variants) == 0
