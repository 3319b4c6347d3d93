"""Composing a run from a primary config that extends `train`, with `--config-name`."""

import inspect
import json
from argparse import ArgumentParser, Namespace
from pathlib import Path

import pytest
import yaml

import llama_c4
from llama_c4.commands.command import format_config_dirs
from llama_c4.commands.main import COMMANDS, COMPOSING_COMMANDS, main
from llama_c4.config.conf_files import conf_dir
from llama_c4.config.errors import ConfigError
from llama_c4.config.identity import parse_choices, recipe_identity
from llama_c4.launch.search.search_space import read_search_space
from llama_c4.run.sweep import plan_sweep

MINE = ["--config-dir=own", "--config-name=mine"]
HEADER = "defaults: [train, _self_]\n"
Capture = pytest.CaptureFixture[str]


@pytest.fixture(autouse=True)
def _work_in_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def write(text: str, name: str = "mine") -> None:
    file = Path(f"own/{name}.yaml")
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text)


def test_file_and_overrides_give_the_same_identity() -> None:
    write("defaults: [train, override model: 50m]\noptim: {lr: 0.123}\nhydra: {searchpath: ['pkg://llama_c4.conf']}")
    config = llama_c4.compose("-cd", "own", "-cn", "mine.yaml")
    typed = llama_c4.compose("model=50m", "optim.lr=0.123")
    assert recipe_identity(config) == recipe_identity(typed)
    assert parse_choices(config.run.choices)["config_name"][0] == "mine"
    assert "config_name" not in str(typed)


def test_control_keeps_the_files_batch_size() -> None:
    write(HEADER + "training: {batch_tokens: 2048}")
    config = llama_c4.compose(*MINE, "experiment=full_batch", "control=fresh_1x")
    assert config.training.batch_tokens == 2048


def test_overruled_batch_size_does_not_displace_the_controls() -> None:
    write("defaults: [_self_, train]\ntraining: {batch_tokens: 2048}")
    overrides = ("experiment=full_batch", "control=fresh_1x")
    assert llama_c4.compose(*MINE, *overrides).training == llama_c4.compose(*overrides).training


def test_token_cache_supplies_only_what_the_file_leaves_unset() -> None:
    manifest = {"source": {"kind": "markov"}, "shuffle": None, "tokenizer": None, "shard_tokens": 64, "vocab_size": 256}
    Path("manifest.json").write_text(json.dumps(manifest))
    write(HEADER + "model: {vocab_size: 512}")
    config = llama_c4.compose(*MINE, "data.cache_dir=.")
    assert (config.data.name, config.model.vocab_size) == ("markov", 512)


@pytest.mark.slow
def test_each_spelling_selects_the_file(capsys: Capture) -> None:
    write(HEADER)
    for flags in ("-cd own --config-name=mine.yaml", "--config-path own -cn mine"):
        assert main(["train", *flags.split(), "--cfg", "job", "-p", "run.choices"]) == 0
        assert parse_choices(yaml.safe_load(capsys.readouterr().out))["config_name"][0] == "mine"


def test_mistyped_name_and_missing_defaults_get_their_hints(capsys: Capture) -> None:
    write("model: {num_layers: 2}\noptim: {lr: 0.1}\nrun: {name: x}")
    for name, hint in [("mien", "mean mine"), ("mine", "- train")]:
        assert main(["train", "-cd", "own", "-cn", name, "--cfg", "job"]) == 2
        assert hint in capsys.readouterr().err


@pytest.mark.parametrize("is_hidden", [False, True])
def test_saved_config_that_hides_the_file_gets_a_warning(is_hidden: bool, caplog: pytest.LogCaptureFixture) -> None:
    Path("config.yaml").write_text("model: {}\noptim: {name: adamw}\nrun: {}")
    write(HEADER, "config" if is_hidden else "mine")
    arguments = format_config_dirs(Namespace(config_dir=["own", "."], config_name="config"))
    assert arguments[-1] == "--config-path=config.yaml"
    assert ("own/config.yaml" in caplog.text) == is_hidden


@pytest.mark.slow
def test_sweeps_and_searches_keep_the_file() -> None:
    write(HEADER + "optim: {beta1: 0.5}\nhydra: {sweep: {dir: grid}, sweeper: {params: {optim.lr: '0.1,0.2'}}}")
    jobs = plan_sweep(MINE)
    assert [job.label for job in jobs] == ["optim.lr=0.1", "optim.lr=0.2"]
    assert jobs[1].config.run.output_dir == "grid"
    assert jobs[1].config.optim == llama_c4.compose("optim.beta1=0.5", "optim.lr=0.2").optim
    assert list(read_search_space([*MINE, "optim.lr=interval(0.1,0.2)"]).fixed) == MINE


@pytest.mark.slow
def test_edit_of_a_base_changes_the_hash() -> None:
    write("defaults: [base, _self_]")
    write(HEADER + "optim: {lr: 0.1}", "base")
    before = llama_c4.compose(*MINE)
    write(HEADER + "optim: {lr: 0.2}", "base")
    assert llama_c4.compose(*MINE).run.choices != before.run.choices


@pytest.mark.slow
@pytest.mark.parametrize("choice", ["model=50m", "experiment=deep", "optim=sgd"])
def test_overruled_choice_is_recorded(choice: str) -> None:
    write(HEADER + "model: {num_layers: 3}")
    write("model: {num_layers: 30}", "experiment/deep")
    assert main(["train", *MINE, choice, "--cfg", "job", "-p", "optim.name"]) == 0
    assert ("model.num_layers" in " ".join(llama_c4.compose(*MINE, choice).run.overruled)) == (choice != "optim=sgd")


