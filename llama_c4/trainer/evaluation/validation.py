"""Validation loss on a run's evaluation sets, computed without side effects on the model or the process.

A loss significantly below the entropy rate of the data source is reported as a label leak.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field

import numpy as np
import torch
from torch import nn
from torch.nn.functional import cross_entropy

from llama_c4.config.errors import DataError, DivergedError, TrainingError
from llama_c4.config.schema import EvaluationConfig
from llama_c4.data.batch import IGNORE_INDEX, Batch
from llama_c4.data.cache import TokenCache, TokenSplit
from llama_c4.data.cache_match import check_evaluation_splits
from llama_c4.data.loading.indexed_sequences import (
    InMemorySequences,
    count_sequences_with_remainder,
    read_sequences,
    select_evenly_spaced_sequences,
)
from llama_c4.model.compiled import compile_loss
from llama_c4.runtime.compilation import LossFunction
from llama_c4.runtime.device_and_precision import Runtime
from llama_c4.runtime.distributed.ranks import SINGLE_PROCESS, Ranks
from llama_c4.runtime.stop_signals import Stopped
from llama_c4.runtime.torch_modes import preserve_state
from llama_c4.storage.metrics.records import perplexity
from llama_c4.trainer.evaluation.recovery import ValidationRecovery

STANDARD_ERRORS = 5
"""Significance threshold. Without a leak, one evaluation in three million falls this far below the entropy."""
ROUNDING_TOLERANCE = 1e-6
"""Allowance for floating-point error, in nats per token."""


@dataclass(frozen=True, kw_only=True)
class ValidationResult:
    """The result of a validation.

    Attributes:
        loss: Mean loss, in nats per token.
        num_targets: Number of tokens with non-ignored labels.
        num_sequences: Number of sequences, including a padded final sequence.
        perplexity: exp(loss), or infinity on overflow.
        bits_per_byte: See the function `bits_per_byte`. None if the source has no text.
        sums: Loss sum and token count of each batch, in reading order, float64 [2, batches].
    """

    loss: float
    num_targets: int
    num_sequences: int
    perplexity: float
    bits_per_byte: float | None
    sums: np.ndarray = field(compare=False, repr=False)


def choose_subset(num_full_sequences: int, *, max_sequences: int, seed: int) -> np.ndarray:
    """Sample min(max_sequences, num_full_sequences) distinct sequence indices from the seed, as sorted int64."""
    count = min(max_sequences, num_full_sequences)
    chosen = np.random.default_rng(seed).choice(num_full_sequences, count, replace=False)
    return np.sort(chosen)


def choose_midpoint_sequences(num_sequences: int, *, max_sequences: int) -> np.ndarray:
    """Divide range(num_sequences) into at most `max_sequences` equal intervals and return their midpoints, as int64."""
    count = min(max_sequences, num_sequences)
    return (2 * np.arange(count) + 1) * num_sequences // (2 * count)


def select_rank_sequences(indices: Sequence[int] | np.ndarray, *, batch_size: int, runtime: Runtime) -> np.ndarray:
    """Return the indices of the sequences that this rank evaluates. Batches are assigned to ranks round-robin."""
    batch_indices = np.arange(len(indices)) // batch_size
    is_on_this_rank = batch_indices % runtime.ranks.size == runtime.ranks.rank
    return np.asarray(indices)[is_on_this_rank]


def evaluate_sequences(
    model: nn.Module,
    split: TokenSplit,
    indices: Sequence[int] | np.ndarray,
    *,
    context_length: int,
    batch_size: int,
    runtime: Runtime,
    loss_fn: LossFunction | None = None,
    entropy_floor: float | None = None,
    update: int | None = None,
    stop_requested: Callable[[], bool] = lambda: False,
    recovery: ValidationRecovery | None = None,
    loaded: InMemorySequences | None = None,
) -> ValidationResult:
    """Compute and check the mean loss of some sequences, summing in float64 and dividing once. See `_sum_batches`.

    Args:
        model: Must have a method `loss_sum(tokens, targets)` that returns the loss summed over tokens.
        indices: Sequence indices in reading order. The index after the last full sequence selects the remaining
            tokens, padded to full length.
        context_length: Tokens per sequence.
        batch_size: Sequences per forward pass. The last batch may be smaller.
        loss_fn: Compiled replacement for `model.loss_sum`, used for full batches.
        entropy_floor: Entropy rate of the data source in nats per token, if known.
        update: Number of completed updates, for error messages.
        recovery: Saves the sums, and provides the sums of the batches that need not be evaluated again.
        loaded: This rank's share of all the sequences, if it is in memory. It cannot be combined with `recovery`.

    Raises:
        DataError: There are no tokens to evaluate.
        TrainingError: The loss is not finite, or is so far below the entropy floor that labels must have leaked (see
            `check_entropy_floor`).
    """

    def read_batches(sequence_indices: Sequence[int] | np.ndarray, size: int) -> Iterator[Batch]:
        if loaded is not None:
            yield from loaded.batches(size, device=runtime.device)
            return
        rank_indices = select_rank_sequences(sequence_indices, batch_size=batch_size, runtime=runtime)
        for start in range(0, len(rank_indices), size):
            yield read_sequences(
                split, rank_indices[start : start + size], context_length=context_length, device=runtime.device
            )

    earlier_sums = np.zeros((2, 0)) if recovery is None else recovery.begin_pass(model, runtime.device)
    num_earlier_batches = earlier_sums.shape[1]
    remaining_indices = indices[num_earlier_batches * batch_size :]
    new_sums = _sum_batches(
        model,
        read_batches(remaining_indices, batch_size),
        num_sequences=len(remaining_indices),
        batch_size=batch_size,
        runtime=runtime,
        loss_fn=loss_fn,
        stop_requested=stop_requested,
        recovery=recovery,
    )
    sums = np.concatenate([earlier_sums, new_sums], axis=1)

    loss_sum = num_targets = 0.0
    if sums.size:
        loss_sum, num_targets = sums.cumsum(axis=1)[:, -1].tolist()  # adds in order, whereas `sum` adds pairwise
    if not num_targets:
        raise DataError(f"the {split.name} split has no sequence to evaluate ({split.num_tokens} tokens)")

    loss = loss_sum / num_targets
    after_update = "" if update is None else f" after update {update}"
    if not math.isfinite(loss):
        raise DivergedError(f"the {split.name} loss{after_update} is not finite ({loss:g})")
    if entropy_floor is not None and loss < entropy_floor:
        sequences = read_batches(indices, 1)
        with preserve_state(model), runtime.autocast():
            check_entropy_floor(
                model, sequences, loss=loss, floor=entropy_floor, context=after_update, ranks=runtime.ranks
            )

    return ValidationResult(
        loss=loss,
        num_targets=int(num_targets),
        num_sequences=len(indices),
        perplexity=perplexity(loss),
        bits_per_byte=bits_per_byte(loss, split),
        sums=sums[:, sums[1] > 0],
    )


def _sum_batches(
    model: nn.Module,
    batches: Iterable[Batch],
    *,
    num_sequences: int,
    batch_size: int,
    runtime: Runtime,
    loss_fn: LossFunction | None,
    stop_requested: Callable[[], bool],
    recovery: ValidationRecovery | None,
) -> np.ndarray:
    """Compute the loss sum and token count of each batch of all ranks, as float64 [2, batches].

    The sums are copied to the host only at the end and for a save. Train/eval mode, RNG state, weights and gradients
    are unchanged, even if evaluation is interrupted.

    Args:
        batches: This rank's batches.
        num_sequences: Number of sequences, over all ranks.
        loss_fn: Compiled replacement for `model.loss_sum`, used for full batches.
        stop_requested: Polled before every batch, equally often on all ranks.
        recovery: Saves the sums periodically, at a stop and at the end.

    Raises:
        Stopped: A stop was requested.
    """
    ranks = runtime.ranks
    num_batches = math.ceil(num_sequences / batch_size)
    if not num_batches:
        return np.zeros((2, 0))
    sums = torch.zeros(2, num_batches, dtype=torch.float64, device=runtime.device)

    def gather_sums(count: int) -> np.ndarray:
        gathered = sums[:, :count].clone()  # each column is zero on all ranks but one
        ranks.all_reduce([gathered])
        return gathered.cpu().numpy()

    with preserve_state(model), runtime.autocast():
        rank_batches = iter(batches)
        # In each step, rank r evaluates batch num_done + r.
        for num_done in range(0, num_batches, ranks.size):
            is_stopped = stop_requested()
            if recovery is not None and num_done and (is_stopped or recovery.is_save_due()):
                recovery.save_unfinished(gather_sums(num_done))
            if is_stopped:
                raise Stopped

            batch = next(rank_batches, None)
            if batch is not None:  # in the last step, only some ranks may have a batch
                batch_loss_fn = loss_fn if loss_fn and len(batch.tokens) == batch_size else model.loss_sum
                sums[0, num_done + ranks.rank] = batch_loss_fn(batch.tokens, batch.targets)  # type: ignore[operator]
                sums[1, num_done + ranks.rank] = batch.num_targets

    all_sums = gather_sums(num_batches)
    if recovery is not None:
        recovery.save(all_sums)
    return all_sums


def bits_per_byte(loss: float, split: TokenSplit) -> float | None:
    """Convert a loss in nats per token to bits per byte of UTF-8 text: loss · num_tokens / (ln 2 · text_bytes).

    Byte counts are known only for the whole split, so its average bytes per token is also used for subsets. Each
    document's EOS counts as a token with no bytes.

    Returns:
        None if the source has no text or its size in bytes is unknown.
    """
    if not split.text_bytes:
        return None
    return loss * split.num_tokens / (math.log(2) * split.text_bytes)


class Validator:
    """Evaluates models on the splits of one token cache.

    Data is read in sequences of `context_length` tokens. There are three evaluation
    sets, configured by `config`:

    * The validation subset has up to `subset_blocks` full sequences (see `choose_subset`). It is read in one sequential
      scan on first use and kept in memory.
    * The full validation split, including its padded final sequence, is read again on every use.
    * The training sample is spread evenly over the first `sampled_train_tokens` training tokens. It has `sample_blocks`
      sequences, or `subset_blocks` if that is not set.

    With torch.compile, batches of the configured size run compiled, and smaller batches run eagerly.

    Args:
        cache: Provides the splits and the entropy floor, a lower bound on the loss that is used to detect label leaks.
        context_length: Tokens per training sequence. `config.context_length` overrides it for validation.
        stop_requested: Polled before every batch. If it returns True, `Stopped` is raised.

    Raises:
        DataError: The validation split is shorter than one sequence, or the training split is shorter than
            `sampled_train_tokens`.
    """

    def __init__(
        self,
        cache: TokenCache,
        config: EvaluationConfig,
        *,
        context_length: int,
        runtime: Runtime,
        stop_requested: Callable[[], bool] = lambda: False,
    ) -> None:
        split = cache.validation
        self.context_length = config.context_length or context_length
        check_evaluation_splits(cache, config, context_length=context_length)

        self._cache = cache
        self._config = config
        self._train_context_length = context_length
        self._runtime = runtime
        self.subset_indices = choose_subset(
            split.num_sequences(self.context_length), max_sequences=config.subset_blocks, seed=config.subset_seed
        )
        self._stop_requested = stop_requested

        self._sample_indices: np.ndarray | None = None
        if config.sampled_train_tokens is not None:
            num_sequences = config.sampled_train_tokens // context_length
            if config.sample_blocks is None:
                self._sample_indices = choose_midpoint_sequences(num_sequences, max_sequences=config.subset_blocks)
            else:
                self._sample_indices = select_evenly_spaced_sequences(num_sequences, max_sequences=config.sample_blocks)
        self._loaded: dict[str, InMemorySequences] = {}  # split → its subset or sample
        self._compiled: tuple[nn.Module, dict[int, LossFunction]] | None = None

    @property
    def batch_size(self) -> int:
        """The number of sequences per forward pass."""
        return self._config.batch_size

    def evaluate_subset(self, model: nn.Module, *, update: int | None = None) -> ValidationResult:
        """Evaluate the validation subset. See `evaluate_sequences` for the arguments and errors."""
        split = self._cache.validation
        loaded = self._load_sequences(split, self.subset_indices, self.context_length)
        return self._evaluate(model, split, self.subset_indices, self.context_length, update=update, loaded=loaded)

    def evaluate_training_sample(self, model: nn.Module, *, update: int | None = None) -> ValidationResult:
        """Evaluate the training sample. The entropy floor is not checked, because training data may be memorized."""
        if self._sample_indices is None:
            raise RuntimeError("evaluation.sampled_train_tokens=null: there is no training sample")
        split = self._cache.train
        length = self._train_context_length
        loaded = self._load_sequences(split, self._sample_indices, length)
        return self._evaluate(model, split, self._sample_indices, length, update=update, loaded=loaded)

    def evaluate_full_split(
        self, model: nn.Module, *, update: int | None = None, recovery: ValidationRecovery | None = None
    ) -> ValidationResult:
        """Evaluate the full validation split in order. See `evaluate_sequences` for the arguments and errors."""
        split = self._cache.validation
        indices = range(count_sequences_with_remainder(split, self.context_length))
        return self._evaluate(model, split, indices, self.context_length, update=update, recovery=recovery)

    def _load_sequences(self, split: TokenSplit, indices: np.ndarray, context_length: int) -> InMemorySequences:
        """Read this rank's share of a split's subset or sample into memory, on first use."""
        if split.name not in self._loaded:
            rank_indices = select_rank_sequences(indices, batch_size=self.batch_size, runtime=self._runtime)
            self._loaded[split.name] = InMemorySequences(split, rank_indices, context_length=context_length)
        return self._loaded[split.name]

    def _evaluate(
        self,
        model: nn.Module,
        split: TokenSplit,
        indices: range | np.ndarray,
        context_length: int,
        *,
        update: int | None,
        loaded: InMemorySequences | None = None,
        recovery: ValidationRecovery | None = None,
    ) -> ValidationResult:
        return evaluate_sequences(
            model,
            split,
            indices,
            context_length=context_length,
            batch_size=self.batch_size,
            runtime=self._runtime,
            loss_fn=self._get_loss_fn(model, context_length),
            entropy_floor=self._cache.entropy_floor if split is self._cache.validation else None,
            stop_requested=self._stop_requested,
            update=update,
            loaded=loaded,
            recovery=recovery,
        )

    def _get_loss_fn(self, model: nn.Module, context_length: int) -> LossFunction:
        """Return the model's loss function, compiled for full batches. It is cached per model instance and length."""
        if self._compiled is None or self._compiled[0] is not model:
            self._compiled = model, {}
        by_length = self._compiled[1]
        if context_length not in by_length:
            shape = (self._config.batch_size, context_length)
            by_length[context_length] = compile_loss(model, shape=shape, mode=self._runtime.compile_mode)
        return by_length[context_length]


