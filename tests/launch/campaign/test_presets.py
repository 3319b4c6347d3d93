"""A preset composes to the recipe of its run, without the user's files."""

import shutil
from pathlib import Path

import pytest

from llama_c4.config.identity import list_recipe_differences, recipe_identity
from llama_c4.config.schema import RunConfig
from llama_c4.launch.campaign.candidates import adapt_to_campaign
from llama_c4.launch.campaign.presets import format_preset
from llama_c4.run.compose import compose_config
from tests.tiers import release_after_first_case

pytestmark = pytest.mark.slow

LAB = "tests.combinations.lab"
USER_FILES = {
    "experiment/clipped": "clip: 1.0\noptim:\n  grad_clip: ${clip}",
    "experiment/ablation/short_memory": "optim: {beta2: 0.9}",
    "experiment/shrunk": f"defaults: [demo]\ncallbacks: {{a: {{_target_: {LAB}.Shrink, affects_training: true}}}}",
    "optim/mine": "_target_: torch.optim.NAdam\nbetas: [0.8, 0.9]\nforeach: null",
    "model/narrow": "# @package _global_\ndefaults: [20m, _self_]\nmodel: {hidden_size: 160}",
    "model/bigram": f"_target_: {LAB}.Bigram\nvocab_size: 64\nparam_roles: {{head: 'head.*'}}\nscale: 2",
}
RUNS = {
    "variables": "experiment=clipped clip=0.05 vars.lr=0.003 optim.lr=${vars.lr}",
    "nested experiment": "+experiment/ablation=short_memory",
    "callback": "experiment=shrunk +callbacks.a.note='\\${oc.env:HOME}'",
    "deleted callback": "experiment=shrunk ~callbacks.a ~optim.grad_clip",
    "list element": "optim=mine optim.betas.1=0.95",
    "deleted argument": "optim=schedule_free ~optim.betas",
    "modern": "recipe=modern optim=adamw ~optim.groups.head optim.groups.matrix.lr_ratio=0.5",
    "mup": "model=narrow parametrization=mup model.base_width=80 lr_schedule.warmup_fraction=0.1",
    "custom model": f"model=bigram lr_schedule._target_={LAB}.inverse_sqrt",
    "subclass": "experiment=demo model._target_=tests.llama_variants.NoPositions model.num_layers=1",
    "decentralized": "topology=diloco topology.num_workers=2 topology.outer=null",
    "control": "experiment=full_batch control=fresh_3x",
}


@pytest.fixture(autouse=True)
def work_in_temporary_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write_preset(command: str, comment: str = "") -> RunConfig:
    """Compose a campaign's run, delete the user's files, and write the run's preset. Return the run's config."""
    for name, text in USER_FILES.items():
        path = Path(f"original/{name}.yaml")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    overrides = ["--config-dir=original", *command.split(), "runtime.seed=7"]
    config = adapt_to_campaign(compose_config(overrides), Path("campaign/runs/first"), group="campaign/first")
    shutil.rmtree("original")
    Path("conf/experiment").mkdir(parents=True)
    Path("conf/experiment/best.yaml").write_text(format_preset(config, overrides, comment=comment))
    return config


def compose_preset(*overrides: str) -> RunConfig:
    return compose_config(["--config-dir=conf", "experiment=best", *overrides])


@release_after_first_case
@pytest.mark.parametrize("command", RUNS.values(), ids=RUNS)
def test_preset_composes_to_the_recipe_of_its_run(command):
    config = write_preset(command)
    composed = compose_preset("runtime.seed=7")
    assert recipe_identity(composed) == recipe_identity(config), list_recipe_differences(config, composed)


def test_preset_keeps_the_token_cache_but_not_the_folder_group_or_seed(tmp_path):
    write_preset("experiment=demo data.cache_dir=tokens", comment="arm\nruntime: {seed: 1}\r@package optim\x00")
    composed = compose_preset()
    default = compose_config([])
    assert composed.data.cache_dir == str(tmp_path / "tokens")
    assert composed.run == default.run
    assert composed.logging == default.logging
    assert composed.runtime.seed == default.runtime.seed


@pytest.mark.parametrize("change", ["model=50m", "recipe=modern", "optim.lr=0.1 training.tokens_per_parameter=80"])
def test_override_of_a_preset_acts_as_in_the_original_command(change):
    command = "experiment=demo optim.lr=0.0056"
    write_preset(command)
    expected = compose_config([*command.split(), *change.split()])
    assert list_recipe_differences(expected, compose_preset(*change.split())) == []


@pytest.mark.parametrize(
    ("command", "choice", "key"),
    [
        ("model=narrow", "model=50m", "model.hidden_size"),
        ("model=bigram", "model=50m", "model._target_"),
        ("optim=mine", "optim=muon", "optim._target_"),
        ("optim.beta2=0.9", "optim=adamw_b2_099", "optim.beta2"),
    ],
)
def test_choice_that_a_preset_overrules_is_recorded(command, choice, key):
    write_preset(command)
    assert f"{choice} does not change {key}" in " ".join(compose_preset(choice).run.overruled)


def test_preset_of_a_subclass_follows_another_size():
    target = "model._target_=tests.llama_variants.NoPositions"
    write_preset(target)
    assert compose_preset("model=50m").model == compose_config([target, "model=50m"]).model
    assert compose_preset("model=50m").run.overruled == ()
