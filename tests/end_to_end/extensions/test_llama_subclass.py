"""Custom models follow the selected size: a subclass of Llama through its config, and others by interpolation."""

import dataclasses
import json
from pathlib import Path

import pytest
import torch
import torch.nn.functional as F
import yaml
from hydra import compose, initialize_config_dir
from torch import nn

import llama_c4
from llama_c4.commands.main import main
from llama_c4.config.errors import ConfigError
from llama_c4.config.identity import build_run_label
from llama_c4.config.overrides.from_config import to_overrides
from llama_c4.launch.api_arguments import to_run_config
from llama_c4.launch.campaign.presets import format_preset
from llama_c4.launch.campaign.resources import configure_campaign
from llama_c4.model import compiled
from llama_c4.model.family import get_family
from llama_c4.model.llama import Llama, build_llama_config
from llama_c4.optim.roles import describe_parameters
from llama_c4.run.build import build_run_model, set_up_run
from llama_c4.run.checks.estimate import build_run_plan
from llama_c4.run.compose import compose_config
from llama_c4.run.sweep import plan_sweep
from llama_c4.run.train import run_training
from tests.checkout import ROOT
from tests.custom_models import TOY
from tests.end_to_end.runs import StopAt, assert_same, final_parts
from tests.micro_run import SHAPE

pytestmark = pytest.mark.slow
SQUARED_RELU = "model._target_=squared_relu.SquaredReLU"


class Unchanged(Llama):
    pass


class RenamesConfig(Llama):
    def __init__(self, cfg, **kwargs):
        super().__init__(cfg, **kwargs)


class Forwards(Llama):
    def __init__(self, *args, **kwargs):
        super().__init__(*args, **kwargs)


class Extended(Llama):
    def __init__(self, config, rank: int = 2, **kwargs):
        super().__init__(config, **kwargs)
        self.shift = nn.Parameter(torch.randn(config.hidden_size))
        self.adapter = nn.Linear(config.hidden_size, rank, bias=False)
        self.init_matrices(self.adapter)

    def hidden(self, tokens):
        return super().hidden(tokens) + self.shift


class BuildsOwnConfig(Llama):
    def __init__(self, **kwargs):
        super().__init__(build_llama_config(**kwargs))


class TakesNoOptions(Llama):
    def __init__(self, config):
        super().__init__(config)


class DropsOptions(Llama):
    def __init__(self, config, **kwargs):
        super().__init__(config)


class OwnLoss(Llama):
    def loss_sum(self, tokens, targets):
        return 2 * super().loss_sum(tokens, targets)


class Bigram(nn.Sequential):
    def __init__(self, vocab_size: int, hidden_size: int = 4):
        super().__init__(nn.Embedding(vocab_size, hidden_size), nn.Linear(hidden_size, vocab_size))


def target(name):
    return f"model._target_={__name__}.{name}"


def build(*overrides):
    return build_run_model(*set_up_run(compose_config([*SHAPE, *TOY, *overrides])))


@pytest.fixture(autouse=True)
def _examples(monkeypatch):
    monkeypatch.syspath_prepend(str(ROOT / "examples"))


def assert_same_settings(config, baseline):
    settings, expected = dataclasses.asdict(config), dataclasses.asdict(baseline)
    settings["model"] = {key: settings["model"][key] for key in expected["model"]} | {"name": "llama"}
    assert settings | {"run": config.run} == expected | {"run": baseline.run}  # except for the recorded choices
    assert build_run_plan(config) == build_run_plan(baseline)


@pytest.mark.parametrize(
    "overrides",
    [[], ["model=50m", "model.qk_norm=true", "model.init_std=0.01"], ["experiment=demo", "recipe=modern"]],
    ids=str,
)
def test_subclass_has_the_settings_and_budget_of_the_size(overrides):
    config, baseline = compose_config([*overrides, SQUARED_RELU]), compose_config(overrides)
    assert_same_settings(config, baseline)
    removed = config.model.num_layers * config.model.hidden_size * config.model.intermediate_size
    assert get_family(config.model).flops_per_token == get_family(baseline.model).flops_per_token - 6 * removed
    size = build_run_label(baseline).partition(f"-{baseline.optim.name}")[0]
    assert build_run_label(config).startswith(f"{size}-squaredrelu-")
    assert compose_config(to_overrides(config)).model == config.model


