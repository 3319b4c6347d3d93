"""A command resumes its existing run even if a preset has changed since the run started."""

import json

import pytest

import llama_c4
from llama_c4 import compose
from llama_c4.commands.main import main
from llama_c4.config.identity import recipe_identity, run_folder
from llama_c4.config.stored import load_config, to_yaml
from llama_c4.launch.campaign.candidates import compose_candidates
from llama_c4.launch.campaign.definition import parse_definition
from llama_c4.launch.campaign.driver import set_up_campaign
from llama_c4.log import log_once
from llama_c4.results.runs.final_losses import group_by_recipe
from llama_c4.results.runs.run_summary import scan
from llama_c4.run.compose import compose_config
from llama_c4.run.legacy_presets import CORRECTED_OVERRIDES, apply_legacy_presets, list_legacy_overrides
from llama_c4.run.sweep import plan_jobs, plan_sweep

# As version 0.1.0 computed them.
IDENTITIES = {
    ("experiment=demo",): "bbe5c7a5cd9981fd37b5b712e593cb6b15d17ef02ac809a550693738a506f823",
    ("experiment=demo", "optim.lr=0.002"): "e49fea88bf7c53bdd355168a6bdb84d16fd88a46212105832a989a5f4629c3a1",
    ("experiment=demo_packed",): "0110a28415205b080258d322f8a3d9fce71d87987190355f0d6d0cf9f535792a",
    ("optim=anvil",): "3a8f2750ef344525a7051bb83a1a6173d87e464f63dac6f9607e986a82a8f32e",
    ("experiment=full_batch",): "7f1d5407276c48574bfd54348c1f062c6794af76304fd0ba82d32b3ba900344c",
    ("experiment=full_batch", "lr_schedule=cosine", "optim=anvil", "optim.engage_step=20"): (
        "369723252d1e7b651e0c07f00cbba5a1b95de190c39bdda31bc4fb62acabd402"
    ),
    ("sweep=full_batch", "control=none", "runtime.seed=42"): (
        "044855994f176fc7b56877c15b6b883f1902ba140dca9c11e7a25b9acc68f8d9"
    ),
    (
        "sweep=full_batch_budget",
        "control=fresh",
        "optim.lr=0.005",
        "training.batch_tokens=512",
        "training.total_updates=25",
        "runtime.seed=42",
    ): "735fd439aadd89ee58ee1d7c735e0a0d843882dbcff01305bf499743f58b5963",
}


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    log_once.cache_clear()


def store_legacy_run(overrides, state="interrupted"):
    store(compose_config([*list_legacy_overrides(overrides), *overrides]), state)


def store(config, state="interrupted"):
    folder = run_folder(config)
    folder.mkdir(parents=True)
    (folder / "config.yaml").write_text(to_yaml(config).replace("  decay_version: 1\n", ""))  # as released
    (folder / "status.json").write_text(json.dumps({"state": state, "run_id": "0"}))


@pytest.mark.slow
@pytest.mark.parametrize(("overrides", "identity"), IDENTITIES.items())
def test_run_with_a_legacy_preset_resumes(overrides, identity):
    config = compose_config(overrides)
    assert apply_legacy_presets(config, overrides) is config
    store_legacy_run(overrides)
    assert recipe_identity(apply_legacy_presets(config, overrides)) == identity != recipe_identity(config)


@pytest.mark.slow
def test_finished_run_keeps_its_legacy_preset_unless_restarted():
    overrides = ["experiment=demo"]
    store_legacy_run(overrides, "finished")
    assert apply_legacy_presets(compose_config(overrides), overrides) != compose_config(overrides)
    overrides.append("run.on_finished=restart")
    assert apply_legacy_presets(compose_config(overrides), overrides) == compose_config(overrides)


def test_other_recipe_with_the_same_name_is_not_resumed():
    store_legacy_run(["experiment=demo", "optim.lr=0.002"])
    assert apply_legacy_presets(compose_config(["experiment=demo"]), ["experiment=demo"]) == compose_config(
        ["experiment=demo"]
    )


SMALL_BATCH = ["sweep=small_batch_16_20m", "optim.lr=0.002", "optim.beta1=0.99", "optim.beta2=0.999"]
OLD_DECAY = "optim.decay_version=1"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("overrides", "default", "released_identity"),
    [
        (["optim=normuon"], OLD_DECAY, "541acde8482c0b6d"),
        (["experiment=demo", "optim=normuon"], OLD_DECAY, "3da1a047d3ebfd17"),
        (SMALL_BATCH, "topology=packed4_awc", "0eb524c11d0c5bc4"),
    ],
)
def test_runs_keep_a_default_that_was_corrected(overrides, default, released_identity, capsys):
    corrected = compose(*overrides)
    assert not recipe_identity(corrected).startswith(released_identity)
    store(compose_config([default, *overrides]))
    assert compose(*overrides, CORRECTED_OVERRIDES[default]) == corrected and not capsys.readouterr().err
    assert recipe_identity(compose(*overrides)).startswith(released_identity)
    assert CORRECTED_OVERRIDES[default] in capsys.readouterr().err


