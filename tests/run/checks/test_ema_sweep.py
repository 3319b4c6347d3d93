"""Runs that differ in the half-life of their EMA are ranked by that EMA."""

import json

import pytest

from llama_c4.commands.main import main
from llama_c4.config.errors import ConfigError
from llama_c4.run.checks.new_runs import check_new_runs
from llama_c4.run.compose import compose_config
from tests.micro_run import micro_overrides
from tests.results.fake_recipes import write_recipes

KEY = "training.ema_half_life"


def check(half_lives, *overrides, is_new=(True, True)):
    commands = [["model=tiny", f"{KEY}={half_life}", *overrides] for half_life in half_lives]
    check_new_runs([compose_config(command) for command in commands], is_new, commands)


def test_new_sweep_needs_a_choice_of_weights():
    with pytest.raises(ConfigError, match=r"training\.ema_half_life.*evaluation\.weights=ema"):
        check([0.02, 0.1])
    check([0.02, 0.1], "evaluation.weights=ema")
    check([0.02, 0.1], "evaluation.weights=trained")
    check([0.02, 0.1], is_new=(False, True))
    check([0.1, 0.1])
    check(["null", 0.1])
    with pytest.raises(ConfigError, match=r"evaluation\.weights=ema and remove the value null"):
        check(["null", 0.02, 0.1], is_new=(True, True, True))


def test_optimum_is_that_of_the_emas_loss(tmp_path, capsys):
    ema_losses = {0.025: 3.2, 0.05: 3.05, 0.1: 3.0, 0.2: 3.05, 0.4: 3.2}
    write_recipes(tmp_path, {((KEY, value),): {1: 3.5, 2: 3.501} for value in ema_losses})
    for index, ema_loss in enumerate(ema_losses.values()):
        for seed in (1, 2):
            file = tmp_path / f"run-{index}-{seed}" / "result.json"
            file.write_text(json.dumps(json.loads(file.read_text()) | {"ema_loss": ema_loss + seed / 1000}))
    assert main(["compare", str(tmp_path), "--over", KEY]) == 0
    (line,) = [line for line in capsys.readouterr().out.splitlines() if line.strip().startswith("optimum")]
    assert " 0.1" in line


@pytest.mark.slow
@pytest.mark.parametrize(
    "sweep",
    [[f"{KEY}=0.02,0.1,0.5"], ["hydra/sweeper=optuna", "hydra.sweeper.n_trials=3", f"{KEY}=interval(0.02,0.5)"]],
    ids=["grid", "search"],
)
def test_hint_gives_a_sweep_whose_optimum_can_be_estimated(micro_cache, tmp_path, capsys, monkeypatch, sweep):
    monkeypatch.chdir(tmp_path)
    overrides = [text for text in micro_overrides(micro_cache, tmp_path / "runs") if not text.startswith("run.name")]
    assert main(["train", "-m", *overrides, *sweep]) == 2
    assert "evaluation.weights=ema" in capsys.readouterr().err
    assert main(["train", "-m", *overrides, *sweep, "evaluation.weights=ema"]) == 0
    assert main(["compare", "runs", "--over", KEY]) == 0
