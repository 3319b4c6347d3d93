"""The example of an editable Muon, a Hessian estimate from a callback, and the micro-batches of a branch."""

from pathlib import Path

import pytest
import torch

import llama_c4
from llama_c4.commands.main import main
from llama_c4.config.errors import ConfigError
from llama_c4.optim.muon import Muon
from llama_c4.run.checks.config_and_inputs import check_config
from llama_c4.run.train import run_training
from tests.checkout import ROOT
from tests.end_to_end.runs import StopAt
from tests.micro_run import micro_overrides

SOPHIA = ["optim._target_=tests.optim.classes.NeedsHessian", "optim.weight_decay=0"]


class BuiltInSubclass(Muon):
    pass


class Estimate:
    """Calls `update_hessian` once."""

    def __init__(self, step: int) -> None:
        self.step = step

    def on_update_end(self, run):
        if run.step == self.step:
            run.optimizer.update_hessian()


def estimate_at(step):
    prefix = "+callbacks.estimate"
    return [f"{prefix}._target_={__name__}.Estimate", f"{prefix}.step={step}", f"{prefix}.affects_training=true"]


@pytest.fixture
def micro(micro_cache, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return [*micro_overrides(micro_cache, tmp_path), "logging.progress=off"]


@pytest.mark.slow
@pytest.mark.parametrize("is_tied", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_example_muon_equals_the_built_in_one(micro, monkeypatch, is_tied):
    monkeypatch.syspath_prepend(ROOT / "examples")
    shared = [f"--config-dir={ROOT / 'examples/conf'}", *micro, "runtime.precision=float64"]
    weights = []
    for name in ("muon", "my_muon"):
        assert main(["train", *shared, f"model.tie_embeddings={is_tied}", f"optim={name}", f"run.name={name}"]) == 0
        weights.append(llama_c4.load(name).model.state_dict())
    assert {weight.dtype for weight in weights[0].values()} == {torch.float64}
    torch.testing.assert_close(weights[1], weights[0], rtol=0, atol=1e-9)  # only the order of operations differs


def test_subclass_of_the_built_in_muon_is_refused_with_the_example():
    with pytest.raises(ConfigError, match=r"my_muon\.py"):
        check_config(llama_c4.compose("model=tiny", f"optim._target_={__name__}.BuiltInSubclass"))


@pytest.mark.slow
@pytest.mark.parametrize(
    "ranks", ["runtime.processes=1", pytest.param("runtime.processes=2", marks=[pytest.mark.slow, pytest.mark.release])]
)
def test_callback_must_call_update_hessian_before_the_first_validation(micro, capsys, monkeypatch, ranks):
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    assert main(["train", *micro, ranks, *SOPHIA, *estimate_at(2)]) == 0
    assert main(["train", *micro, ranks, *SOPHIA, *estimate_at(10), "run.name=late"]) == 1
    assert "update_hessian()" in capsys.readouterr().err
    assert not Path("late/result.json").exists()


@pytest.mark.slow
@pytest.mark.parametrize(("step", "exit_code"), [(1, 0), (10, 1)])
def test_resumed_run_knows_whether_update_hessian_was_called(micro, step, exit_code):
    overrides = [*micro, *SOPHIA, *estimate_at(step)]
    assert run_training(llama_c4.compose(*overrides), stop=StopAt(9)) == StopAt.exit_code
    assert main(["train", *overrides]) == exit_code


@pytest.mark.slow
@pytest.mark.parametrize(("code", "size"), [(["optim._target_=torch.optim.Adam"], 3), ([], 4)])
def test_branch_on_the_cpu_keeps_the_micro_batches_of_custom_code(micro, code, size):
    parent = [text for text in micro if text != "runtime=cpu"]
    assert main(["train", *parent, "runtime.device=cpu", "training.checkpoint_policy=interval", *code]) == 0
    branch = ["training.branch_from=micro/checkpoints/epoch-0001", "runtime=cpu", *code]
    assert llama_c4.compose(*branch).training.micro_batch_size == size
    assert llama_c4.compose(*branch, "training.micro_batch_size=2").training.micro_batch_size == 2