@pytest.mark.slow
def test_a_run_of_the_first_release_keeps_its_preset_and_its_decay():
    store_legacy_run(["experiment=demo", "optim=normuon", OLD_DECAY])
    config = compose("experiment=demo", "optim=normuon")
    assert (config.optim.decay_version, config.model.init_std) == (1, 0.02)


@pytest.mark.slow
@pytest.mark.parametrize("axis", ["runtime.seed=1,2", "runtime.threads=1,2"])
def test_an_interrupted_sweep_keeps_its_decay_in_unstarted_and_added_jobs(axis):
    released = [job.config for job in plan_sweep(["optim=normuon", OLD_DECAY, axis])]
    store(released[1])
    jobs = plan_sweep(["optim=normuon", axis])
    assert [job.config for job in jobs] == released
    added = plan_jobs([["optim=adamw", "optim.lr=0.1"], ["optim=normuon", "optim.lr=0.1"]], earlier=jobs)
    assert added[1].config.optim.decay_version == 1


@pytest.mark.slow
def test_runs_with_different_decay_rules_both_resume_and_are_never_pooled(tmp_path):
    store(compose_config(["optim=normuon", "runtime.seed=1", OLD_DECAY]))
    store(compose_config(["optim=normuon", "runtime.seed=2"]))
    assert [job.config.optim.decay_version for job in plan_sweep(["optim=normuon", "runtime.seed=1,2"])] == [1, 2]
    assert [recipe.label for recipe in group_by_recipe(scan(tmp_path))] == ["decay_version=1", "decay_version=2"]


@pytest.mark.slow
def test_a_campaign_keeps_its_frozen_decay(tmp_path):
    tree = {
        "name": "c",
        "overrides": ["optim=normuon"],
        "seeds": [1],
        "stages": {"only": {"axes": {"optim.lr": [0.1]}}},
    }
    definition, released = (
        parse_definition(t, source=tmp_path) for t in (tree, tree | {"overrides": ["optim=normuon", OLD_DECAY]})
    )
    folder = tmp_path / "c"
    set_up_campaign(definition, compose_candidates(released, folder), folder, launcher="debug")
    set_up_campaign(definition, compose_candidates(definition, folder), folder, launcher="debug")
    assert load_config(folder / "stages/only/configs/000.yaml").optim.decay_version == 1


@pytest.mark.slow
def test_a_custom_normuon_file_needs_no_decay_version(tmp_path):
    (tmp_path / "optim").mkdir()
    settings = "name: normuon\nmomentum: 0.95\nmomentum_warmup_steps: 300\nweight_decay: 1.2\n"
    (tmp_path / "optim/mine.yaml").write_text(f"defaults: [_record, _self_]\n{settings}")
    overrides = [f"--config-dir={tmp_path}", "optim=mine"]
    assert compose(*overrides).optim.decay_version == 2
    store(compose_config([*overrides, OLD_DECAY]))
    assert compose(*overrides).optim.decay_version == 1


@pytest.mark.slow
def test_compose_and_cfg_show_and_log_the_values_that_a_run_resumes_with(capsys):
    store_legacy_run(["experiment=demo"])
    assert llama_c4.compose("experiment=demo").training.batch_tokens == 8192
    assert main(["train", "experiment=demo", "--cfg", "job", "--package", "training.batch_tokens"]) == 0
    output = capsys.readouterr()
    assert output.out == "8192\n" and output.err.count("training.batch_tokens") == 2


@pytest.mark.slow
def test_a_new_seed_keeps_the_decay_rule_of_its_recipe():
    store_legacy_run(["optim=normuon", "optim.decay_version=1", "runtime.seed=1"], "finished")
    assert llama_c4.compose("optim=normuon", "runtime.seed=2").optim.decay_version == 1
    for override in ("optim.lr=0.01", "optim.decay_version=2", "run.output_dir=other"):
        assert llama_c4.compose("optim=normuon", "runtime.seed=2", override).optim.decay_version == 2
    store_legacy_run(["optim=normuon", "runtime.seed=3"], "finished")
    assert llama_c4.compose("optim=normuon", "runtime.seed=2").optim.decay_version == 2
