"""Whole runs of wrappers and of classes with a tensor rate, and what follows if a class misses the schedule."""

import shlex

import pytest
import torch

from llama_c4.commands.main import main
from llama_c4.commands.train import train_main
from llama_c4.config.errors import ConfigError
from llama_c4.config.overrides.from_config import to_overrides
from llama_c4.config.stored import load_config
from llama_c4.launch.sweeps.sweep import read_sweep
from llama_c4.run.checks.optimizer_findings import Findings
from llama_c4.run.compose import compose_config
from llama_c4.run.train import run_training
from llama_c4.storage.checkpoint.weights import load_weights
from tests.command_line import ROOT, quiet_environment
from tests.end_to_end.runs import StopAt, assert_same, records, train_until
from tests.tiers import release_after_first_case

ACCEPT = "run.accept_unscheduled=true"
CONSTANT = ["lr_schedule=constant", "lr_schedule.warmup_steps=0"]
BUDGET = ["training.total_tokens=768", "training.epoch_tokens=768", "training.micro_batch_size=2"]
ENGINES = {
    "two ranks": ["runtime.processes=2"],
    "packed workers": ["topology=packed4_awc"],
    "full batch": ["trainer=full_batch", "data.fixed_tokens=128"],
}


def select(name):
    return [f"optim._target_=tests.optim.classes.{name}", "optim.lr=0.01", "optim.weight_decay=0"]


def read_weights(folder):
    return load_weights(folder).weights


def train_with_stop(overrides, folder):
    config = compose_config([*overrides, f"run.name={folder.name}"])
    assert train_until(config, 24) == StopAt.exit_code
    assert not (folder / "result.json").exists()
    assert run_training(config) == 0


@pytest.mark.slow
@pytest.mark.usefixtures("warm_ranks")
@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.parametrize(
    ("name", "reference", "schedule"), [("HidesAdamW", "ListsAdamW", CONSTANT), ("TensorRate", "FloatRate", [])]
)
def test_class_trains_like_its_ordinary_twin_and_resumes(name, reference, schedule, engine, micro, tmp_path):
    overrides = [*micro, *BUDGET, *ENGINES[engine], *schedule]
    runs = tmp_path / "runs"
    assert train_main([*overrides, *select(reference), "run.name=twin"]) == 0
    train_with_stop([*overrides, *select(name)], runs / "resumed")
    torch.testing.assert_close(read_weights(runs / "resumed"), read_weights(runs / "twin"), rtol=0, atol=1e-7)


@pytest.mark.slow
@pytest.mark.usefixtures("warm_ranks")
@release_after_first_case
@pytest.mark.parametrize("engine", ENGINES)
def test_quantized_state_resumes_exactly(engine, micro, tmp_path):
    overrides = [*micro, *BUDGET, *ENGINES[engine], *select("QuantizesState")]
    assert train_main(overrides) == 0
    train_with_stop(overrides, tmp_path / "runs/resumed")
    assert_same(read_weights(tmp_path / "runs/resumed"), read_weights(tmp_path / "runs/micro"))


class ChangesRates:
    def on_train_start(self, run):
        self.scheduler = torch.optim.lr_scheduler.StepLR(run.optimizer, step_size=2, gamma=0.5)
        run.optimizer.register_step_pre_hook(lambda *_: None)

    def on_before_optimizer_step(self, run):
        if run.step == 2:
            run.optimizer.param_groups[1]["lr"] = 0.0

    def on_update_end(self, run):
        self.scheduler.step()


@pytest.mark.slow
def test_callback_and_measurements_treat_a_tensor_rate_like_a_number(micro, tmp_path):
    callback = [f"+callbacks.rates._target_={__name__}.ChangesRates", "+callbacks.rates.affects_training=true"]
    overrides = [*micro, *BUDGET, *callback, "dynamics.norms=1", "logging.log_every=1"]
    runs = tmp_path / "runs"
    assert train_main([*overrides, *select("FloatRate")]) == 0
    train_with_stop([*overrides, *select("TensorRate")], runs / "resumed")
    torch.testing.assert_close(read_weights(runs / "resumed"), read_weights(runs / "micro"), rtol=0, atol=1e-7)
    assert [row.get("lr") for row in records(runs / "resumed")] == [row.get("lr") for row in records(runs / "micro")]


class Watches:
    def on_train_start(self, run):
        pass

    def on_update_end(self, run):
        run.log({"next_lr": run.optimizer.param_groups[0]["lr"]})


@pytest.mark.slow
def test_observer_does_not_change_an_adapted_rate(micro, tmp_path):
    overrides = [*micro, *BUDGET, *CONSTANT, *select("AdaptsLrWithoutState")]
    assert train_main(overrides) == 0
    train_with_stop([*overrides, f"+callbacks.watch._target_={__name__}.Watches"], tmp_path / "runs/resumed")
    assert_same(read_weights(tmp_path / "runs/resumed"), read_weights(tmp_path / "runs/micro"))


@pytest.mark.parametrize("restart", ["run.code_change=restart", "run.on_finished=restart"])
def test_submitted_sweep_is_checked_again_only_if_it_restarts(restart, micro, tmp_path, monkeypatch):
    overrides = [*micro, *select("HidesAdamW"), "hydra/launcher=local"]
    monkeypatch.setattr("llama_c4.launch.sweeps.sweep.locate_sweep_folder", lambda *_, **__: tmp_path)
    assert read_sweep(overrides).jobs
    with pytest.raises(ConfigError, match="does not apply the schedule"):
        read_sweep([*overrides, restart])


@pytest.mark.slow
def test_refusal_ends_both_ranks_and_writes_nothing(micro, warm, tmp_path):
    arguments = ["train.py", *micro, *select("HidesAdamW")]
    ranks = [warm.start(arguments, cwd=ROOT, environment=quiet_environment() | v) for v in warm.build_rank_variables(2)]
    results = [rank.completed() for rank in ranks]
    assert [result.returncode for result in results] == [2, 2]
    assert "".join(result.stderr for result in results).count(ACCEPT) == 1
    assert not (tmp_path / "runs/micro").exists()


@pytest.mark.slow
def test_stored_run_resumes_with_a_warning(micro, tmp_path, capsys):
    config = compose_config([*micro, *select("ClipsAndHidesAdamW")])
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("llama_c4.run.train.examine_run", lambda *_: Findings())
        assert run_training(config, stop=StopAt(12)) == StopAt.exit_code
    assert train_main(["--resume", str(tmp_path / "runs/micro")]) == 0
    assert "does not apply the schedule" in capsys.readouterr().err


@pytest.mark.slow
def test_accepted_run_is_marked_and_can_be_repeated(micro, tmp_path, capsys):
    overrides = [text for text in [*micro, *BUDGET] if not text.startswith("run.name")]
    classes = "optim._target_=tests.optim.classes.HidesAdamW,tests.optim.classes.ListsAdamW"
    assert main(["train", "-m", *overrides, classes, "optim.lr=0.01"]) == 2
    fix = shlex.split(capsys.readouterr().err.splitlines()[-1].rpartition(" add ")[2])
    assert fix == [ACCEPT]
    assert main(["train", "-m", *overrides, classes, "optim.lr=0.01", *fix]) == 0
    assert f"rates that may not follow the schedule ({ACCEPT})" in " ".join(capsys.readouterr().out.split())
    folder = next((tmp_path / "runs").glob("*/result.json")).parent
    assert ACCEPT in to_overrides(load_config(folder))
    assert compose_config([f"--config-path={folder}", "runtime.seed=7"]).run.accept_unscheduled
