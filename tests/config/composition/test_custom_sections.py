"""A target's arguments are ordinary settings: overridden, swept, saved and part of the recipe."""

from pathlib import Path

import pytest

from llama_c4.config.errors import ConfigError
from llama_c4.config.identity import build_run_label, list_recipe_differences, recipe_identity
from llama_c4.config.overrides.from_config import to_overrides
from llama_c4.config.stored import load_config, to_yaml
from llama_c4.run.compose import compose_config
from llama_c4.run.sweep import plan_sweep

LION = ["optim=custom", "optim.class_path=anywhere.Lion", "optim.lr=0.001"]
MODEL = ["model._target_=torch.nn.Embedding", "model.num_embeddings=${model.vocab_size}", "model.embedding_dim=8"]
BETAS = "optim.init_args.betas=[0.9,0.95]"


@pytest.mark.slow
def test_arguments_are_saved_and_part_of_the_recipe(tmp_path: Path) -> None:
    config = compose_config([*LION, BETAS, "optim.init_args.inner.eps=1e-8", "optim.weight_decay=0"])
    (tmp_path / "config.yaml").write_text(to_yaml(config))
    assert load_config(tmp_path) == config == compose_config(to_overrides(config))
    changed = load_config(tmp_path, ["optim.init_args.inner.eps=1e-6"])
    assert list_recipe_differences(config, changed) == ["optim.init_args.inner.eps: 1e-08 → 1e-06"]
    assert build_run_label(config).startswith("20m-lion-lr0.001-wd0-s42-")


@pytest.mark.slow
def test_arguments_are_swept() -> None:
    jobs = plan_sweep([*LION, f"{BETAS},[0.9,0.99]"])
    assert [job.config.optim.init_args for job in jobs] == [{"betas": [0.9, 0.95]}, {"betas": [0.9, 0.99]}]


@pytest.mark.slow
def test_both_spellings_give_the_identity_of_earlier_releases() -> None:
    hydra_style = compose_config(["optim._target_=anywhere.Lion", "optim.lr=0.001", "+optim.betas=[0.9,0.95]"])
    assert hydra_style == compose_config([*LION, BETAS])
    assert recipe_identity(hydra_style).startswith("d8d64a32c19d")


@pytest.mark.slow
@pytest.mark.parametrize(
    "text",
    [
        "_target_: a.Old\n_partial_: true\nlr: 0.1\nbetas: [1, 2]\ninner: {x: 1, y: 2}",
        "defaults: [custom, _self_]\nclass_path: a.Old\nlr: 0.1\ninit_args: {betas: [1, 2], inner: {x: 1, y: 2}}",
    ],
)
@pytest.mark.parametrize(
    "spelling", ["optim._target_=a.New optim.betas=3", "optim.class_path=a.New optim.init_args.betas=3"]
)
def test_overrides_in_either_spelling_win_over_a_file(tmp_path: Path, text: str, spelling: str) -> None:
    (tmp_path / "optim").mkdir()
    (tmp_path / "optim/mine.yaml").write_text(text)
    selection = [f"--config-dir={tmp_path}", "optim=mine"]
    assert compose_config(selection).optim.class_path == "a.Old"
    optim = compose_config([*selection, *spelling.split(), "optim.inner.x=5"]).optim
    assert (optim.class_path, optim.init_args) == ("a.New", {"betas": 3, "inner": {"x": 5, "y": 2}})


@pytest.mark.slow
def test_a_custom_model_keeps_the_sizes_and_preset_of_an_experiment() -> None:
    demo, config = compose_config(["experiment=demo"]), compose_config(["experiment=demo", *MODEL])
    assert (config.optim, config.data, config.training) == (demo.optim, demo.data, demo.training)
    assert config.model.init_args == {"num_embeddings": 4096, "embedding_dim": 8}
    assert (config.model.context_length, config.model.num_parameters) == (256, 4096 * 8)


@pytest.mark.slow
@pytest.mark.parametrize("choice", ["custom", "table"])
def test_a_selected_model_file_keeps_them_too(tmp_path: Path, choice: str) -> None:
    (tmp_path / "model").mkdir()
    (tmp_path / "model/table.yaml").write_text("_target_: torch.nn.Embedding")
    config = compose_config([f"--config-dir={tmp_path}", "experiment=demo", f"model={choice}", *MODEL])
    assert config == compose_config(["experiment=demo", *MODEL])


@pytest.mark.slow
def test_a_target_replaces_the_settings_of_a_users_experiment(tmp_path: Path, capsys) -> None:
    (tmp_path / "experiment").mkdir()
    (tmp_path / "experiment/mine.yaml").write_text("lr_schedule: {warmup_steps: 7, warmup_fraction: null}")
    overrides = [f"--config-dir={tmp_path}", "experiment=mine", "lr_schedule._target_=my.f"]
    assert compose_config(overrides).lr_schedule.init_args == {}
    assert "lr_schedule.warmup_steps" in capsys.readouterr().err
    assert compose_config([*overrides, "lr_schedule=custom"]).lr_schedule.init_args == {"warmup_steps": 7}
    assert compose_config([*overrides, "lr_schedule=custom", "~lr_schedule.warmup_steps"]).lr_schedule.init_args == {}


@pytest.mark.slow
def test_a_plain_hydra_file_selects_a_model(tmp_path: Path) -> None:
    (tmp_path / "model").mkdir()
    (tmp_path / "model/table.yaml").write_text("_target_: torch.nn.Embedding\nnum_embeddings: 5\nembedding_dim: 3")
    config = compose_config([f"--config-dir={tmp_path}", "model=table"])
    assert (config.model.name, config.model.num_parameters, config.optim.lr) == ("custom", 15, 0.001)


