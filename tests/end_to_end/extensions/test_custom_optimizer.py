"""Whole runs with custom optimizers and parameter groups."""

import json
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

import llama_c4
from llama_c4.commands.main import main
from llama_c4.commands.train import train_main
from llama_c4.config.errors import CheckpointError, ConfigError
from llama_c4.model.llama import Llama
from llama_c4.run.checks.config_and_inputs import check_config
from llama_c4.run.compose import compose_config
from llama_c4.run.train import run_training
from llama_c4.runtime.atomic_io import read_json
from llama_c4.storage.checkpoint.rebuild_weights import rebuild_weights
from llama_c4.storage.checkpoint.weights import load_weights
from tests.end_to_end.runs import StopAt, assert_same, final_parts, records
from tests.tiny_training import bitwise_equal

pytestmark = pytest.mark.slow

SCHEDULE_FREE = ["optim=schedule_free", "lr_schedule=constant"]
EVERY_EPOCH = ["training.checkpoint_policy=interval", "training.checkpoint_every_epochs=1"]


def average_weights(engine: dict[str, Any]) -> dict[str, torch.Tensor]:
    """Compute schedule-free's x from y = (1 − β1) z + β1 x, with β1 = 0.9."""
    saved = engine["optimizer"]["state_dict"]
    names = {i: n for g in saved["param_groups"] for i, n in zip(g["params"], g["param_names"], strict=True)}
    return {names[i]: (engine["model"][names[i]] - 0.1 * state["z"]) / 0.9 for i, state in saved["state"].items()}


class ScaledByInitialWeights(torch.optim.SGD):
    """Scales the gradient by a constant of the weights that it was constructed with, as DoG does."""

    def __init__(self, params: Any, lr: float) -> None:
        super().__init__(params, lr=lr)
        self.initial_norm = self.param_groups[0]["params"][0].norm().item()

    def step(self, closure: None = None) -> None:
        for group in self.param_groups:
            for p in group["params"]:
                p.grad.mul_(self.initial_norm)
        super().step()


def test_constant_of_the_initial_weights_survives_a_resume(micro: list[str], tmp_path: Path) -> None:
    runs = tmp_path / "runs"
    assert train_main([*micro, "run.name=source"]) == 0
    overrides = [*micro, f"optim._target_={__name__}.ScaledByInitialWeights", f"training.init_from={runs}/source"]
    assert train_main([*overrides, "run.name=whole"]) == 0
    config = compose_config(overrides)
    assert run_training(config, stop=StopAt(12)) == StopAt.exit_code
    assert run_training(config) == 0
    assert_same(final_parts(runs / "micro")["engine"], final_parts(runs / "whole")["engine"])


def test_branch_of_another_length_warns_about_total_steps(micro: list[str], tmp_path: Path) -> None:
    target = "optim._target_=tests.optim.classes.RequiresLength"
    assert train_main([*micro, target, "optim.weight_decay=0", "lr_schedule=constant"]) == 0
    source = f"training.branch_from={tmp_path}/runs/micro"
    assert train_main([source, target, "training.total_tokens=2800", f"run.output_dir={tmp_path}", "run.name=b"]) == 0
    assert "optim.total_steps=20" in (tmp_path / "b/run.log").read_text()


class FrozenNorm(Llama):
    def __init__(self, config: Any, **kwargs: Any) -> None:
        super().__init__(config, **kwargs)
        self.norm.weight.requires_grad_(False)


class AddNorm:
    def on_update_start(self, run: Any) -> None:
        weight = run.model.norm.weight
        if not weight.requires_grad:
            run.optimizer.add_param_group({"params": [("norm.weight", weight.requires_grad_())]})


def test_added_parameter_group_warns_and_does_not_resume(micro: list[str], caplog: pytest.LogCaptureFixture) -> None:
    callback = [f"+callbacks.add._target_={__name__}.AddNorm", "+callbacks.add.affects_training=true"]
    config = compose_config([*micro, f"model._target_={__name__}.FrozenNorm", *callback])
    assert run_training(config, stop=StopAt(12)) == StopAt.exit_code
    assert "cannot resume" in caplog.text
    with pytest.raises(CheckpointError, match=r"norm\.weight.*add_param_group"):
        run_training(config)


@pytest.mark.release
def test_run_with_two_optimizers_resumes_bitwise(micro: list[str], tmp_path: Path) -> None:
    overrides = ["optim=soap", "optim.groups.embedding._target_=schedulefree.AdamWScheduleFree"]
    assert train_main([*micro, *overrides, "run.name=reference"]) == 0
    config, num_stops = compose_config([*micro, *overrides]), 0
    while run_training(config, stop=StopAt(13 + 6 * num_stops)):
        num_stops += 1
    folder, reference = tmp_path / "runs/micro", tmp_path / "runs/reference"
    assert num_stops >= 2 and records(folder) == records(reference)
    for weights in ("model", "evaluation_model"):
        assert_same(final_parts(folder)["engine"][weights], final_parts(reference)["engine"][weights])
    assert "lr_schedule=constant" in (folder / "run.log").read_text()  # the warning


