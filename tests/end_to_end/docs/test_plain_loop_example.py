"""examples/plain_loop.py reaches the losses of `train`, or rejects the overrides."""

import re
import runpy
import sys
from pathlib import Path

import pytest

import llama_c4
from llama_c4.runtime.process_state import restore_process_state
from tests.checkout import ROOT
from tests.end_to_end.runs import records
from tests.model.source_edits import SQUARED_RELU, edit_llama

# The micro run has four evaluation intervals. Each has updates of 3 + 3 + 2 sequences, and ends with one of 3.
RECIPE = ["optim.lr=0.02", "optim.weight_decay=0.3", "optim.grad_clip=0.7", "logging.log_every=1"]
OTHER_SETTINGS = [
    *("optim.grad_clip=null", "optim.beta1=0.8", "optim.beta2=0.9", "optim.eps=1e-4", "lr_schedule=wsd", "loader=v1"),
    *("model.tie_embeddings=false", "model.qk_norm=true", "model.num_kv_heads=1", "model.head_dim=4"),
    *("runtime.seed=1", "runtime.data_seed=2", "runtime.precision=float64"),
    *("evaluation.subset_seed=3", "evaluation.batch_size=5", "evaluation.full_at_end=false"),
]
TOLERANCE = 5e-6
"""In nats. Printing rounds by up to 5e-7, and float32 resolves a loss of 4 to 5e-7."""


@pytest.fixture
def run_example(monkeypatch, tmp_path):
    """`run_example(*overrides)` runs the file as a script in an empty folder, and returns its exit code."""
    monkeypatch.chdir(tmp_path)

    def run(*overrides: str) -> int:
        monkeypatch.setattr(sys, "argv", ["plain_loop.py", *overrides])
        try:
            with restore_process_state():
                runpy.run_path(str(ROOT / "examples/plain_loop.py"), run_name="__main__")
        except SystemExit as error:
            return error.code
        return 0

    return run


def assert_same_losses(output: str, run_dir: Path) -> None:
    for name, kinds in ("training", ["train"]), ("validation", ["validation", "final_validation"]):
        printed = [float(loss) for loss in re.findall(rf"{name} loss ([\d.]+)", output)]
        logged = [record["loss"] for record in records(run_dir) if record["kind"] in kinds]
        assert len(logged) >= 4
        assert printed == pytest.approx(logged, abs=TOLERANCE, rel=0)


def test_losses_equal_those_of_train(run_example, micro, capsys, tmp_path):
    assert run_example(*micro, *RECIPE) == 0
    output = capsys.readouterr().out
    assert not list(tmp_path.iterdir())

    run_dir = llama_c4.train(llama_c4.compose(*micro, *RECIPE))
    assert_same_losses(output, run_dir)
    was_clipped = {record["grad_norm"] > 0.7 for record in records(run_dir) if record["kind"] == "train"}
    assert was_clipped == {True, False}


@pytest.mark.slow
def test_other_supported_settings_take_effect(run_example, micro, capsys):
    overrides = [*micro, *RECIPE, *OTHER_SETTINGS]
    assert run_example(*overrides) == 0
    output = capsys.readouterr().out
    assert_same_losses(output, llama_c4.train(llama_c4.compose(*overrides)))


@pytest.mark.slow
def test_an_edit_of_the_model_takes_effect(run_example, micro, capsys, monkeypatch):
    edit_llama(monkeypatch, *SQUARED_RELU)
    assert run_example(*micro, *RECIPE) == 0
    output = capsys.readouterr().out
    assert_same_losses(output, llama_c4.train(llama_c4.compose(*micro, *RECIPE)))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("overrides", "message"),
    [
        ("optim=muon", "optim.name=muon"),
        ("+optim.groups.embedding.lr=0.1", "optim.groups.embedding"),
        ("model.parametrization=mup model.base_width=8", "model.parametrization=mup"),
        ("topology=packed4_atc", "topology.name="),
        ("training.ema_half_life=0.1", "training.ema_half_life=0.1"),
        ("+callbacks.norms._target_=examples.activation_norms.ActivationNorms", "callbacks.norms"),
        ("runtime.processes=2", "runtime.processes=2"),
        ("optim.lr=-1", "optim.lr=-1"),
        ("data.cache_dir=missing", "llama-c4 prepare"),
    ],
)
def test_unsupported_settings_and_invalid_input_are_rejected(overrides, message, run_example, micro, capsys):
    assert run_example(*micro, *overrides.split()) == 2
    output = capsys.readouterr()
    assert message in output.err and output.out == ""
