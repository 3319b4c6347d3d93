"""The evaluation data of a run: a fixed validation subset, the full validation split and a training sample."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
from torch import nn

from llama_c4.config.schema import EvaluationConfig
from llama_c4.data.cache import TokenCache, TokenSplit
from llama_c4.data.cache_match import check_evaluation_splits
from llama_c4.data.loading.indexed_blocks import (
    InMemoryBlocks,
    count_blocks_with_remainder,
    select_evenly_spaced_blocks,
)
from llama_c4.model.compiled import compile_loss
from llama_c4.runtime.compilation import LossFunction
from llama_c4.runtime.device_and_precision import Runtime
from llama_c4.trainer.evaluation.validation import (
    ValidationResult,
    choose_midpoint_blocks,
    choose_subset,
    evaluate_batches,
    evaluate_blocks,
    select_rank_blocks,
)


class Validator:
    """Evaluates models on the splits of one token cache (a tokenized dataset).

    Data is read in sequences of `context_length` tokens, which identifiers call blocks. There are three evaluation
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
        split, self.context_length = cache.validation, config.context_length or context_length
        check_evaluation_splits(cache, config, context_length=context_length)
        self._cache, self._config, self._train_context_length, self._runtime = cache, config, context_length, runtime
        self.subset_indices = choose_subset(
            split.num_blocks(self.context_length), subset_blocks=config.subset_blocks, seed=config.subset_seed
        )
        self._stop_requested = stop_requested
        self._subset_blocks: InMemoryBlocks | None = None
        sampled_tokens = config.sampled_train_tokens
        self._sample_indices = None if sampled_tokens is None else self._choose_sample(sampled_tokens)
        self._sample_blocks: InMemoryBlocks | None = None
        self._compiled: tuple[nn.Module, dict[int, LossFunction]] | None = None

    def evaluate_subset(self, model: nn.Module, *, update: int | None = None) -> ValidationResult:
        """Evaluate the validation subset. See `evaluate_batches` for the errors; `update` is used in their messages."""
        if self._subset_blocks is None:
            self._subset_blocks = self._load_blocks(self._cache.validation, self.subset_indices, self.context_length)
        return self._evaluate(
            model,
            self._cache.validation,
            self._subset_blocks,
            len(self.subset_indices),
            self._cache.entropy_floor,
            update,
        )

    def evaluate_training_sample(self, model: nn.Module, *, update: int | None = None) -> ValidationResult:
        """Evaluate the training sample. The entropy floor is not checked, because training data may be memorized."""
        if self._sample_indices is None:
            raise RuntimeError("evaluation.sampled_train_tokens=null: there is no training sample")
        if self._sample_blocks is None:
            self._sample_blocks = self._load_blocks(self._cache.train, self._sample_indices, self._train_context_length)
        return self._evaluate(model, self._cache.train, self._sample_blocks, len(self._sample_indices), None, update)

    def _load_blocks(self, split: TokenSplit, indices: np.ndarray, context_length: int) -> InMemoryBlocks:
        """Read this rank's share of the sequences into memory."""
        rank_indices = select_rank_blocks(indices, batch_size=self._config.batch_size, runtime=self._runtime)
        return InMemoryBlocks(split, rank_indices, context_length=context_length)

    def _choose_sample(self, num_tokens: int) -> np.ndarray:
        context_length, sample_blocks = self._train_context_length, self._config.sample_blocks
        if sample_blocks is None:
            return choose_midpoint_blocks(num_tokens // context_length, sample_blocks=self._config.subset_blocks)
        return select_evenly_spaced_blocks(num_tokens // context_length, max_blocks=sample_blocks)

    def _evaluate(
        self,
        model: nn.Module,
        split: TokenSplit,
        blocks: InMemoryBlocks,
        num_blocks: int,
        entropy_floor: float | None,
        update: int | None,
    ) -> ValidationResult:
        return evaluate_batches(
            model,
            split,
            lambda size: blocks.batches(size, device=self._runtime.device),
            num_blocks=num_blocks,
            batch_size=self._config.batch_size,
            runtime=self._runtime,
            loss_fn=self._get_loss_fn(model, blocks.context_length),
            entropy_floor=entropy_floor,
            update=update,
            stop_requested=self._stop_requested,
        )

    def evaluate_full_split(self, model: nn.Module, *, update: int | None = None) -> ValidationResult:
        """Evaluate the full validation split in order. Raises the errors of `evaluate_batches`."""
        split = self._cache.validation
        return evaluate_blocks(
            model,
            split,
            range(count_blocks_with_remainder(split, self.context_length)),
            context_length=self.context_length,
            batch_size=self._config.batch_size,
            runtime=self._runtime,
            loss_fn=self._get_loss_fn(model, self.context_length),
            entropy_floor=self._cache.entropy_floor,
            update=update,
            stop_requested=self._stop_requested,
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
