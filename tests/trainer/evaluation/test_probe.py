"""The validator and the probes: data access, compilation, records, and absence of side effects on training."""

from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import Tensor

from llama_c4.config.errors import DataError, TrainingError
from llama_c4.config.schema import EvaluationConfig
from llama_c4.data.cache import TokenCache, TokenSplit
from llama_c4.trainer.evaluation.probe import SubsetProbe, TrainingSampleProbe, run_final_validation
from llama_c4.trainer.evaluation.validation import Validator, evaluate_sequences
from llama_c4.training_plan import Progress, TrainingPlan
from tests.data.small_cache import CONTEXT_LENGTH, small_tokens, write_cache
from tests.trainer.evaluation.tiny import TinyModel, runtime

PLAN = TrainingPlan(context_length=CONTEXT_LENGTH, batch_sequences=4, boundaries=(6, 12, 17))


@pytest.fixture
def cache(tmp_path: Path) -> TokenCache:
    return write_cache(tmp_path / "cache", text_bytes=100)


def validator(
    cache: TokenCache,
    *,
    subset_blocks: int = 1024,
    sampled_train_tokens: int | None = None,
    sample_blocks: int | None = None,
    context_length: int | None = None,
    batch_size: int = 3,
    compile_mode: str | None = None,
) -> Validator:
    config = EvaluationConfig(
        subset_blocks=subset_blocks,
        subset_seed=12345,
        sampled_train_tokens=sampled_train_tokens,
        sample_blocks=sample_blocks,
        context_length=context_length,
        batch_size=batch_size,
        full_at_end=True,
        per_worker="auto",
        forward_tolerance=None,
        samples=0,
    )
    return Validator(cache, config, context_length=CONTEXT_LENGTH, runtime=runtime(compile_mode=compile_mode))


@dataclass
class Engine:
    """The part of an engine that probes use."""

    evaluates_ema = False
    use_ema_weights = staticmethod(nullcontext)

    model: TinyModel

    def evaluation_model(self) -> TinyModel:
        return self.model


def test_subset_has_only_full_sequences_and_full_split_includes_the_remainder(cache: TokenCache) -> None:
    model = TinyModel()
    subset, full = validator(cache).evaluate_subset(model), validator(cache).evaluate_full_split(model)
    assert (subset.num_sequences, subset.num_targets) == (7, 28)
    assert (full.num_sequences, full.num_targets) == (8, 29)


def test_subset_equals_the_direct_loss_of_its_sequences(cache: TokenCache) -> None:
    model, small = TinyModel(), validator(cache, subset_blocks=4)
    indices = small.subset_indices.tolist()
    assert len(set(indices)) == 4
    direct = evaluate_sequences(
        model, cache.validation, indices, context_length=CONTEXT_LENGTH, batch_size=3, runtime=runtime()
    )
    assert small.evaluate_subset(model) == direct


def test_subset_is_read_once_and_cached(cache: TokenCache, monkeypatch: pytest.MonkeyPatch) -> None:
    read, starts = TokenSplit.read, []

    def recording(split: TokenSplit, start: int, count: int, out: np.ndarray | None = None) -> np.ndarray:
        starts.append(start)
        return read(split, start, count, out)

    monkeypatch.setattr(TokenSplit, "read", recording)
    cached = validator(cache, subset_blocks=4)
    first = cached.evaluate_subset(TinyModel())
    scan = list(starts)
    assert scan == sorted(scan)
    assert cached.evaluate_subset(TinyModel()) == first
    assert starts == scan


def test_validation_split_shorter_than_a_sequence_is_rejected(tmp_path: Path) -> None:
    short = write_cache(tmp_path / "short", validation=small_tokens(CONTEXT_LENGTH))
    with pytest.raises(DataError, match=r"validation split has 4 tokens.*model\.context_length=4.*validation_tokens"):
        validator(short)


def test_only_batches_of_the_full_size_run_compiled(cache: TokenCache, monkeypatch: pytest.MonkeyPatch) -> None:
    modes, shapes = [], []

    def counting(function: Callable[[Tensor, Tensor], Tensor], *, mode: str = "default", **_: object) -> object:
        modes.append(mode)

        def compiled(tokens: Tensor, targets: Tensor) -> Tensor:
            shapes.append(tuple(tokens.shape))
            return function(tokens, targets)

        return compiled

    monkeypatch.setattr(torch, "compile", counting)
    model, both = TinyModel(), validator(cache, compile_mode="default")
    both.evaluate_subset(model)  # 3 + 3 + 1 sequences
    both.evaluate_full_split(model)  # 3 + 3 + 2 sequences
    both.evaluate_subset(model)
    assert modes == ["default"]
    assert shapes == [(3, 4)] * 6


def test_probe_is_due_at_epoch_ends_and_records_its_position(cache: TokenCache) -> None:
    model, probe = TinyModel(), SubsetProbe(validator(cache), PLAN)
    assert [probe.should_measure(PLAN.update(i)) for i in range(6)] == [False, True, False, True, False, True]
    record = probe.measure(Engine(model), Progress(update=4, sequences=12))
    expected = validator(cache).evaluate_subset(model)
    assert record.pop("seconds") > 0
    assert record == {
        "kind": "validation",
        "scope": "subset",
        "update": 4,
        "epoch": 2,
        "targets": 48,
        "loss": expected.loss,
        "perplexity": expected.perplexity,
        "bits_per_byte": expected.bits_per_byte,
        "num_targets": 28,
        "num_blocks": 7,
    }