@pytest.mark.slow
def test_own_train_yaml_gets_a_warning_whose_advice_works(caplog: pytest.LogCaptureFixture) -> None:
    write(HEADER + "optim: {weight_decay: 0.37}", "train")
    assert llama_c4.compose("-cd", "own").optim == llama_c4.compose().optim
    assert caplog.text.count("own/train.yaml") == 1 and "--config-name" in caplog.text

    caplog.clear()
    Path("own/train.yaml").rename("own/mine.yaml")
    assert llama_c4.compose(*MINE).optim.weight_decay == 0.37
    assert not caplog.text


@pytest.mark.slow
@pytest.mark.parametrize(
    ("defaults", "is_lost"),
    [("_self_, train, override model: 50m", True), ("train, override model: 50m, _self_", False)],
)
def test_values_that_lose_by_order_name_self(defaults: str, is_lost: bool) -> None:
    write(f"defaults: [{defaults}]\noptim: {{lr: 0.123}}")
    assert (llama_c4.compose(*MINE, "optim=sgd").optim.lr != 0.123) == is_lost
    assert ("_self_" in " ".join(llama_c4.compose(*MINE).run.overruled)) == is_lost


@pytest.mark.slow
@pytest.mark.parametrize(
    ("entry", "overrides"),
    [("machine: laptop", []), ("optional machine: laptop", []), ("local", []), ("machine: desk", ["machine=laptop"])],
)
def test_a_file_after_self_overrides_the_primary_config(entry: str, overrides: list[str]) -> None:
    write(f"defaults: [train, _self_, {entry}]\ntraining: {{micro_batch_size: 4}}")
    write("# @package _global_\ntraining: {micro_batch_size: 8}", "machine/desk")
    for name in ("machine/laptop", "local"):
        write("# @package _global_\ntraining: {micro_batch_size: 2}", name)
    config = llama_c4.compose(*MINE, *overrides)
    assert (config.training.micro_batch_size, config.run.overruled) == (2, ())


@pytest.mark.slow
@pytest.mark.parametrize(("own", "local"), [("model: {num_layers: 3}", ""), ("", "model: {num_layers: 3}")])
def test_a_layered_primary_config_must_not_undo_an_experiment(own: str, local: str) -> None:
    write(f"defaults: [train, _self_, local]\n{own}")
    write(f"runtime: {{threads: 1}}\n{local}", "local")
    write("model: {num_layers: 30}", "experiment/deep")
    (message,) = llama_c4.compose(*MINE, "experiment=deep").run.overruled
    assert "deep.yaml" in message and "model.num_layers" in message


def test_one_wrong_choice_gives_one_error() -> None:
    write("defaults: [_self_, train, override model: 50m, override optim: adamx]")
    with pytest.raises(ConfigError, match="adamx") as error:
        llama_c4.compose(*MINE)
    assert len(error.value.messages) == 1


@pytest.mark.parametrize(
    ("name", "text", "hint"),
    [
        pytest.param("mine", (conf_dir() / "train.yaml").read_text(), "- train", id="copy"),
        ("train", HEADER, "Rename"),
        ("mine", "optim: {lr: 0.1}", "- train"),
        ("mine", "defaults: [", "YAML"),
        ("mine", "defaults: [trian]", "trian"),
        ("mine", HEADER + "model: 50m", "override /model: 50m"),
        ("mine", HEADER + "hydra: {searchpath: [other]}", "--config-dir"),
        ("experiment/mine", "defaults: [override /model: 50m]", "experiment=mine"),
    ],
)
def test_invalid_file_gets_a_hint(name: str, text: str, hint: str) -> None:
    write(text, name)
    with pytest.raises(ConfigError, match=hint) as error:
        llama_c4.compose("-cd", "own", "-cn", name)
    assert f"own/{name}.yaml" in str(error.value)


@pytest.mark.slow
def test_no_command_or_function_ignores_the_flag(capsys: Capture) -> None:
    write(HEADER + "optim: {lr: -123}")  # whatever uses the file reports this value
    for name, command in COMMANDS.items():
        parser = ArgumentParser()
        command.add_arguments(parser)
        required = []
        for action in parser._actions:
            if action.required:
                required += [*action.option_strings[:1], next(iter(action.choices or ["1"]))]
        assert main([name, *required, *MINE]) == 2, name
        message = capsys.readouterr().err.splitlines()[-1]
        assert ("-123" if name in COMPOSING_COMMANDS else "--config-name") in message, name

    for arguments in (["preflight", "campaign_toy", *MINE], ["tune", "--dry-run", "--arm", f"a={' '.join(MINE)}"]):
        assert main(arguments) == 2
        assert "experiment=NAME" in capsys.readouterr().err

    expected = {"compose": "-123", "tune": "experiment=NAME"}
    for name in llama_c4.__all__:
        function = getattr(llama_c4, name)
        if not inspect.isfunction(function):
            continue
        signature = inspect.getfullargspec(inspect.unwrap(function))
        if signature.varargs or "overrides" in (*signature.args, *signature.kwonlyargs):
            with pytest.raises(ConfigError, match=expected.pop(name)):
                function(*MINE)
    assert not expected
