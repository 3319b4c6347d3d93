"""A whole training run in one plain PyTorch loop. Start reading here.

    llama-c4 prepare experiment=demo
    python examples/plain_loop.py experiment=demo optim.lr=3e-3

It takes the overrides of `llama-c4 train` and reaches the same validation losses, up to rounding. It trains the Llama
with AdamW on one CPU or GPU, and rejects overrides of other features; it assumes that the defaults in conf/ are
unedited. It has no run folder, checkpoints, logs, ranks or divergence check. Its imports from llama_c4's submodules are
internal, and may change in a later version. To try your own optimizer, give `llama-c4 train` its `optim._target_`.
"""

import math
import sys
from dataclasses import asdict
from fnmatch import fnmatch

import torch

import llama_c4
from llama_c4.config.dotted_keys import flatten_keys
from llama_c4.data.cache_match import check_evaluation_splits
from llama_c4.data.loading.indexed_sequences import count_sequences_with_remainder, read_sequences
from llama_c4.model.compiled import compile_loss
from llama_c4.optim.lr_schedule import build_lr_function
from llama_c4.run.build import build_run_model, build_training_stream, resolve_micro_batch_size
from llama_c4.run.checks.data import open_run_inputs
from llama_c4.run.startup import set_up_device
from llama_c4.run.state import inspect_run
from llama_c4.trainer.evaluation.validation import choose_subset


def train(overrides: list[str]) -> None:
    config = llama_c4.compose(*overrides)  # conf/train.yaml with the overrides, validated
    reject_unsupported_settings(config)
    context_length = config.model.context_length  # T

    # The plan divides the token budget into updates. The cache holds the tokens that `llama-c4 prepare` wrote.
    inputs = open_run_inputs(config, overrides)
    plan, cache = inputs.plan, inputs.cache
    check_evaluation_splits(cache, config.evaluation, context_length=context_length)

    # Select the device and precision (bfloat16 on a GPU), and reduce the batch sizes if memory is short.
    config, runtime = set_up_device(inspect_run(config))
    print(f"training on {runtime.device} in {runtime.precision}", *runtime.notes, sep="\n")

    micro_batch_size = resolve_micro_batch_size(config)  # B
    stream = build_training_stream(config, cache, plan, runtime)  # shuffled sequences, read by position
    model = build_run_model(config, runtime)  # see llama_c4/model/llama.py
    # This is model.loss_sum, the cross-entropy summed over tokens. By default, it is compiled only on a GPU.
    compute_loss_sum = compile_loss(model, shape=(micro_batch_size, context_length), mode=runtime.compile_mode)

    # Weight decay applies to the matrices, including the embedding, but not to the scales of the norms.
    optim = config.optim
    matrices = [p for p in model.parameters() if p.ndim >= 2]
    scales = [p for p in model.parameters() if p.ndim < 2]
    groups = [{"params": matrices, "weight_decay": optim.weight_decay}, {"params": scales, "weight_decay": 0.0}]
    optimizer = torch.optim.AdamW(groups, betas=(optim.beta1, optim.beta2), eps=optim.eps)
    get_lr = build_lr_function(optim, config.lr_schedule, plan)  # the loop sets every group's rate from this
    max_norm = math.inf if optim.grad_clip is None else optim.grad_clip

    # Validation during training always reads the same random subset of the split.
    evaluation = config.evaluation
    num_sequences = cache.validation.num_sequences(context_length)
    subset = choose_subset(num_sequences, max_sequences=evaluation.subset_blocks, seed=evaluation.subset_seed)

    for index in range(plan.num_updates):
        update = plan.update(index)  # a range of sequences; some updates, such as a run's last, may be shorter

        # Accumulate the gradient of the summed loss, one micro-batch at a time.
        loss_sum, num_tokens = 0.0, 0
        for first in range(update.first_sequence, update.end_sequence, micro_batch_size):
            count = min(micro_batch_size, update.end_sequence - first)
            batch = stream.batch(first, count)  # tokens [B, T], and the next token of each as targets [B, T]
            with runtime.autocast():
                loss = compute_loss_sum(batch.tokens, batch.targets)
            loss.backward()
            loss_sum += loss.detach()
            num_tokens += batch.num_targets  # without padding

        # Dividing only now gives every token the same weight, even if the micro-batches differ in size.
        for parameter in model.parameters():
            if parameter.grad is not None:
                parameter.grad /= num_tokens
        torch.nn.utils.clip_grad_norm_(model.parameters(), max_norm)

        lr = get_lr(update)
        for group in optimizer.param_groups:
            group["lr"] = lr
        optimizer.step()
        optimizer.zero_grad()

        if update.number % config.logging.log_every == 0:  # `llama-c4 train` logs the mean since its last record
            print(f"update {update.number}/{plan.num_updates}: training loss {loss_sum / num_tokens:.6f}, lr {lr:.2e}")
        if update.ends_epoch:  # a virtual epoch, which is the evaluation interval
            validation_loss = validate(model, cache.validation, subset, config, runtime)
            print(f"update {update.number}/{plan.num_updates}: validation loss {validation_loss:.6f}")
    stream.close()

    if evaluation.full_at_end:
        whole_split = range(count_sequences_with_remainder(cache.validation, context_length))
        validation_loss = validate(model, cache.validation, whole_split, config, runtime)
        print(f"whole split: validation loss {validation_loss:.6f}")


