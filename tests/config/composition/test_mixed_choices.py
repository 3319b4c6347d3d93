"""Grids over several choices: an axis applies to the choices that have its key, and each other choice runs once."""

import random
import re
from collections.abc import Iterator
from itertools import product
from pathlib import Path

import pytest

from llama_c4.commands.main import main
from llama_c4.config.errors import ConfigError
from llama_c4.config.identity import run_folder
from llama_c4.config.schema import RunConfig
from llama_c4.launch.sweeps.sweep import read_sweep, resume_sweep, run_sweep
from llama_c4.launch.sweeps.sweep_record import name_record
from llama_c4.run.checks.config_and_inputs import check_config
from llama_c4.run.sweep import plan_sweep
from tests.launch.campaign.slots import write_run
from tests.run.fake_training import Recorder, with_tokens
from tests.tiers import slow_after_first_case
from tests.user_project import Project, open_project

MIXED = ["optim=adamw,muon", "optim.momentum=0.8,0.9"]
KEYS_BY_CHOICE = {
    "optim": {
        "adamw": {"lr", "beta1", "beta2"},
        "muon": {"lr", "momentum", "ns_steps", "embedding.lr_ratio"},
        "sgd": {"lr"},
        "heavy_ball": {"lr", "momentum"},
    },
    "lr_schedule": {
        "cosine": {"min_lr_ratio"},
        "wsd": {"decay_fraction"},
        "linear": {"min_lr_ratio", "decay_fraction"},
        "constant": set(),
    },
}
CLASSES = """
    import torch
    from llama_c4.model.llama import Llama

    class Child(torch.optim.SGD):
        def __init__(self, params, **kwargs):
            super().__init__(params, **kwargs)

    def swallow(params, lr, weight_decay=0.0, **kwargs):
        return torch.optim.SGD(params, lr=lr, weight_decay=weight_decay)

    class Scaled(Llama):
        def __init__(self, config, scale=1.0, **kwargs):
            super().__init__(config, **kwargs)
"""


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Project]:
    monkeypatch.setattr("llama_c4.launch.workload.check_runs", with_tokens)
    with open_project(tmp_path) as project:
        project.write("mixed_classes.py", CLASSES)
        yield project


def plan_labels(*overrides: str) -> list[str]:
    return [job.label for job in plan_sweep(overrides, check=check_config)]


def plan_runs(overrides: list[str]) -> list[tuple[Path, RunConfig]]:
    return [(run_folder(job.config), job.config) for job in plan_sweep(overrides)]


@slow_after_first_case
@pytest.mark.parametrize("seed", range(8))
def test_a_drawn_grid_equals_the_union_of_its_separate_sweeps(seed: int) -> None:
    rng = random.Random(seed)
    choices = {group: rng.sample(sorted(keys), 2) for group, keys in KEYS_BY_CHOICE.items()}
    axes = {}
    for group, names in choices.items():
        keys = sorted(set().union(*(KEYS_BY_CHOICE[group][name] for name in names)))
        for key in rng.sample(keys, rng.randint(1, min(2, len(keys)))):
            values = rng.sample([3, 4, 6] if key == "ns_steps" else [0.2, 0.5, 0.7], rng.randint(1, 2))
            axes[group, key] = f"{group}.{key}=choice({','.join(map(str, values))})"

    expected = []
    for names in product(*choices.values()):
        selected = dict(zip(choices, names, strict=True))
        own_axes = [axis for (group, key), axis in axes.items() if key in KEYS_BY_CHOICE[group][selected[group]]]
        expected += plan_runs([*(f"{group}={name}" for group, name in selected.items()), *own_axes])

    runs = plan_runs([*(f"{group}={','.join(names)}" for group, names in choices.items()), *axes.values()])
    assert len(runs) == len(expected)
    assert dict(runs) == dict(expected)


@pytest.mark.slow
def test_the_plan_names_the_choices_that_lack_a_key(capsys: pytest.CaptureFixture[str]) -> None:
    assert run_sweep(["optim=adamw,sgd,muon", "optim.ns_steps=3,4"], train=Recorder()) == 0
    assert re.search(r"optim\.ns_steps .* adamw, sgd,", capsys.readouterr().out)
    plan_sweep(["optim=muon,normuon", "optim.down_lr_ratio=1,2"])
    assert "down_lr_ratio" not in capsys.readouterr().out


@pytest.mark.slow
@pytest.mark.parametrize("choices", ["adamw,muon", "adamw,sgd"])
def test_a_key_that_no_job_has_is_an_error(choices: str) -> None:
    key = "optim.momentun" if "muon" in choices else "optim.momentum"
    with pytest.raises(ConfigError, match=key):
        plan_sweep([f"optim={choices}", f"{key}=0.8,0.9"])


@pytest.mark.slow
def test_a_repeated_value_is_still_an_error() -> None:
    with pytest.raises(ConfigError, match="same run"):
        plan_sweep(["optim=adamw,muon", "optim.momentum=0.9,0.95", "runtime.seed=1,1"])


@pytest.mark.slow
def test_a_single_value_must_suit_every_job_and_its_fix_makes_it_an_axis() -> None:
    with pytest.raises(ConfigError, match=r"optim\.beta2=0\.9: .* muon\.") as caught:
        plan_sweep(["optim=adamw,muon", "optim.beta2=0.9"])
    fix = str(caught.value).split("'")[1]
    assert plan_labels("optim=adamw,muon", fix) == ["optim=adamw optim.beta2=0.9", "optim=muon"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "overrides",
    [
        ["optim=adamw,muon", "optim.lr=0.01"],
        ["optim=adamw,muon", "optim.groups.embedding.lr_ratio=2"],
        ["optim=adamw,adamw_b2_099", "optim.beta1=0.8"],
        ["optim=adamw,sgd", "optim.momentum=null"],
        ["optim=muon", "optim.momentum=0.9", "lr_schedule=cosine,wsd"],
        ["optim._target_=torch.optim.SGD,mixed_classes.Child", "optim.momentum=0.9"],
        ["model=tiny", "model._target_=null,mixed_classes.Scaled", "model.num_layers=1"],
    ],
)
def test_a_single_value_that_suits_every_job_is_accepted(overrides: list[str]) -> None:
    assert len(plan_labels(*overrides)) == 2


