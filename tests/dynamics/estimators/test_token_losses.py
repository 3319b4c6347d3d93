"""Per-target losses: values, indexing and absence of side effects."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from llama_c4.data.cache import TokenCache
from llama_c4.data.loading.indexed_sequences import InMemorySequences
from llama_c4.dynamics.estimators.token_losses import token_losses
from llama_c4.model.ops import cross_entropy as losses
from llama_c4.runtime.seeding import get_rng_state
from llama_c4.runtime.stop_signals import Stopped
from tests.data.small_cache import CONTEXT_LENGTH, VALIDATION_TOKENS, write_cache
from tests.tiny_llama import tiny_llama
from tests.tiny_training import tiny_runtime


@pytest.fixture
def cache(tmp_path: Path) -> TokenCache:
    return write_cache(tmp_path / "cache")


def validation_sequences(cache: TokenCache) -> InMemorySequences:
    """Eight sequences of the validation split; the last has one target and is padded."""
    assert (VALIDATION_TOKENS - 1) % CONTEXT_LENGTH == 1
    return InMemorySequences(cache.validation, np.arange(8), context_length=CONTEXT_LENGTH)


def test_loss_is_negative_log_probability(cache: TokenCache, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(losses.CHUNK_ROWS, "cpu", 5)  # chunks that end inside a row
    model, batch = tiny_llama(), validation_sequences(cache).gather(np.arange(8), device=torch.device("cpu"))
    actual = model.token_losses(batch.tokens, batch.targets)
    probabilities = model(batch.tokens).softmax(dim=-1)
    for b, t in np.ndindex(8, CONTEXT_LENGTH):
        target = int(batch.targets[b, t])
        if target == -100:
            assert actual[b, t].isnan()
        else:
            torch.testing.assert_close(actual[b, t], -probabilities[b, t, target].log(), rtol=1e-12, atol=0)
    torch.testing.assert_close(actual.nansum(), model.loss_sum(batch.tokens, batch.targets), rtol=1e-12, atol=0)


@pytest.mark.parametrize("batch_size", [1, 3, 8, 50])
def test_row_k_is_sequence_k_for_any_batch_size(cache: TokenCache, batch_size: int) -> None:
    model, sequences = tiny_llama(), validation_sequences(cache)
    actual = token_losses(model, sequences, batch_size=batch_size, runtime=tiny_runtime())
    assert actual.shape == (8, CONTEXT_LENGTH) and actual.dtype == np.float16
    for k in range(8):
        single_sequence = sequences.gather(np.array([k]), device=torch.device("cpu"))
        expected = model.token_losses(single_sequence.tokens, single_sequence.targets)[0].numpy()
        np.testing.assert_allclose(actual[k], expected, rtol=2**-11)


def test_measurement_has_no_side_effects_and_can_be_stopped(cache: TokenCache) -> None:
    model = tiny_llama().train()
    before, weights = get_rng_state(), [p.clone() for p in model.parameters()]
    token_losses(model, validation_sequences(cache), batch_size=2, runtime=tiny_runtime())
    assert torch.equal(get_rng_state()["torch"], before["torch"]) and model.training
    assert all(torch.equal(p, w) and p.grad is None for p, w in zip(model.parameters(), weights, strict=True))
    with pytest.raises(Stopped):
        token_losses(
            model, validation_sequences(cache), batch_size=2, runtime=tiny_runtime(), stop_requested=lambda: True
        )


def test_interrupted_measurement_resumes_to_same_result(cache: TokenCache) -> None:
    model, state = tiny_llama(), dict[str, Any]()
    for rows in (2, 4, 6):
        answers = iter([False, True])
        with pytest.raises(Stopped):
            token_losses(
                model,
                validation_sequences(cache),
                batch_size=2,
                runtime=tiny_runtime(),
                stop_requested=answers.__next__,
                state=state,
            )
        assert len(state["rows"]) == rows
    actual = token_losses(model, validation_sequences(cache), batch_size=2, runtime=tiny_runtime(), state=state)
    np.testing.assert_array_equal(
        actual, token_losses(model, validation_sequences(cache), batch_size=2, runtime=tiny_runtime())
    )