def check_entropy_floor(
    model: nn.Module,
    batches: Iterable[Batch],
    *,
    loss: float,
    floor: float,
    context: str,
    ranks: Ranks = SINGLE_PROCESS,
) -> None:
    """Raise TrainingError if a mean loss is significantly below the entropy floor (the source's entropy rate).

    A finite sample can be easier than its source by chance. With the sample standard deviation s of the n per-token
    losses, the loss may be up to 5 s / sqrt(n) + 1e-6 nats below the floor. Estimating s takes a second pass over the
    data, so call this only if the loss is below the floor. If n = 1, s is undefined and the check passes.

    Args:
        model: Maps tokens to logits [B, T, V].
        batches: This rank's share of the evaluated data. Keep batches small, since the full logits are materialized.
        loss: Mean loss, in nats per token.
        floor: Entropy rate of the source, in nats per token.
        context: Text to insert after "loss" in the error message.
        ranks: The data-parallel group whose statistics are all-reduced.
    """
    moments = torch.zeros(2, dtype=torch.float64)  # token count, sum of squared deviations from the mean
    for batch in batches:
        logits = model(batch.tokens).flatten(0, 1)  # [B·T, V]
        targets = batch.targets.flatten()  # [B·T]
        losses = cross_entropy(logits.to(torch.promote_types(logits.dtype, torch.float32)), targets, reduction="none")
        losses = losses[targets != IGNORE_INDEX].double().cpu()
        moments[0] += len(losses)
        moments[1] += (losses - loss).square().sum()
    ranks.all_reduce([moments])

    count, squared_deviations = moments.tolist()
    if count < 2:
        return
    standard_error = math.sqrt(squared_deviations / (count - 1) / count)
    if floor - loss > STANDARD_ERRORS * standard_error + ROUNDING_TOLERANCE:
        raise TrainingError(
            f"the validation loss{context} is {loss:.6f} nats per token, more than {STANDARD_ERRORS} standard errors "
            f"({standard_error:.6f} each) below the source's entropy of {floor:.6f}. Look for a label leak: "
            "attention to later tokens, unshifted labels, or validation text in the training data."
        )