def test_the_training_sample_is_measured_at_epoch_ends_over_sequences_spread_evenly(cache: TokenCache) -> None:
    model = TinyModel()
    # The cache has 32 sequences. The first 20 are sampled at the midpoints of 5 intervals of 4.
    sampled = validator(cache, subset_blocks=5, sampled_train_tokens=20 * CONTEXT_LENGTH + 1)
    probe = TrainingSampleProbe(sampled, PLAN)
    assert [probe.should_measure(PLAN.update(i)) for i in range(3)] == [False, True, False]
    record = probe.measure(Engine(model), Progress(update=4, sequences=12))
    direct = evaluate_sequences(
        model, cache.train, [2, 6, 10, 14, 18], context_length=CONTEXT_LENGTH, batch_size=3, runtime=runtime()
    )
    assert (record["kind"], record["targets"], record["num_blocks"]) == ("training_sample", 48, 5)
    assert record["loss"] == direct.loss


def test_sample_sequences_sets_the_training_sample_size(cache: TokenCache) -> None:
    model, sampled = TinyModel(), validator(cache, sampled_train_tokens=20 * CONTEXT_LENGTH, sample_blocks=7)
    sequences = [0, 2, 5, 8, 11, 14, 17]  # floor(20 i / 7)
    expected = evaluate_sequences(
        model, cache.train, sequences, context_length=CONTEXT_LENGTH, batch_size=3, runtime=runtime()
    )
    assert sampled.evaluate_training_sample(model) == expected
    assert validator(cache, sampled_train_tokens=8, sample_blocks=7).evaluate_training_sample(model).num_sequences == 2


def test_validation_context_can_be_longer_than_the_training_context(cache: TokenCache) -> None:
    model, longer = TinyModel(), validator(cache, context_length=12, sampled_train_tokens=40)
    assert (longer.evaluate_subset(model).num_sequences, longer.evaluate_subset(model).num_targets) == (2, 24)
    full = longer.evaluate_full_split(model)  # the remainder of 5 targets is padded
    assert (full.num_sequences, full.num_targets) == (3, 29)
    assert full.loss == pytest.approx(validator(cache).evaluate_full_split(model).loss, abs=1e-6)
    assert longer.evaluate_training_sample(model) == validator(cache, sampled_train_tokens=40).evaluate_training_sample(
        model
    )
    with pytest.raises(DataError, match=r"evaluation\.context_length=30"):
        validator(cache, context_length=30)


def test_training_sample_is_exempt_from_the_entropy_floor(tmp_path: Path) -> None:
    high = write_cache(tmp_path / "high", entropy_floor=1e6)
    assert validator(high, sampled_train_tokens=40).evaluate_training_sample(TinyModel()).num_sequences == 10


def test_sample_larger_than_the_training_split_is_rejected(cache: TokenCache) -> None:
    with pytest.raises(DataError, match=r"sampled_train_tokens=132.* 129\b"):
        validator(cache, sampled_train_tokens=132)


def test_final_record_covers_the_full_split(cache: TokenCache) -> None:
    record, sums = run_final_validation(validator(cache), Engine(TinyModel()), PLAN, Progress(update=6, sequences=17))
    assert sums is not None and sums[1].tolist() == [12, 12, 5] and sums[0].sum() / 29 == pytest.approx(record["loss"])
    header = {key: record[key] for key in ("kind", "scope", "update", "epoch", "targets", "num_targets")}
    assert header == {
        "kind": "final_validation",
        "scope": "full",
        "update": 6,
        "epoch": 3,
        "targets": 68,
        "num_targets": 29,
    }


def test_non_finite_loss_error_names_the_update(cache: TokenCache) -> None:
    model = TinyModel()
    model.head.bias.data[0] = float("nan")
    with pytest.raises(TrainingError, match=r"after update 2 .*finite"):
        SubsetProbe(validator(cache), PLAN).measure(Engine(model), Progress(update=2, sequences=6))


def test_entropy_floor_of_the_cache_is_checked(tmp_path: Path) -> None:
    high = write_cache(tmp_path / "high", entropy_floor=1e6)
    for evaluate in (validator(high).evaluate_subset, validator(high).evaluate_full_split):
        with pytest.raises(TrainingError, match="leak"):
            evaluate(TinyModel(), update=1)


def train(cache: TokenCache, *, probing: bool) -> tuple[list[Tensor], Tensor]:
    """Run three AdamW updates with dropout, optionally probing after every micro-step."""
    torch.manual_seed(4)
    model = TinyModel().train()
    optimizer, probe = torch.optim.AdamW(model.parameters(), lr=0.01), SubsetProbe(validator(cache), PLAN)
    tokens = torch.from_numpy(small_tokens(9).astype(np.int64))
    for update in range(1, 4):
        optimizer.zero_grad()
        for _ in range(2):
            model.loss_sum(tokens[None, :-1], tokens[None, 1:]).backward()
            if probing:
                probe.measure(Engine(model), Progress(update=update))
        optimizer.step()
    return [p.detach() for p in model.parameters()], torch.rand(3)


def test_training_is_bitwise_the_same_with_and_without_the_probe(cache: TokenCache) -> None:
    (weights, numbers), (probed_weights, probed_numbers) = train(cache, probing=False), train(cache, probing=True)
    assert all(torch.equal(a, b) for a, b in zip(weights, probed_weights, strict=True))
    assert torch.equal(numbers, probed_numbers)
