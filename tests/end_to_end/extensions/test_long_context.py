"""`evaluate` beyond the training length continues RoPE unchanged, and leaves the run's own result alone."""

import json
import shutil
from pathlib import Path

import pytest

import llama_c4
from llama_c4.model import llama
from llama_c4.results.runs.final_losses import get_final_loss
from llama_c4.results.runs.run_summary import read_run
from tests.micro_run import SHAPE
from tests.model.reference_llama import compute_reference_loss

MODELS = """
import torch

from llama_c4.model.llama import Llama

class Positions(Llama):
    def __init__(self, config, **kwargs):
        super().__init__(config, **kwargs)
        self.positions = torch.nn.Parameter(torch.zeros(config.context_length, config.hidden_size))

    def hidden(self, tokens):
        return super().hidden(tokens) + self.positions[: tokens.shape[-1]]

class EditedTable(Llama):
    def __init__(self, config, **kwargs):
        super().__init__(config, **kwargs)
        self.rotary.table[:, 1:] = self.rotary.table[0, 1:].clone()

class Hungry(Llama):
    def hidden(self, tokens):
        if tokens.shape[-1] > self.config.context_length:
            torch.empty(2**60, dtype=torch.uint8)
        return super().hidden(tokens)
"""
RUN = Path("outputs/run")
LONG = "evaluation.context_length=64"
SCALING = "model.rope_scaling={type: linear, factor: 2}"


@pytest.fixture
def lab(lab):
    shutil.copy(llama.__file__, "plain.py")
    lab.write("models.py", MODELS)
    lab.base = [*SHAPE, *lab.base[1:], "run.name=run", "model.init_std=0.3"]
    return lab


def read_evaluations():
    return [json.loads(line) for line in (RUN / "evaluations.jsonl").read_text().splitlines()]


def slow(*overrides):
    return pytest.param(overrides, marks=pytest.mark.slow, id=" ".join(overrides))


@pytest.mark.parametrize(
    "overrides",
    [
        (),
        slow("model._target_=plain.Llama"),
        slow("model._target_=tests.llama_variants.Unchanged"),
        slow(SCALING, "model.num_kv_heads=1", "model.qk_norm=true"),
    ],
)
def test_the_long_loss_equals_a_float64_calculation(lab, overrides):
    lab.train(*overrides, "evaluation.batch_size=8")
    files = {file: file.read_bytes() for file in (RUN / "result.json", *RUN.glob("validation_sums/*"))}
    assert "context length 64" in lab.run("evaluate", str(RUN), LONG)

    (record,) = read_evaluations()
    run = llama_c4.load(RUN)
    expected = compute_reference_loss(run.model, run.cache, length=64)
    assert record["loss"] == pytest.approx(expected, abs=2e-6) and abs(expected - read_run(RUN).final_loss) > 1e-4
    assert (record["context_length"], record["batch_size"]) == (64, 2)
    assert all(file.read_bytes() == content for file, content in files.items())


def test_a_sequence_with_more_tokens_than_a_usual_batch_is_evaluated_alone(lab):
    lab.train("evaluation.batch_size=1")
    lab.run("evaluate", str(RUN), LONG, "--subset")
    (record,) = read_evaluations()
    assert (record["context_length"], record["batch_size"]) == (64, 1)


@pytest.mark.slow
def test_a_long_loss_never_stands_in_for_a_missing_final_loss(lab):
    lab.train("evaluation.full_at_end=false")
    lab.run("evaluate", str(RUN), LONG)
    assert get_final_loss(read_run(RUN)) is None
    lab.run("evaluate", str(RUN))
    lab.run("evaluate", str(RUN), LONG, "evaluation.batch_size=3")
    _, own, long = read_evaluations()
    assert get_final_loss(read_run(RUN)) == own["loss"] != long["loss"] and long["batch_size"] == 3


@pytest.mark.slow
@pytest.mark.parametrize(
    ("target", "cause"), [("Positions", "models.py, line"), ("EditedTable", "rotary.table"), ("Hungry", "memory")]
)
def test_a_model_that_cannot_take_the_length_is_named_and_keeps_its_own(lab, target, cause):
    lab.train(f"model._target_=models.{target}")
    lab.run("evaluate", str(RUN), LONG, code=2)
    assert LONG in lab.output and cause in lab.output and not (RUN / "evaluations.jsonl").exists()
    lab.run("evaluate", str(RUN), "evaluation.context_length=16")
    assert read_evaluations()[0]["loss"] == pytest.approx(read_run(RUN).final_loss)


@pytest.mark.slow
def test_a_length_beyond_the_memory_is_rejected_before_it_is_tried(lab, monkeypatch):
    lab.train()
    monkeypatch.setattr("llama_c4.run.loading.long_context.read_total_memory", lambda device: 2**23)
    command = ["evaluate", str(RUN), "evaluation.context_length=900"]
    lab.run(*command)
    lab.run(*command, "runtime.attention=reference", code=2)  # its scores are 2 heads × 900² floats
    assert "evaluation.context_length=900" in lab.output and "GiB" in lab.output


def test_training_names_the_command_for_a_longer_length(lab):
    lab.train(LONG, code=2)
    assert f"evaluate RUN {LONG}" in lab.output and not RUN.exists()
