"""Whether a state of a full-batch run still has the loss that is on record at its weights.

The update after a state begins at the state's weights, and the run has kept the loss of every micro-batch of it. Behind
the last update there is the loss of the training sample, at the end of an epoch. Weights and tokens that give it again
are those that were trained, and so is the model that this program makes of them.
"""

from __future__ import annotations

import math
from dataclasses import replace
from pathlib import Path

import numpy as np
import torch

from llama_c4.config.schema import EvaluationConfig, FullBatchConfig, RunConfig
from llama_c4.data.cache import TokenCache
from llama_c4.data.loading.indexed_blocks import read_blocks
from llama_c4.evaluation.validator import Validator
from llama_c4.model.language_model import LanguageModel
from llama_c4.results.run_summary import read_run
from llama_c4.runtime.device_and_precision import Runtime
from llama_c4.trainer.micro_batch_records import read_micro_batches
from llama_c4.trainer.reproducibility import MAX_DRIFT, evenly_spaced

Losses = tuple[str, float, float]
"""Over what, the mean loss now, and the one on record, nats per target."""


def compared_with_record(
    run_dir: Path, update: int, config: RunConfig, cache: TokenCache, model: LanguageModel, runtime: Runtime
) -> str | None:
    """Compute a loss that is on record again, in the forward pass of the run.

    Args:
        update: Updates made before the state.
        config: Of the run; `trainer.rechecked_micro_batches` says how much is compared.
        model: Has the weights of the state.
    Returns:
        What a user should know; None where the run is no full-batch run, compares nothing or has no such record.
    """
    if not isinstance(config.trainer, FullBatchConfig) or config.trainer.rechecked_micro_batches == 0:
        return None
    found = _of_micro_batches(run_dir, update, config, config.trainer, cache, model, runtime)
    found = found or _of_training_sample(run_dir, update, config.evaluation, cache, model, runtime)
    if found is None:
        return None
    over, now, before = found
    told = f"loss over {over}: {now:.6f}, and {before:.6f} on record at these weights"
    if abs(now - before) <= MAX_DRIFT * abs(before):
        return told
    return (
        f"warning: {told}: weights, tokens, precision or model are not those that were trained, and nor is what is "
        "measured here"
    )


@torch.no_grad()
def _of_micro_batches(
    run_dir: Path,
    update: int,
    config: RunConfig,
    trainer: FullBatchConfig,
    cache: TokenCache,
    model: LanguageModel,
    runtime: Runtime,
) -> Losses | None:
    rows, fixed = read_micro_batches(run_dir, update + 1), config.data.fixed_tokens
    if rows is None or fixed is None:
        return None
    size, length = config.training.micro_batch_size, config.model.context_length
    chosen = evenly_spaced(range(len(rows["loss_sum"])), trainer.rechecked_micro_batches)
    found = []
    for index in chosen:
        blocks = np.arange(index * size, min((index + 1) * size, fixed // length))
        batch = read_blocks(cache.train, blocks, context_length=length, device=runtime.device)
        with runtime.autocast():
            found.append(float(model.loss_sum(batch.tokens, batch.targets)))
    num_targets = int(rows["num_targets"][chosen].sum())
    now, before = (math.fsum(sums) / num_targets for sums in (found, rows["loss_sum"][chosen]))
    return f"{len(chosen)} micro-batches of the set", now, before


def _of_training_sample(
    run_dir: Path, update: int, evaluation: EvaluationConfig, cache: TokenCache, model: LanguageModel, runtime: Runtime
) -> Losses | None:
    rows = [row for row in read_run(run_dir).of_kind("training_sample") if row["update"] == update]
    if not rows or evaluation.sampled_train_tokens is None:
        return None
    eager = replace(runtime, compile_mode=None)
    validator = Validator(cache, evaluation, context_length=model.config.context_length, runtime=eager)
    found = validator.training_sample(model)
    return f"{found.num_targets} targets of the training sample", found.loss, rows[-1]["loss"]
