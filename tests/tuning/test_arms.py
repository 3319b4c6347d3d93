"""The definition and the composed arms of a new study, without training."""

from pathlib import Path

import pytest
import yaml

from llama_c4.config.errors import ConfigError
from llama_c4.config.identity import recipe_identity
from llama_c4.launch.campaign.definition import parse_definition
from llama_c4.run.compose import compose_config
from llama_c4.tuning.changes.growth import Growth
from llama_c4.tuning.configure import configure_study
from llama_c4.tuning.forecast import Preview
from llama_c4.tuning.ladder_settings import describe_ladder_settings, list_equalizing_arguments, list_ladder_settings
from llama_c4.tuning.planner import RunKey
from llama_c4.tuning.request import parse_request
from llama_c4.tuning.size_lists import list_stage_arms
from llama_c4.tuning.storage import read_study, write_study
from llama_c4.tuning.templates import LONG_CHANGE
from tests.checkout import ROOT
from tests.micro_run import DATA, SHAPE

BASE = [*SHAPE, *DATA, "training.batch_tokens=128", "lr_schedule.warmup_steps=2", "optim.lr=0.01"]
NARROW = "optim.lr=0.007:0.01"


def define(*overrides, search=(), arms=(), **options):
    request = parse_request(overrides, keys=search, named_arms=arms, options=options)
    return Growth(None, request, []).definition, request.overrides


def configure(*overrides, base=BASE, search=(NARROW,), arms=(), folder=Path("study"), **options):
    request = parse_request([*base, *overrides], keys=search, named_arms=arms, options={"seeds": [1, 2], **options})
    return configure_study(request, folder)


def list_starts(study):
    return {arm: template.start for (_, arm), template in study.templates.items()}


def get_axes(study, arm="baseline"):
    return study.tuning.stages["size-1"].axes[arm]


def test_grown_study_orders_its_stages_by_budget_and_then_by_size():
    budgets = "training.tokens_per_parameter=20,40"
    stored, _ = define("model=20m,50m", budgets)
    request = parse_request(["model=20m,50m,90m", budgets])
    grown = Growth(stored, request, []).definition
    assert list(grown.stages) == ["20m", "50m", "90m", "20m-tpp40", "50m-tpp40", "90m-tpp40"]


def test_an_arm_that_differs_only_at_a_later_size_is_a_new_arm():
    stored, _ = define("model=20m,50m", arms=["base=", "wide=model.intermediate_size=1024,2048"])
    request = parse_request([], named_arms=["wider=model.intermediate_size=1024,3072"])
    grown = Growth(stored, request, []).definition
    assert grown.arms == {**stored.arms, "wider": ("model.intermediate_size=1024,3072",)}


def test_lists_become_sizes_arms_and_seeds():
    definition, others = define(
        *("optimizer=adamw,muon", "model=20m,50m", "runtime.seed=range(41,44)", "data=markov", "hydra/launcher=debug"),
        search=["optim.lr=1e-4:,optim.weight_decay"],
        arms=["both=optim=muon 'logging.wandb.tags=[a, b]'"],
    )
    assert others == ["data=markov", "hydra/launcher=debug"] and definition.name == "tune-adamw-muon-both"
    assert {name: stage.overrides for name, stage in definition.stages.items()} == {
        "20m": ("model=20m",),
        "50m": ("model=50m",),
    }
    assert list(definition.arms.values()) == [
        ("optim=adamw",),
        ("optim=muon",),
        ("optim=muon", "logging.wandb.tags=[a, b]"),
    ]
    search = definition.search
    assert (search.keys, search.bounds) == (("optim.lr", "optim.weight_decay"), {"optim.lr": (1e-4, None)})
    assert (search.seeds, definition.seeds) == ((41, 42, 43), (44,))
    assert (
        parse_definition(yaml.safe_load(yaml.safe_dump(definition.to_dict(), sort_keys=False)), source="") == definition
    )


def test_dimensions_are_paired_and_a_null_target_is_the_built_in_class():
    definition, _ = define("model.hidden_size=16,32", "model.num_layers=2,2", "model._target_=null,mine.Model")
    assert [stage.overrides for stage in definition.stages.values()] == [
        ("model.num_layers=2", f"model.hidden_size={width}") for width in (16, 32)
    ]
    assert definition.arms == {"baseline": (), "Model": ("model._target_=mine.Model",)}