@pytest.mark.slow
def test_a_subclass_of_llama_has_llamas_keys_and_its_own() -> None:
    axes = ["model._target_=null,mixed_classes.Scaled", "model.num_layers=1,2", "model.scale=2.0,3.0"]
    models = [job.config.model for job in plan_sweep(["model=tiny", *axes])]
    settings = [(model.num_layers, getattr(model, "init_args", {}).get("scale")) for model in models]
    assert settings == [(1, None), (2, None), (1, 2), (1, 3), (2, 2), (2, 3)]


@pytest.mark.slow
def test_soap_lacks_beta2_although_it_takes_kwargs() -> None:
    pytest.importorskip("heavyball")
    labels = plan_labels("optim=adamw,soap", "optim.beta2=0.9,0.95")
    assert labels == ["optim=adamw optim.beta2=0.9", "optim=adamw optim.beta2=0.95", "optim=soap"]


@pytest.mark.slow
def test_kwargs_take_only_the_keys_that_the_choices_file_sets(project: Project) -> None:
    project.write("conf/optim/mine.yaml", "_target_: mixed_classes.swallow\nbeta1: 0.5\n")
    grid = ["--config-dir=conf", "optim=adamw,mine"]
    assert len(plan_labels(*grid, "optim.beta1=0.8,0.9")) == 4
    assert len(plan_labels(*grid, "optim.beta2=0.8,0.9")) == 3
    with pytest.raises(ConfigError, match=r"optim\.beta2=choice\(0\.9\)"):
        plan_sweep([*grid, "optim.beta2=0.9"])
    with pytest.raises(ConfigError, match="betta2"):
        plan_sweep([*grid, "optim.betta2=0.8,0.9"])


@pytest.mark.slow
@pytest.mark.parametrize(("values", "num_runs"), [("0.8,0.9", 4), ("0.9", 2)])
def test_a_stored_sweep_that_gave_a_key_to_kwargs_resumes(
    values: str, num_runs: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    overrides = ["optim._target_=null,mixed_classes.swallow", f"optim.beta2={values}"]
    record = name_record(read_sweep(overrides, is_stored=True, is_full_product=True).jobs)
    train = Recorder()
    monkeypatch.setattr("llama_c4.launch.sweeps.sweep.train_in_sweep", train)
    assert resume_sweep(overrides, record, [None] * num_runs) == 0
    assert len(train.seen) == num_runs


@pytest.mark.slow
def test_the_suggested_run_name_separates_the_values_of_such_an_axis() -> None:
    with pytest.raises(ConfigError, match="share the run folder") as caught:
        plan_sweep([*MIXED, "run.name=a"])
    fix = re.search(r"run\.name='.*'", str(caught.value))[0].replace("'", "")
    assert [job.config.run.name for job in plan_sweep([*MIXED, fix])] == ["a-adamw-none", "a-muon-0.8", "a-muon-0.9"]


@pytest.mark.slow
def test_a_sweep_file_may_have_such_an_axis(project: Project) -> None:
    project.write(
        "conf/sweep/mixed.yaml", "hydra: {sweeper: {params: {optim: 'adamw,muon', optim.momentum: '0.8,0.9'}}}"
    )
    assert plan_labels("--config-dir=conf", "sweep=mixed") == plan_labels(*MIXED)


@pytest.mark.slow
def test_the_axes_of_a_file_that_only_some_jobs_select_are_not_ignored(project: Project) -> None:
    project.write("conf/sweep/plain.yaml", "optim: {weight_decay: 0.0}")
    project.write("conf/sweep/rates.yaml", "hydra: {sweeper: {params: {optim.lr: '0.1,0.2'}}}")
    grid = ["--config-dir=conf", "sweep=plain,rates"]
    with pytest.raises(ConfigError, match=r"also sweeps optim\.lr"):
        plan_sweep(grid)
    assert len(plan_sweep([*grid, "optim.lr=0.1"])) == 2


@pytest.mark.slow
@pytest.mark.parametrize("key", ["optim.lr", "optim.momentum"])
def test_widening_extends_such_a_grid(key: str) -> None:
    trained = []

    def train(config: RunConfig, inputs: object) -> int:
        trained.append(config)
        write_run(config, 3.0 + config.optim.lr + getattr(config.optim, "momentum", 0.0))
        return 0

    rates = ["optim.lr=0.01,0.02"] if key == "optim.lr" else []
    num_planned = len(plan_sweep([*MIXED, *rates]))
    assert run_sweep([*MIXED, *rates, "widen=1"], train=train) == 0
    assert len({run_folder(config) for config in trained}) == len(trained) > num_planned


@pytest.mark.slow
@pytest.mark.parametrize("command", [["tune", *MIXED], ["campaign", "mixed.yaml"]])
def test_studies_and_campaigns_reject_such_an_axis(
    command: list[str], project: Project, capsys: pytest.CaptureFixture[str]
) -> None:
    stages = "stages: {only: {axes: {optim: [adamw, muon], optim.momentum: [0.8, 0.9]}}}"
    project.write("mixed.yaml", f"name: mixed\nseeds: [1]\n{stages}\n")
    assert main([*command, "--dry-run"]) == 2
    assert "optim.momentum" in capsys.readouterr().err