@pytest.mark.release
def test_schedule_free_reports_its_average_and_trains_independently_of_evaluations(
    micro: list[str], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    overrides, folder = [*micro, *SCHEDULE_FREE, "optim.lr=0.03", "training.total_tokens=1024"], tmp_path / "runs/micro"
    assert train_main([*overrides, "training.epoch_tokens=1024", "run.name=rare"]) == 0
    often = [*overrides, "training.epoch_tokens=256", *EVERY_EPOCH, "dynamics.updates=1", "dynamics.norms=1"]
    assert run_training(compose_config(often), stop=StopAt(16))
    recovery = torch.load(max((folder / "rescue").glob("*.pt")), weights_only=True)["parts"]["engine"]
    torch.testing.assert_close(dict(llama_c4.load(folder).model.state_dict()), average_weights(recovery))
    assert train_main(often) == 0
    assert "lr_schedule=constant" not in (folder / "run.log").read_text()  # no warning about the schedule

    engine = final_parts(folder)["engine"]
    assert_same(engine, final_parts(tmp_path / "runs/rare")["engine"])
    average = average_weights(engine)
    assert (average["embedding.weight"] - engine["model"]["embedding.weight"]).abs().max() > 1e-3
    torch.testing.assert_close(dict(llama_c4.load(folder).model.state_dict()), average)
    torch.testing.assert_close(load_file(folder / "checkpoints/epoch-0004/model.safetensors"), average)
    assert bitwise_equal(load_weights(folder / "checkpoints/epoch-0004", training=True).weights, engine["model"])
    capsys.readouterr()
    assert main(["evaluate", str(folder)]) == 0
    assert f"{read_json(folder / 'result.json')['loss']:.4f}" in capsys.readouterr().out

    # Stored updates connect the training weights of two checkpoints.
    earlier = load_weights(folder / "checkpoints/epoch-0003", training=True).weights["norm.weight"]
    updates = [load_file(folder / f"updates/update_{n:08d}.safetensors")["norm.weight"].float() for n in (7, 8)]
    torch.testing.assert_close(earlier + sum(updates), engine["model"]["norm.weight"], rtol=0, atol=3e-4)
    rebuilt = rebuild_weights(folder, 7, training=True).weights["norm.weight"]
    torch.testing.assert_close(rebuilt, earlier + updates[0], rtol=0, atol=3e-4)
    with pytest.raises(CheckpointError, match="evaluation weights after update 7"):
        rebuild_weights(folder, 7)


def test_state_that_becomes_unsavable_late_does_not_cost_the_weights(
    micro: list[str], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    overrides = [*micro, "optim._target_=tests.optim.classes.KeepsIterator", "optim.at=10", "optim.lr=0.1"]
    assert train_main([*overrides, "run.name=finished"]) == 0
    assert "cannot resume" in capsys.readouterr().err
    assert bitwise_equal(
        load_weights(tmp_path / "runs/finished").weights, final_parts(tmp_path / "runs/finished")["engine"]["model"]
    )
    assert run_training(compose_config(overrides), stop=StopAt(60))
    assert load_weights(tmp_path / "runs/micro").position.update >= 10
    with pytest.raises(CheckpointError, match="range_iterator"):
        run_training(compose_config(overrides), stop=StopAt(None))


def test_groups_are_logged_and_sharpness_that_assumes_one_rate_is_omitted(micro: list[str], tmp_path: Path) -> None:
    dynamics = ["dynamics.sharpness=3", "dynamics.probe_sequences=2", "training.total_tokens=384"]
    assert train_main([*micro, *dynamics, "optim=sgd", "optim.groups.norm.lr_ratio=3"]) == 0
    assert "sgd, lr 0.3, weight decay 0: layers.0.attention_norm" in (tmp_path / "runs/micro/run.log").read_text()
    row = json.loads((tmp_path / "runs/micro/dynamics/scalars.jsonl").read_text().splitlines()[-1])
    assert "sharpness/relative" in row and "sharpness/raw" not in row


@pytest.mark.parametrize(
    ("overrides", "fragment"),
    [
        (["optim._target_=tests.optim.classes.HidesMomentum", "optim.lr=0.1"], "resumed run would differ"),
        (["optim.groups.head.lr_ratio=2"], r"optim\.groups\.head"),
    ],
)
def test_error_comes_at_submission_and_before_the_first_update(
    overrides: list[str], fragment: str, micro: list[str], tmp_path: Path
) -> None:
    config = compose_config([*micro, *overrides])
    with pytest.raises(ConfigError, match=fragment):
        check_config(config)
    with pytest.raises(ConfigError, match=fragment):
        run_training(config, stop=StopAt(None))
    assert not list(tmp_path.rglob("metrics.jsonl"))


@pytest.mark.parametrize(("overrides", "warns"), [(["optim.lr=0.004"], True), (["optim.lr=1"], False)])
def test_a_class_that_expects_lr_1_warns_about_a_small_rate(overrides, warns, micro, tmp_path) -> None:
    assert train_main([*micro, "optim._target_=torch.optim.Adadelta", *overrides]) == 0
    assert ("set optim.lr=1" in (tmp_path / "runs/micro/run.log").read_text()) is warns