@pytest.mark.slow
def test_a_saved_model_is_counted_again_only_if_it_is_overridden(tmp_path: Path) -> None:
    text = to_yaml(compose_config(MODEL))
    (tmp_path / "config.yaml").write_text(text)
    assert load_config(tmp_path, ["model.embedding_dim=2"]).model.num_parameters == 32000 * 2
    (tmp_path / "config.yaml").write_text(text.replace("torch.nn.Embedding", "not_installed.Model"))
    saved = load_config(tmp_path, ["runtime.device=cpu"])
    assert saved.model.num_parameters == 32000 * 8
    assert "model._target_=not_installed.Model" in to_overrides(saved)


@pytest.mark.slow
def test_schedule_free_selects_a_constant_schedule_unless_another_is_chosen() -> None:
    assert compose_config(["experiment=demo", "optim=schedule_free"]).lr_schedule.name == "constant"
    assert compose_config(["optim=schedule_free", "lr_schedule=wsd"]).lr_schedule.name == "wsd"


@pytest.mark.slow
def test_selecting_the_custom_optimizer_is_optional() -> None:
    assert compose_config(["optim=custom", "optim._target_=a.B"]) == compose_config(["optim._target_=a.B"])


@pytest.mark.slow
def test_a_data_target_does_not_use_the_default_cache() -> None:
    config = compose_config(["data._target_=my.Texts", "data.column=text"])
    assert config == compose_config(["data=custom", "data.class_path=my.Texts", "data.init_args.column=text"])


@pytest.mark.slow
def test_only_callbacks_that_affect_training_are_part_of_the_recipe() -> None:
    callback = ["+callbacks.a._target_=my.A", "+callbacks.a.every=2"]
    assert recipe_identity(compose_config(callback)) == recipe_identity(compose_config([]))
    active = [*callback, "callbacks.a.affects_training=true"]
    others = [[], active, [*active, "callbacks.a.every=3"], ["aux_losses.z._target_=my.Z"], ["optim.groups.head.lr=1"]]
    configs = [compose_config(overrides) for overrides in others]
    assert len({recipe_identity(config) for config in configs}) == len(others)
    assert all(compose_config(to_overrides(config)) == config for config in configs)


@pytest.mark.slow
def test_callbacks_are_a_config_group(tmp_path: Path) -> None:
    (tmp_path / "callbacks").mkdir()
    (tmp_path / "callbacks/pair.yaml").write_text("a: {_target_: my.A}\nb: {_target_: my.B, every: 2}")
    (tmp_path / "callbacks/more.yaml").write_text("c: {_target_: my.C}")
    (tmp_path / "callbacks/single.yaml").write_text("_target_: my.Norms\nevery: 2")

    def list_names(*overrides: str) -> list[str]:
        return list(compose_config([f"--config-dir={tmp_path}", *overrides]).callbacks)

    assert list_names("callbacks=pair") == list_names("+callbacks=pair") == ["a", "b"]
    assert list_names("callbacks=[pair,more]") == ["a", "b", "c"]
    assert list_names("callbacks=pair", "~callbacks.a") == list_names("callbacks=pair", "callbacks.a=null") == ["b"]
    assert list_names("callbacks=single") == ["norms"] and list_names("~callbacks") == []


@pytest.mark.parametrize(
    ("overrides", "message"),
    [
        ([BETAS], "Select optim=custom"),
        (["model=custom"], "model._target_=VALUE"),
        (["callbacks.norms.every=2"], "callbacks.norms._target_=VALUE"),
        (["callbacks.norms=my.Norms"], "callbacks.norms._target_=MODULE.CLASS"),
        (["callbacks.a._target_=my.A", "callbacks.a.affects_training=1"], "callbacks.a.affects_training=1"),
        (["optim.groups.head.lr_ratio=-1"], "optim.groups.head.lr_ratio=-1"),
        (["aux_losses.z._target_=my.Z", "topology=packed4_awc"], "aux_losses.z._target_=my.Z"),
        (["callbacks.a._target_=my.A", "topology=packed4_awc"], "callbacks.a._target_=my.A"),
        ([*MODEL, "model.num_parameters=5"], "model.num_parameters=5"),
        ([*MODEL, "runtime.recompute=true"], "runtime.recompute=false"),
        (["lr_schedule._target_=my.f", "training.extend=true"], "lr_schedule=wsd"),
        ([*LION, "optim.init_args.eps=inf"], "expected a mapping"),
        ([*LION, "optim.class_path=Lion"], "torch.optim.Adagrad"),
        ([*LION, "topology=packed4_awc", "runtime.processes=2"], "runtime.processes=1"),
    ],
)
def test_errors_are_reported_before_the_class_is_imported(overrides: list[str], message: str) -> None:
    with pytest.raises(ConfigError) as caught:
        compose_config(overrides)
    assert message in str(caught.value)


@pytest.mark.slow
def test_null_target_selects_the_built_in_class() -> None:
    built_in, custom = (job.config for job in plan_sweep(["optim._target_=null,anywhere.Lion"]))
    assert recipe_identity(built_in) == recipe_identity(compose_config([]))
    assert custom.optim.class_path == "anywhere.Lion"
    with pytest.raises(ConfigError, match="the selected config has a custom optim"):
        compose_config(["optim=custom", "optim._target_=null"])


def test_element_of_a_saved_list_is_overridden(tmp_path: Path) -> None:
    (tmp_path / "config.yaml").write_text(to_yaml(compose_config([*LION, BETAS])))
    config = compose_config([f"--config-path={tmp_path / 'config.yaml'}", "optim.betas.1=0.99"])
    assert config.optim.init_args == {"betas": [0.9, 0.99]}
