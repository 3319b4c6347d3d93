"""The consistency check between training and evaluation forward passes, and its warning."""

from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn

from llama_c4.data.cache import TokenCache
from llama_c4.runtime.device_and_precision import Precision
from llama_c4.runtime.seeding import get_rng_state
from llama_c4.trainer.evaluation.probe import ForwardConsistencyProbe, ForwardPasses
from llama_c4.trainer.evaluation.validation import evaluate_sequences
from llama_c4.training_plan import Progress, TrainingPlan
from tests.data.small_cache import CONTEXT_LENGTH, write_cache
from tests.tiny_llama import tiny_llama
from tests.trainer.evaluation.tiny import TinyModel, runtime

PLAN = TrainingPlan(context_length=CONTEXT_LENGTH, batch_sequences=4, boundaries=(6, 12, 17))
SEQUENCES = np.array([1, 3, 6])


@pytest.fixture
def cache(tmp_path: Path) -> TokenCache:
    return write_cache(tmp_path / "cache")


def passes(cache: TokenCache, precision: Precision = "float32") -> ForwardPasses:
    """Build the passes for a micro-batch of six sequences, which contains every sequence twice."""
    shape = (6, CONTEXT_LENGTH)
    return ForwardPasses(cache.validation, SEQUENCES, micro_batch_shape=shape, runtime=runtime(precision))


def run_probe(model: nn.Module, cache: TokenCache, tolerance: float) -> tuple[dict[str, float], list[str]]:
    messages: list[str] = []
    probe = ForwardConsistencyProbe(passes(cache), PLAN, tolerance=tolerance, log=messages.append)
    engine = SimpleNamespace(evaluation_model=lambda: model, worker_models=lambda: iter(()))
    return probe.measure(engine, Progress(update=2, sequences=6)), messages


def test_all_passes_of_a_float32_model_give_the_loss_of_its_sequences(cache: TokenCache) -> None:
    model = tiny_llama(dtype=torch.float32, attention="auto", loss="chunked")
    direct = evaluate_sequences(
        model, cache.validation, SEQUENCES, context_length=CONTEXT_LENGTH, batch_size=3, runtime=runtime()
    )
    losses = passes(cache).compute_losses(model)
    assert losses == pytest.approx(dict.fromkeys(("training", "evaluation", "full_precision"), direct.loss), rel=1e-6)


def test_full_precision_pass_ignores_the_run_precision(cache: TokenCache) -> None:
    model = tiny_llama(dtype=torch.float32, attention="auto", loss="chunked")
    full, bfloat16 = (passes(cache, precision).compute_losses(model) for precision in ("float32", "bfloat16"))
    assert bfloat16["full_precision"] == full["evaluation"]
    assert 0 < abs(bfloat16["evaluation"] - full["evaluation"]) < 0.05


def test_differing_passes_warn_and_change_nothing(cache: TokenCache) -> None:
    model = TinyModel().train()  # dropout affects only the training pass
    before = get_rng_state()["torch"]
    record, messages = run_probe(model, cache, tolerance=0.01)
    assert record["kind"] == "forward_agreement" and (record["update"], record["epoch"]) == (2, 1)
    assert record["difference"] == pytest.approx(abs(record["training_loss"] - record["evaluation_loss"]))
    assert len(messages) == 1 and "evaluation.forward_tolerance=0.01" in messages[0]
    assert torch.equal(get_rng_state()["torch"], before) and model.training
    assert all(p.grad is None for p in model.parameters())


def test_agreeing_passes_are_silent_and_nan_warns(cache: TokenCache) -> None:
    model = tiny_llama(dtype=torch.float32)
    assert run_probe(model, cache, tolerance=0.01)[1] == []
    with torch.no_grad():
        model.norm.weight.fill_(torch.nan)
    assert len(run_probe(model, cache, tolerance=0.01)[1]) == 1