@pytest.mark.parametrize(
    ("overrides", "options", "message"),
    [
        (["optim.lr=0.1,0.2"], {}, "the search chooses the values of optim.lr"),
        (["optim.beta2=interval(0.9,0.99)"], {}, "--search optim.beta2=LOW:HIGH"),
        (["runtime.seed=1"], {}, "at least two distinct seeds"),
        (["optim=adamw,adamw"], {}, "need different names"),
        (["model.num_heads=1,2", "model.num_layers=1,2,3"], {}, "one value per size"),
        (["model=20m,50m", "model.num_heads=1,2"], {}, "already gives the sizes"),
        ([], {"predict": True}, "nothing to predict from"),
        (["model=20m,50m"], {"arms": ["big=model=90m"]}, "the model sizes set model"),
        ([], {"arms": ["optim=muon"]}, "expected NAME=OVERRIDES"),
        ([], {"search": ["lr"]}, "cannot tune lr. Did you mean optim.lr"),
        ([], {"search": ["optim.lr=1e-3"]}, "KEY=LOW:HIGH"),
        ([], {"budget": -1.0}, "search.budget=-1.0"),
    ],
)
def test_invalid_arguments_are_rejected(overrides, options, message):
    with pytest.raises(ConfigError, match=message):
        define(*overrides, **options)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("overrides", "options", "message"),
    [
        (["model.context_length=16,8"], {}, r"context length and data seed \(model.context_length: 16 → 8"),
        ([], {"search": ["optim.lr=1e-300:1e300"]}, "at most a factor of"),
        (["training.tokens_per_parameter=30,20"], {}, "ascending order"),
        (["training.total_updates=8,16"], {"arms": ["a=", "b=training.total_tokens=512"]}, "b has a budget of its own"),
        (["logging.log_every=1,2"], {}, "differ in nothing but searched settings"),
        (["model.hidden_size=32,16"], {}, "ascending order"),
        ([], {"search": [NARROW, "optim.momentum"]}, "optim.momentum: no arm has this setting"),
        (["optim.weight_decay=0"], {"search": ["optim.weight_decay"]}, "no value other than 0"),
        (["optim.weight_decay=0"], {"search": [NARROW, "optim.weight_decay"]}, "it is null or 0"),
        (["training.total_updates=9"], {"search": ["training.batch_tokens=64:128"]}, "cannot be searched.*token count"),
        (["logging.wandb.group='${optim.lr}-${runtime.seed}'"], {}, "depends on both optim.lr and runtime.seed"),
        (
            ["optim=adamw,muon", "optim.weight_decay='${calc:${optim.lr}/${training.tokens_per_parameter}}'"],
            {},
            "depends on both optim.lr and the token budget",
        ),
        (["optim=adamw,muon"], {"budget": 11.0}, "expected at least 12 runs"),  # 2 x 3 to tune, 2 x 2 + 2 to confirm
    ],
)
def test_unfair_or_impossible_searches_are_rejected(overrides, options, message):
    with pytest.raises(ConfigError, match=message):
        configure(*overrides, **options)


@pytest.mark.slow
def test_arms_take_what_the_user_left_unset_and_the_token_count_from_the_baseline(monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "examples")
    model = "model._target_=my_model.Transformer model.width=32 ~model.hidden_size ~model.intermediate_size"
    arms = [
        "base=optim.weight_decay=0.2 optim.grad_clip=2",
        "unset=optim._target_=torch.optim.NAdam",
        f"model={model}",
    ]
    study = configure(arms=[*arms, "zero=optim._target_=torch.optim.Adamax optim.weight_decay=0"]).study
    stage = study.tuning.stages["size-1"]
    configs = list_starts(study)
    assert [(configs[arm].optim.weight_decay, configs[arm].optim.grad_clip) for arm in ("unset", "zero")] == [
        (0.2, 2),
        (0, 2),
    ]
    inherited, untuned = study.list_notes("unset")
    assert inherited == (
        "takes optim.weight_decay, optim.grad_clip, optim.betas, optim.decoupled_weight_decay from the baseline"
    )
    assert "optim.eps=1e-08, optim.momentum_decay=0.004 untuned" in untuned
    assert list(configs["unset"].optim.init_args["betas"]) == [0.9, 0.98]
    assert "optim.weight_decay: 0.2 → 0.0" in study.list_differences("zero")
    assert configs["model"].model.num_parameters > stage.parameters
    assert configs["model"].training.total_tokens == stage.tokens == 20 * stage.parameters // 128 * 128


