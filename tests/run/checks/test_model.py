"""The checks that a custom model passes before training."""

import pytest
import torch

from llama_c4.config.errors import ConfigError
from llama_c4.run.checks.model import check_custom_model
from llama_c4.run.compose import compose_config
from llama_c4.runtime.device_and_precision import build_runtime
from llama_c4.runtime.seeding import get_rng_state
from tests.custom_models import FULL_BATCH, select
from tests.end_to_end.runs import assert_same


def list_warnings(name: str, *overrides: str) -> list[str]:
    config = compose_config([*select(name), *overrides])
    runtime = build_runtime(config.runtime)
    return list(check_custom_model(config, runtime).notes[len(runtime.notes) :])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "overrides"),
    [
        ("Nano", ["runtime.precision=bfloat16", "dynamics.curvature=1"]),
        ("Recurrent", ["runtime.precision=float64", "dynamics.curvature=1"]),
        ("Irregular", [*FULL_BATCH, "dynamics.curvature=1"]),
        ("Flawed", ["model.flaw=first_order", "dynamics.curvature=1", "dynamics.hessian=finite_differences"]),
    ],
)
def test_a_correct_model_passes_silently_and_consumes_no_random_numbers(name: str, overrides: list[str]) -> None:
    before = get_rng_state()
    assert list_warnings(name, *overrides) == []
    assert_same(get_rng_state(), before)


@pytest.mark.parametrize(
    ("name", "overrides", "expected"),
    [
        ("Nano", ["model.config.predicts_last=true"], r"\[2, 16, 64\].*\[2, 1, 72\].*last position"),
        ("Nano", ["model.config.is_causal=false", "runtime.precision=bfloat16"], "not causal"),
        ("Nano", ["model.config.is_causal=false", "model.config.zero_head=true"], "not causal"),
        ("Nano", ["evaluation.context_length=32"], r"validation pass.*\[1, 32\].*custom_models.py, line"),
        ("Nano", ["runtime.cuda_graph=true"], "runtime.cuda_graph=true.*custom"),
        ("Recurrent", ["model.bidirectional=true"], "not causal"),
        ("Stateful", FULL_BATCH, "trainer=full_batch"),
        ("Flawed", ["model.flaw=raises"], r"RuntimeError.*custom_models.py, line \d+"),
        ("Flawed", ["model.flaw=no_logits"], "a dict without logits"),
        ("Flawed", ["model.flaw=few_logits"], "model.vocab_size=64"),
        ("Flawed", ["model.flaw=late_buffer"], "resizes cache.*persistent=False"),
        ("Flawed", ["model.flaw=detached"], "no gradient"),
        ("Flawed", ["model.flaw=extra_state"], "weights_only=True"),
        ("Flawed", ["model.flaw=size"], "1,089 parameters.*1088"),
        ("Flawed", ["model.flaw=first_order", "dynamics.curvature=1"], "dynamics.hessian=finite_differences"),
    ],
)
def test_an_unusable_model_is_rejected_with_the_reason(name: str, overrides: list[str], expected: str) -> None:
    with pytest.raises(ConfigError, match=expected):
        list_warnings(name, *overrides)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "overrides", "expected"),
    [
        ("Flawed", ["model.flaw=declared_leak"], "not causal"),
        ("Flawed", ["model.flaw=eval_dropout"], "random in eval mode"),
        ("Flawed", ["model.flaw=hidden_counter"], "cannot resume exactly"),
        ("Flawed", ["model.flaw=needs_autocast", "runtime.precision=bfloat16"], "the kernel supports only bfloat16"),
        ("Recurrent", ["model.batch_first=false"], "batch_first=True"),
        ("Irregular", ["model.dropout=0.1", *FULL_BATCH], "dropout"),
        ("Stateful", [], "BatchNorm"),
    ],
)
def test_a_doubtful_model_gets_one_warning(name: str, overrides: list[str], expected: str) -> None:
    (warning,) = list_warnings(name, *overrides)
    assert expected in warning


def test_a_small_leak_is_found_after_tf32_was_enabled_per_backend() -> None:
    """The leak is below the tolerance of bfloat16, so only the comparison in full precision finds it."""
    torch.backends.cuda.matmul.fp32_precision = "tf32"
    try:
        with pytest.raises(ConfigError, match="not causal"):
            list_warnings("Flawed", "model.flaw=small_leak", "runtime.precision=bfloat16")
    finally:
        torch.backends.cuda.matmul.fp32_precision = "none"
