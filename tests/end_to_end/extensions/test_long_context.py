"""`evaluate` beyond the training length continues RoPE unchanged, and leaves the run's own result alone."""

import json
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

import llama_c4
from llama_c4.config.errors import ConfigError, DataError, DivergedError
from llama_c4.model import llama
from llama_c4.model.rope import MAX_ROPE_POSITIONS, RotaryTable
from llama_c4.results.runs.final_losses import get_final_loss
from llama_c4.results.runs.run_summary import read_run
from llama_c4.run.compose import compose_config
from llama_c4.run.loading.long_context import check_length_fits, explain_length_errors, extend_rope
from tests.micro_run import SHAPE
from tests.model.reference_llama import compute_reference_loss
from tests.tiny_training import tiny_runtime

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


def test_evaluate_keeps_a_given_batch_size_and_explains_a_length_that_fails(lab, monkeypatch):
    lab.train("model._target_=models.Positions")
    lab.run("evaluate", str(RUN), LONG, "--subset", "evaluation.batch_size=3", code=2)
    assert "fails beyond its training length" in lab.output and "at most 16" in lab.output

    monkeypatch.setattr("llama_c4.run.loading.long_context.read_total_memory", lambda device: 1)
    lab.run("evaluate", str(RUN), LONG, "--subset", "evaluation.batch_size=3", code=2)
    assert "GiB" in lab.output and "evaluation.batch_size=3" in lab.output
    lab.run("evaluate", str(RUN), "--subset", "evaluation.context_length=16")


def test_rope_is_extended_but_never_shortened():
    table = RotaryTable(8, 4, 100.0)
    for length in (32, 16):
        extend_rope(table, length)
        assert torch.equal(table(32), RotaryTable(32, 4, 100.0)(32))


def test_rope_is_extended_beyond_the_stored_positions():
    table = RotaryTable(8, 2, 100.0)
    extend_rope(table, MAX_ROPE_POSITIONS + 1)
    assert len(table(MAX_ROPE_POSITIONS + 1)) == MAX_ROPE_POSITIONS + 1


class StretchedTable(RotaryTable):
    """Its frequencies depend on its length."""

    def _compute(self, like, length):
        return super()._compute(like, length) / length


def test_rope_that_was_edited_or_would_change_is_not_extended():
    edited = RotaryTable(8, 4, 100.0)
    edited.table[1] = 0
    for table in (edited, StretchedTable(8, 4, 100.0)):
        with pytest.raises(ConfigError, match=r"rotary\.table.*its 8 positions"):
            extend_rope(torch.nn.ModuleDict({"rotary": table}), 32)


@pytest.mark.parametrize(
    ("override", "length", "needed_mib"),
    [
        ("runtime.attention=auto", 4096, 0),
        ("runtime.attention=reference", 4096, 1536),  # three tensors of 2 sequences × 2 heads × 4096² × 8 bytes
        ("runtime.attention=math", 4096, 1536),
        ("runtime.deterministic=true", 4096, 1536),
        ("model.document_end=0", 4096, 256),  # a mask for each sequence
        ("model.hidden_size=2048", 32, 128),  # 4 × 2048² weights, without gradients and moments
    ],
)
def test_the_needed_memory_counts_the_weights_and_the_matrices_of_attention(override, length, needed_mib, monkeypatch):
    config = compose_config([*SHAPE, "data=markov", override])

    def check(total_bytes):
        monkeypatch.setattr("llama_c4.run.loading.long_context.read_total_memory", lambda device: total_bytes)
        check_length_fits(config, tiny_runtime(), length=length, batch_size=2)

    check(None)
    check((needed_mib + 64) * 2**20)
    with pytest.raises(ConfigError, match=r"GiB.*evaluation\.batch_size=2"):
        check(needed_mib * 2**20)


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (torch.OutOfMemoryError(), "out of memory. Lower that length, or"),
        (MemoryError(), "out of memory"),
        (RuntimeError("DefaultCPUAllocator: can't allocate memory"), "out of memory"),
        (IndexError("index 16"), "index 16.*Use at most 16"),
        (DivergedError("NaN"), None),
        (DataError("corrupt"), None),
        (OSError("disk"), None),
    ],
    ids=repr,
)
def test_only_errors_that_the_length_may_cause_are_ascribed_to_it(error, expected):
    config = SimpleNamespace(model=SimpleNamespace(context_length=16))
    with (
        pytest.raises(ConfigError if expected else type(error), match=expected),
        explain_length_errors(config, length=64, batch_size=1),
    ):
        raise error