@torch.no_grad()
def validate(model, split, indices, config, runtime) -> float:
    """Compute the mean loss on the given sequences of a split, in nats per token."""
    model.eval()
    batch_size = config.evaluation.batch_size
    loss_sum, num_tokens = 0.0, 0
    for start in range(0, len(indices), batch_size):
        rows = indices[start : start + batch_size]
        batch = read_sequences(split, rows, context_length=config.model.context_length, device=runtime.device)
        with runtime.autocast():
            loss_sum += model.loss_sum(batch.tokens, batch.targets).item()
        num_tokens += batch.num_targets
    model.train()
    return loss_sum / num_tokens


# The settings that may differ from their defaults. The last line has no effect without a run folder.
SUPPORTED_SETTINGS = """
    data.* lr_schedule.* optim.lr optim.beta1 optim.beta2 optim.eps optim.weight_decay optim.grad_clip
    model.*_size model.num_* model.context_length model.head_dim model.tie_embeddings model.qk_norm model.*init*
    training.tokens_per_parameter training.total_* training.epoch_* training.batch_tokens training.micro_batch_size
    evaluation.subset_* evaluation.batch_size evaluation.full_at_end logging.log_every
    runtime.*seed runtime.device runtime.precision runtime.compile runtime.threads runtime.fit_micro_batch
    run.name run.output_dir run.choices run.overrides run.interpolated evaluation.samples
"""


def reject_unsupported_settings(config) -> None:
    """Reject a setting that this loop would ignore, instead of training something else than was asked for."""
    defaults = flatten_keys(asdict(llama_c4.compose()))
    settings = flatten_keys(asdict(config))
    choices_first = sorted(settings, key=lambda key: not key.endswith(".name"))  # report Muon, not one of its options
    for key in choices_first:
        is_supported = any(fnmatch(key, pattern) for pattern in SUPPORTED_SETTINGS.split())
        if not is_supported and settings[key] != defaults.get(key):
            raise llama_c4.UserError(
                f"{key}={settings[key]}: this example supports only the default. Remove the override or config choice "
                "that sets it, or use `llama-c4 train`."
            )


if __name__ == "__main__":
    if any(argument.startswith("-") for argument in sys.argv[1:]):  # --help, or another of Hydra's flags
        sys.exit(__doc__)
    try:
        train(sys.argv[1:])
    except llama_c4.UserError as error:  # invalid settings or missing data
        print(error, file=sys.stderr)
        sys.exit(error.exit_code)