@pytest.mark.parametrize("overrides", [[], ["recipe=modern"], ["experiment=demo", "model.num_kv_heads=1"]], ids=str)
def test_model_file_takes_the_size_that_it_replaces(overrides, tmp_path):
    (tmp_path / "model").mkdir()
    (tmp_path / "model/mine.yaml").write_text("_target_: squared_relu.SquaredReLU\nqk_norm: true\n")
    config = compose_config([f"--config-dir={tmp_path}", "model=mine", *overrides])
    assert_same_settings(config, compose_config([*overrides, "model.qk_norm=true"]))


def test_application_config_follows_the_size():
    with initialize_config_dir(str(ROOT / "conf"), version_base="1.3"):
        config = compose("train", ["model=50m", f"+{SQUARED_RELU}", "model.qk_norm=true"])
    assert (
        to_run_config("train", config).model == compose_config(["model=50m", SQUARED_RELU, "model.qk_norm=true"]).model
    )


@pytest.mark.parametrize("name", ["Unchanged", "Forwards"])
def test_unchanged_subclass_is_the_built_in_model(name):
    options = ["recipe=modern", "model.head_init_std=0.1", "runtime.seed=7", "runtime.recompute=true"]
    model, baseline = build(*options, target(name)), build(*options)
    assert_same(dict(model.state_dict()), dict(baseline.state_dict()))
    assert [p.role for p in describe_parameters(model)] == [p.role for p in describe_parameters(baseline)]
    assert model.module.can_use_fast_path() and model.module.recompute
    tokens = torch.arange(32).view(2, 16)
    assert torch.equal(model.loss_sum(tokens, tokens + 1), baseline.loss_sum(tokens, tokens + 1))


@pytest.mark.parametrize("override", [SQUARED_RELU, target("Extended")])
def test_changed_subclass_keeps_the_other_weights_and_runs_its_modules(override):
    options = ["runtime.precision=float64", "runtime.loss=chunked"]
    model, baseline = build(*options, override), build(*options).state_dict()
    assert all(torch.equal(value, baseline.get(name, value)) for name, value in model.state_dict().items())
    tokens = torch.arange(32).view(2, 16)
    loss = model.loss_sum(tokens, tokens + 1)
    expected = F.cross_entropy(model(tokens).flatten(0, 1), tokens.flatten() + 1, reduction="sum")
    assert "Chunked" in loss.grad_fn.name()
    torch.testing.assert_close(loss, expected, rtol=1e-12, atol=0)


def test_compiled_subclass_keeps_the_chunked_loss(monkeypatch):
    monkeypatch.setattr(compiled, "compile_for_shape", lambda function, **_: torch.compile(function, backend="eager"))
    model, tokens = build(SQUARED_RELU, "runtime.loss=chunked"), torch.arange(32).view(2, 16)
    loss = compiled.compile_loss(model, shape=(2, 16), mode="default")(tokens, tokens + 1)
    assert "Chunked" in loss.grad_fn.name()
    torch.testing.assert_close(loss, model.loss_sum(tokens, tokens + 1))


def test_new_weights_follow_the_seed_and_the_initial_std():
    options = [target("Extended"), "model.rank=200", "model.init_std=0.5"]
    first, same, other = (build(*options, f"runtime.seed={seed}").state_dict() for seed in (1, 1, 2))
    for name in ("shift", "adapter.weight"):
        assert torch.equal(first[name], same[name]) and not torch.equal(first[name], other[name])
    assert first["adapter.weight"].std().item() == pytest.approx(0.5, rel=0.05)  # 3200 values: 4 standard errors


@pytest.mark.parametrize(
    ("overrides", "message"),
    [
        ([target("TakesNoOptions")], r"\*\*kwargs"),
        ([target("DropsOptions")], r"\*\*kwargs"),
        ([target("RenamesConfig")], r"__init__\(self, config, "),
        ([target("OwnLoss")], "loss_sum"),
        ([target("Unchanged"), "model.seed=1"], "runtime.seed"),
        ([target("Unchanged"), "model.num_heads=3"], "model.num_heads=3"),
        ([target("Unchanged"), "model.num_layers=0"], "model.num_layers=0"),
        ([target("Unchanged"), "model=speedrun"], "model=20m"),
        ([target("Unchanged"), "topology=packed4_awc"], "topology=sync"),
    ],
)
def test_unusable_subclass_is_rejected(overrides, message):
    with pytest.raises(ConfigError, match=message):
        build(*overrides)


