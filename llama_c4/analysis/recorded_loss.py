"""Check that a checkpoint of a full-batch run reproduces the loss that was recorded at its weights.

The update after a checkpoint starts from its weights, and the run records the loss of each micro-batch of that update.
The final checkpoint has no following update, so it is checked against the loss on a sample of the training data that
was recorded at the end of the epoch. A match confirms that the weights, the tokens and the model implementation are the
same as in training.
"""

import math
from dataclasses import replace
from pathlib import Path

import numpy as np

from llama_c4.config.schema import EvaluationConfig, RunConfig
from llama_c4.data.cache import TokenCache
from llama_c4.data.loading.indexed_sequences import read_sequences
from llama_c4.model.language_model import LanguageModel
from llama_c4.results.runs.run_summary import read_run
from llama_c4.run.checks.estimate import build_run_plan
from llama_c4.runtime.device_and_precision import Runtime
from llama_c4.runtime.torch_modes import preserve_state
from llama_c4.trainer.custom_model_state import seed_micro_batch
from llama_c4.trainer.evaluation.validation import Validator
from llama_c4.trainer.micro_batch_records import read_micro_batches
from llama_c4.trainer.reproducibility import MAX_DRIFT, select_evenly_spaced

LossComparison = tuple[str, float, float]
"""(Description of the data, recomputed mean loss, recorded mean loss), in nats per token."""


def check_recorded_loss(
    run_dir: Path, update: int, config: RunConfig, cache: TokenCache, model: LanguageModel, runtime: Runtime
) -> str | None:
    """Recompute a recorded loss with the run's forward pass and compare the two values.

    Args:
        run_dir: Run folder that holds the recorded losses.
        update: Number of completed updates at the checkpoint.
        config: The run's config. `trainer.rechecked_micro_batches` sets how many micro-batches are compared.
        cache: The run's tokenized corpus.
        model: Holds the checkpoint's weights.
        runtime: The device and precision of training.

    Returns:
        A message for the user, or None if the run is not full-batch, the check is disabled or no loss was recorded.
    """
    if not config.trainer.is_full_batch or config.trainer.rechecked_micro_batches == 0:
        return None
    losses = _recompute_micro_batch_loss(run_dir, update, config, cache, model, runtime)
    if losses is None and config.evaluation.weights == "trained":  # `model` never has the EMA
        losses = _recompute_training_sample_loss(run_dir, update, config.evaluation, cache, model, runtime)
    if losses is None:
        return None

    description, recomputed, recorded = losses
    message = f"loss on {description}: {recomputed:.6f} recomputed, {recorded:.6f} recorded at these weights"
    if abs(recomputed - recorded) <= MAX_DRIFT * abs(recorded):
        return message
    return (
        f"warning: {message}. The weights, tokens, precision or model differ from training, so these measurements do "
        "not describe the trained model."
    )


def _recompute_micro_batch_loss(
    run_dir: Path, update: int, config: RunConfig, cache: TokenCache, model: LanguageModel, runtime: Runtime
) -> LossComparison | None:
    rows = read_micro_batches(run_dir, update + 1)
    fixed_tokens = config.data.fixed_tokens
    if rows is None or fixed_tokens is None or not config.trainer.is_full_batch:
        return None

    micro_batch_size = config.training.micro_batch_size
    context_length = config.model.context_length
    num_sequences = fixed_tokens // context_length
    indices = select_evenly_spaced(range(len(rows["loss_sum"])), config.trainer.rechecked_micro_batches)
    next_update = build_run_plan(config).update(update)  # the plan counts updates from 0, and the records from 1

    loss_sums = []
    for index in indices:
        first = index * micro_batch_size
        sequence_indices = np.arange(first, min(first + micro_batch_size, num_sequences))
        batch = read_sequences(cache.train, sequence_indices, context_length=context_length, device=runtime.device)
        with preserve_state(model), seed_micro_batch(model, next_update, index), runtime.autocast():
            loss_sums.append(float(model.train().loss_sum(batch.tokens, batch.targets)))

    num_targets = int(rows["num_targets"][indices].sum())
    recomputed = math.fsum(loss_sums) / num_targets
    recorded = math.fsum(rows["loss_sum"][indices]) / num_targets
    return f"{len(indices)} micro-batches of the fixed set", recomputed, recorded


def _recompute_training_sample_loss(
    run_dir: Path, update: int, evaluation: EvaluationConfig, cache: TokenCache, model: LanguageModel, runtime: Runtime
) -> LossComparison | None:
    rows = [row for row in read_run(run_dir).get_records("training_sample") if row["update"] == update]
    if not rows or evaluation.sampled_train_tokens is None:
        return None
    eager_runtime = replace(runtime, compile_mode=None)
    validator = Validator(cache, evaluation, context_length=model.config.context_length, runtime=eager_runtime)
    result = validator.evaluate_training_sample(model)
    return f"{result.num_targets} tokens of the training sample", result.loss, rows[-1]["loss"]
