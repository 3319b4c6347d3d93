"""What a run is evaluated on: the fixed subset of the validation split, read once and kept, its whole, and a fixed
sample of what is trained on."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
from torch import nn

from llama_c4.config.errors import DataError
from llama_c4.config.schema import EvaluationConfig
from llama_c4.data.cache import TokenCache, TokenSplit
from llama_c4.data.loading.indexed_blocks import KeptBlocks, even_blocks, num_blocks_with_rest
from llama_c4.evaluation.validation import (
    ValidationResult,
    blocks_of_rank,
    choose_subset,
    evaluate_batches,
    evaluate_blocks,
    spread_sample,
)
from llama_c4.model.compiled import compile_loss
from llama_c4.runtime.compilation import LossFunction
from llama_c4.runtime.device_and_precision import Runtime


class Validator:
    """Validates weights on one cache.

    The subset is min(subset_blocks, full blocks) whole blocks, chosen once (see `choose_subset`), read in one ascending
    scan at its first use and kept as uint16. The whole split is read in order at every use, its padded rest included.
    The training sample lies evenly over the first `sampled_train_tokens` training targets, and is as large unless
    `sample_blocks` says otherwise. Where the runtime compiles, batches of the full size run compiled, all others
    eagerly.

    Args:
        cache: Its validation split is read, its entropy floor checked against.
        context_length: T, targets of a training block; validation blocks may have their own, `config.context_length`.
        stop_requested: Asked before every batch; where it says yes, Stopped is raised.
    Raises:
        DataError: The split has not one whole block, or the training split not the targets to sample.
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
        full_blocks = split.num_blocks(self.context_length)
        if not full_blocks:
            key = "model.context_length" if config.context_length is None else "evaluation.context_length"
            raise DataError(
                f"{cache.path}: its validation split has {split.num_tokens} tokens, less than one block of "
                f"{key}={self.context_length} and a token; prepare more data.validation_tokens, or set "
                f"evaluation.context_length={max(1, split.num_tokens - 1)} or less"
            )
        self._cache, self._config, self._trained_length, self._runtime = cache, config, context_length, runtime
        self.subset_indices = choose_subset(full_blocks, subset_blocks=config.subset_blocks, seed=config.subset_seed)
        self._stop_requested = stop_requested
        self._kept: KeptBlocks | None = None
        wanted = config.sampled_train_tokens
        self._sample = None if wanted is None else self._choose_sample(wanted)
        self._kept_sample: KeptBlocks | None = None
        self._compiled: tuple[nn.Module, dict[int, LossFunction]] | None = None

    def subset(self, model: nn.Module, *, update: int | None = None) -> ValidationResult:
        """Evaluate the subset; errors as in `evaluate_batches`, naming the update."""
        if self._kept is None:
            self._kept = self._keep(self._cache.validation, self.subset_indices, self.context_length)
        return self._evaluate(
            model, self._cache.validation, self._kept, len(self.subset_indices), self._cache.entropy_floor, update
        )

    def training_sample(self, model: nn.Module, *, update: int | None = None) -> ValidationResult:
        """Evaluate the training sample; errors as in `evaluate_batches`. What was trained on may be known by heart, so
        no loss is too low."""
        if self._sample is None:
            raise RuntimeError("evaluation.sampled_train_tokens=null: there is no training sample")
        if self._kept_sample is None:
            self._kept_sample = self._keep(self._cache.train, self._sample, self._trained_length)
        return self._evaluate(model, self._cache.train, self._kept_sample, len(self._sample), None, update)

    def _keep(self, split: TokenSplit, indices: np.ndarray, context_length: int) -> KeptBlocks:
        """Read this rank's part of some blocks."""
        own = blocks_of_rank(indices, batch_size=self._config.batch_size, runtime=self._runtime)
        return KeptBlocks(split, own, context_length=context_length)

    def _choose_sample(self, tokens: int) -> np.ndarray:
        length, wanted = self._trained_length, self._config.sample_blocks
        if tokens // length > self._cache.train.num_blocks(length):
            raise DataError(
                f"evaluation.sampled_train_tokens={tokens} is more than the {self._cache.train.num_tokens} training "
                f"tokens of {self._cache.path}; set it lower, or prepare more"
            )
        if wanted is None:
            return spread_sample(tokens // length, sample_blocks=self._config.subset_blocks)
        return even_blocks(tokens // length, wanted=wanted)

    def _evaluate(
        self,
        model: nn.Module,
        split: TokenSplit,
        kept: KeptBlocks,
        num_blocks: int,
        floor: float | None,
        update: int | None,
    ) -> ValidationResult:
        return evaluate_batches(
            model,
            split,
            lambda size: kept.batches(size, device=self._runtime.device),
            num_blocks=num_blocks,
            batch_size=self._config.batch_size,
            runtime=self._runtime,
            loss_fn=self._loss_of(model, kept.context_length),
            entropy_floor=floor,
            update=update,
            stop_requested=self._stop_requested,
        )

    def full(self, model: nn.Module, *, update: int | None = None) -> ValidationResult:
        """Evaluate the whole split in order; errors as in `evaluate_batches`, naming the update."""
        split = self._cache.validation
        return evaluate_blocks(
            model,
            split,
            range(num_blocks_with_rest(split, self.context_length)),
            context_length=self.context_length,
            batch_size=self._config.batch_size,
            runtime=self._runtime,
            loss_fn=self._loss_of(model, self.context_length),
            entropy_floor=self._cache.entropy_floor,
            update=update,
            stop_requested=self._stop_requested,
        )

    def _loss_of(self, model: nn.Module, context_length: int) -> LossFunction:
        """The model's loss, compiled for full batches of a length; made once, as long as it is the same model."""
        if self._compiled is None or self._compiled[0] is not model:
            self._compiled = model, {}
        made = self._compiled[1]
        if context_length not in made:
            shape = (self._config.batch_size, context_length)
            made[context_length] = compile_loss(model, shape=shape, mode=self._runtime.compile_mode)
        return made[context_length]