def test_model_with_its_own_shape_gets_nothing_from_the_size():
    shape = {"num_layers": 1, "hidden_size": 8, "num_heads": 2, "intermediate_size": 8}
    cases = {
        (target("Bigram"),): {},
        (target("BuildsOwnConfig"), *(f"model.{key}={value}" for key, value in shape.items())): shape,
    }
    factory = "llama_c4.model.llama.build_llama_config"
    nested = [f"model.config.{key}={value}" for key, value in {"_target_": factory, **shape}.items()]
    cases[target("Unchanged"), *nested] = {"config": {"_target_": factory, **shape}}
    for overrides, arguments in cases.items():
        model = compose_config(["model=50m", *overrides]).model
        assert (model.name, model.init_args) == ("custom", arguments)


def test_subclass_resumes_opens_and_is_compared_with_its_baseline(micro_cache, tmp_path, capsys):
    common = [*SHAPE, *TOY, f"data.cache_dir={micro_cache}", f"run.output_dir={tmp_path}", "logging.progress=off"]
    for name, overrides in {"baseline": [], "straight": [SQUARED_RELU]}.items():
        run_training(compose_config([*common, *overrides, f"run.name={name}"]))
    config = compose_config([*common, SQUARED_RELU, "run.name=resumed"])
    run_training(config, stop=StopAt(5))
    assert json.loads((tmp_path / "resumed/status.json").read_text())["state"] != "finished"
    run_training(config)
    assert_same(final_parts(tmp_path / "resumed"), final_parts(tmp_path / "straight"))
    assert type(llama_c4.load(tmp_path / "resumed").model).__name__ == "SquaredReLU"
    sourced = compose_config([*TOY, SQUARED_RELU, f"training.init_from={tmp_path / 'baseline'}", *common[-3:]])
    assert sourced.model == config.model
    with pytest.raises(ConfigError, match=r"model\.num_heads: 2 → 1"):  # the tensors would fit
        compose_config([*common, target("Unchanged"), f"training.init_from={tmp_path}/baseline", "model.num_heads=1"])
    capsys.readouterr()
    assert main(["train", "--config-path", str(tmp_path / "resumed"), "--config-name", "config", "--cfg", "job"]) == 0
    assert yaml.safe_load(capsys.readouterr().out)["model"] == dataclasses.asdict(config.model)
    assert main(["compare", str(tmp_path / "baseline"), str(tmp_path / "straight")]) == 0
    assert "model=SquaredReLU" in capsys.readouterr().out


def test_other_model_interpolates_the_size_also_in_a_campaign_preset(tmp_path):
    width = "model.hidden_size='${calc:${preset.model.hidden_size} // 64}'"
    jobs = plan_sweep(["model=20m,50m", target("Bigram"), width])
    assert [job.config.model.init_args for job in jobs] == [{"hidden_size": 5}, {"hidden_size": 8}]
    (tmp_path / "experiment").mkdir()
    (tmp_path / "experiment/best.yaml").write_text(format_preset(jobs[0].config, jobs[0].overrides, comment="best"))
    for size, job in zip(([], ["model=50m"]), jobs, strict=True):
        assert compose_config([f"--config-dir={tmp_path}", "experiment=best", *size]).model == job.config.model


def test_sweep_of_sizes_that_build_one_model_is_rejected_unless_started(micro_cache, tmp_path):
    common = [*TOY, target("Bigram"), f"data.cache_dir={micro_cache}", f"run.output_dir={tmp_path}"]
    with pytest.raises(ConfigError, match=r"model=20m and model=50m.*preset\.model\.hidden_size"):
        plan_sweep(["model=20m,50m", *common])
    run_training(compose_config(["model=20m", *common]))
    assert len(plan_sweep(["model=20m,50m", *common])) == 2


@pytest.mark.release
def test_campaign_follows_the_sizes_or_is_rejected_unless_started(tmp_path):
    def list_widths(*overrides):
        campaign = configure_campaign(
            Path("campaign_20m_50m_90m"), overrides, outputs=tmp_path, folder=tmp_path, default_launcher="local"
        )
        return [getattr(runs[0].config.model, "hidden_size", None) for runs in campaign.candidates.values()]

    assert list_widths(SQUARED_RELU) == [320, 512, 640]
    with pytest.raises(ConfigError, match="model=20m and model=50m"):
        list_widths(target("Bigram"))
    (tmp_path / "campaign.yaml").touch()
    assert list_widths(target("Bigram")) == [None] * 3