@pytest.mark.slow
def test_only_a_named_budget_that_differs_from_the_baselines_setting_is_an_arms_own():
    wide = "model.intermediate_size=64 training.tokens_per_parameter"
    study = configure(arms=["base=", f"same={wide}=20", f"own={wide}=10"]).study
    stage = study.tuning.stages["size-1"]
    assert list_starts(study)["same"].training.total_tokens == stage.tokens
    assert stage.own_tokens == {"own": 10 * 5168 // 128 * 128}  # its own parameters, in whole batches


@pytest.mark.slow
def test_differences_omit_the_settings_that_come_with_an_optimizer():
    study = configure(arms=["base=", "idea=optim=muon optim.momentum=0.9"]).study
    assert study.list_differences("idea") == ["optim.momentum: absent → 0.9", "optim.name: adamw → muon"]
    assert "optim.norms.eps: absent → 1e-08" in study.list_differences("idea", is_complete=True)


@pytest.mark.slow
def test_mup_arm_gets_its_base_width_and_slope():
    study = configure("parametrization=standard,mup", "model.base_width=8").study
    assert [config.model.base_width for config in list_starts(study).values()] == [None, 8]
    assert [get_axes(study, arm)[0].slope for arm in ("standard", "mup")] == [None, -0.2]


@pytest.mark.slow
@pytest.mark.parametrize(("boundary", "largest"), [("auto", 1024), ("exact", 256)])
def test_search_omits_batches_that_the_evaluation_interval_would_limit(boundary, largest):
    interval = ["training.epoch_tokens=256", f"training.epoch_boundary={boundary}"]
    study = configure(*interval, search=["training.batch_tokens=128:1024"]).study
    assert get_axes(study)[0].values[-1] == largest


@pytest.mark.slow
def test_search_omits_values_that_a_class_rejects():
    study = configure("optim._target_=torch.optim.Adadelta", "optim.rho=0.5", search=["optim.rho=0.5:2"]).study
    assert get_axes(study)[0].values == [0.5, 0.707, 1.0]


@pytest.mark.slow
def test_two_elements_of_a_list_are_combined():
    arm = ["optim._target_=torch.optim.NAdam", "optim.betas=[0.9,0.9]"]
    study = configure(*arm, search=["optim.betas.0=0.9:0.95,optim.betas.1=0.9:0.95"]).study
    assert get_axes(study)[1].values == [0.9, 0.9282, 0.9487]  # time constants in steps of sqrt(2)
    key = RunKey("size-1", "baseline", "confirm", (("optim.betas.0", 0.9282), ("optim.betas.1", 0.9487)), 2)
    config = study.build_config(key)
    assert config.optim.init_args["betas"] == [0.9282, 0.9487]
    assert recipe_identity(config) == recipe_identity(compose_config(study.list_overrides(key)))


@pytest.mark.slow
@pytest.mark.parametrize(("keys", "is_unequal"), [([], True), (["optim.beta2=0.98:0.99"], False)])
def test_plan_notes_that_one_arm_searches_more_settings(keys, is_unequal):
    configured = configure("optim._target_=null,torch.optim.NAdam", search=[NARROW, "optim.betas.1=0.98:0.99", *keys])
    text = "\n".join(Preview(configured).describe([]))
    assert ("search different numbers of settings" in text) == is_unequal


@pytest.mark.slow
def test_stored_run_is_the_run_that_its_overrides_compose(tmp_path):
    """It has two searched values, a new seed, twice the tokens, fixed group rates and an interpolation."""
    search = ["optim.lr=0.005:0.01", "training.batch_tokens=64:512"]
    arms = ["modern=recipe=modern optim.embedding.weight_decay=${optim.lr}", "adamw="]
    write_study(configure("data.fixed_tokens=240", search=search, arms=arms, folder=tmp_path).study)
    study = read_study(tmp_path)
    assert get_axes(study, "modern")[1].values == [64, 96, 128, 176]  # multiples of 16, within the fixed set
    key = RunKey("size-1", "modern", "long", (("optim.lr", 0.005), ("training.batch_tokens", 176)), 2)
    config = study.build_config(key)
    assert recipe_identity(config) == recipe_identity(compose_config(study.list_overrides(key)))
    assert (config.optim.lr, config.optim.embedding.weight_decay, config.runtime.seed) == (0.005, 0.005, 2)
    assert [group.lr for group in config.optim.groups.values()] == [0.15, 0.002]
    assert (config.training.batch_tokens, config.training.tokens_per_parameter) == (176, 40)
    assert Path(config.run.output_dir) == tmp_path / "long" / "size-1"
    assert config.logging.wandb.group == "tune-modern-adamw/size-1@long"


@pytest.mark.slow
def test_only_the_baseline_has_a_long_run_and_it_has_twice_the_tokens():
    templates = configure("optim=adamw,sgd", "training.total_tokens=1280").study.templates
    assert templates["size-1", "adamw"].changes[LONG_CHANGE].settings["training.total_tokens"] == 2560
    assert LONG_CHANGE not in templates["size-1", "sgd"].changes


@pytest.mark.slow
def test_ladder_lists_what_it_varies_and_the_suggested_arguments_hold_that_equal():
    ladder = ["model=20m,50m", "optim.lr=0.01"]
    study = configure("recipe=published,modern", base=ladder, speedup=False).study
    settings = list_ladder_settings(study)
    assert describe_ladder_settings(settings) == [
        "the warm-up's share of the run: 0.1, 0.011 (published)",
        "optim.beta2: 0.98, 0.99 (published)",
        "training.batch_tokens: 131072, 32768 (published, modern)",
        "the warm-up's share of the run: 0.0026, 0.00027 (modern)",
    ]
    shared, arm_options = list_equalizing_arguments(study, settings)
    equalized = configure(*shared, base=ladder, arms=arm_options[1::2], speedup=False).study
    assert list_ladder_settings(equalized) == []


@pytest.mark.slow
def test_class_outside_torch_keeps_its_own_meaning_of_decoupled_weight_decay(tmp_path, monkeypatch):
    (tmp_path / "other_decay.py").write_text("import torch\n\nclass Other(torch.optim.NAdam):\n    pass\n")
    monkeypatch.syspath_prepend(tmp_path)
    study = configure("optim._target_=null,other_decay.Other", "optim.weight_decay=0.001").study
    assert "decoupled_weight_decay" not in list_starts(study)["Other"].optim.init_args
    assert any("default optim.decoupled_weight_decay=false" in note for note in study.list_notes("Other"))


def test_class_in_a_clones_own_conf_keeps_its_settings(lab, monkeypatch):
    own_conf = Path("clone/conf").absolute()
    (own_conf / "optim").mkdir(parents=True)
    (own_conf / "optim/mine.yaml").write_text("_target_: torch.optim.SGD\nweight_decay: 0.0001\n")
    monkeypatch.setattr("llama_c4.config.composition.hydra_files.is_built_in", lambda path: True)
    monkeypatch.setattr("llama_c4.config.shipped_files.conf_dir", lambda: own_conf)
    command = ["--config-dir", str(own_conf), "optim=adamw,mine", "--no-speedup"]
    lab.best_rates["custom"] = 0.01
    assert lab.start(*command) == 0
    assert {config.optim.weight_decay for config in lab.trained if config.optim.custom_class} == {0.0001}

    with monkeypatch.context() as earlier_version:
        earlier_version.setattr("llama_c4.tuning.arms.is_new_conf_file", lambda path: False)
        earlier_version.setattr("llama_c4.tuning.arms.find_stronger_decay", lambda *configs: None)
        assert lab.start(*command, folder="stored") == 0
    num_trained = len(lab.trained)
    assert lab.trained[-1].optim.weight_decay == 0.1
    assert lab.start(*command, folder="stored") == 0
    assert len(lab.trained) == num_trained


@pytest.mark.parametrize(
    ("written", "override"),
    [
        ('model.intermediate_size="${calc:2 * ${model.hidden_size}}"', None),
        ("model.intermediate_size='${calc:2 * ${model.hidden_size}}'", None),
        ('+optim.mode="a,b"', None),
        ("""'+optim.mode="a,b"'""", '+optim.mode="a,b"'),
        ('optim.lr="0.01"', "optim.lr=0.01"),
    ],
)
def test_an_arm_keeps_the_quotes_that_hydra_needs(written, override):
    definition, _ = define(arms=["base=", f"mine=optim.eps=0.1 {written}"])
    assert definition.arms["mine"] == ("optim.eps=0.1", override or written)


@pytest.mark.parametrize("values", [('"a,b"', '"c,d"'), ('"${calc:2 * ${model.hidden_size}}"', "80")])
def test_the_values_for_each_size_keep_their_quotes(values):
    definition, _ = define("model.hidden_size=16,32", arms=["base=", f"mine=+optim.mode={','.join(values)}"])
    overrides = [list_stage_arms(definition, stage)["mine"] for stage in definition.stages]
    assert overrides == [[f"+optim.mode={value}"] for value in values]


def test_classes_of_one_name_are_named_with_their_modules():
    definition, _ = define("model._target_=null,vres.Llama,plain.Llama,gated.Gated")
    assert list(definition.arms) == ["baseline", "vres.Llama", "plain.Llama", "Gated"]


def write_models(folder, **targets):
    (folder / "model").mkdir()
    for width, (name, target) in enumerate(targets.items(), start=2):
        model = {"hidden_size": 8 * width} | ({"_target_": f"tests.llama_variants.{target}"} if target else {})
        tree = yaml.safe_dump({"defaults": ["tiny", "_self_"], "model": model})
        (folder / f"model/{name}.yaml").write_text(f"# @package _global_\n{tree}")
    others = [text for text in BASE if not text.startswith(("model=", "model.hidden_size"))]
    return [f"--config-dir={folder}", f"model={','.join(targets)}", *others]


def test_models_of_different_classes_are_not_taken_for_sizes(tmp_path):
    with pytest.raises(ConfigError, match=r"--arm large=model\._target_=tests\.llama_variants\.GatedAttention"):
        configure(base=write_models(tmp_path, small=None, large="GatedAttention"))


@pytest.mark.slow
def test_models_of_one_class_are_sizes(tmp_path):
    configured = configure(base=write_models(tmp_path, small="GatedAttention", large="GatedAttention"))
    assert configured.study.tuning.ladder == ["small", "large"]


WIDE = "wide=model.intermediate_size="


@pytest.mark.parametrize(
    ("sizes", "values", "kept"),
    [("20m,50m", "64,128", "64,128,256"), ("20m,50m,90m", "64,128,320", "64,128,320")],
)
def test_an_earlier_command_does_not_shorten_an_arms_list(sizes, values, kept):
    stored, _ = define("model=20m,50m,90m", arms=["base=", f"{WIDE}64,128,256"])
    request = parse_request([f"model={sizes}"], named_arms=["base=", f"{WIDE}{values}"])
    assert Growth(stored, request, request.overrides).definition.arms["wide"] == (f"model.intermediate_size={kept}",)


def test_a_list_needs_no_value_for_a_longer_budget_or_a_size_without_its_arm():
    stored, _ = define("model=20m,50m", "training.tokens_per_parameter=20,40", arms=["base=", f"{WIDE}64,128"])
    for stage, value in (("20m-tpp40", 64), ("50m-tpp40", 128)):
        assert list_stage_arms(stored, stage)["wide"] == [f"model.intermediate_size={value}"]
    grown = Growth(stored, parse_request(["model=20m,50m,90m"], named_arms=["base="]), []).definition
    assert list_stage_arms(grown, "90m") == {"base": []}
    with pytest.raises(ConfigError, match="has 3 for 2 sizes"):
        define("model=20m,50m", "training.tokens_per_parameter=20,40", arms=["base=", f"{WIDE}64,128,256"])
