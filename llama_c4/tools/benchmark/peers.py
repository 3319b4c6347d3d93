"""Benchmark training or evaluation against other libraries, with the same weights and tokens.

The candidates run in separate processes and take turns, one micro-batch each (see `tools.profiling.interleave`).
Gradients accumulate as in the model's preset, except that the first update has one micro-batch, so that the optimizer
state exists from then on, and that the last update ends with the last round. The table shows the median seconds per
micro-batch, the median per-round speedup, the peak memory of the process, and the last update's loss, which confirms
that all candidates did the same work. The medians include the optimizer step only with --micro-steps 1.

    python -m llama_c4.tools.benchmark.peers --model 20m --precision float32
    python -m llama_c4.tools.benchmark.peers --evaluation --candidates llama_c4 "plain torch" transformers litgpt
    python -m llama_c4.tools.benchmark.peers --pretrained HuggingFaceTB/SmolLM2-135M

All candidates use torch's fused AdamW. Those marked "same levers" also get llama_c4's allocator, which keeps freed
pages. Libraries that are not installed are reported as missing. Install litgpt with --no-deps, because its dependencies
would downgrade huggingface_hub below the version that transformers needs:

    pip install transformers accelerate
    pip install --no-deps litgpt lightning pytorch-lightning lightning-utilities torchmetrics
    pip install --no-deps jsonargparse docstring-parser typeshed-client
"""

import argparse
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any, final

import torch

from llama_c4.config.architecture import require_llama
from llama_c4.config.errors import UserError
from llama_c4.config.pretrained.source import PretrainedModel, find_pretrained
from llama_c4.config.schema import AdamWConfig, OptimConfig
from llama_c4.config.workers import require_scalar
from llama_c4.data.batch import Batch
from llama_c4.runtime.device_and_precision import count_usable_threads
from llama_c4.tools.benchmark import peer_models
from llama_c4.tools.profiling.cli import build_benchmark_parser, build_overrides, format_ratio, parse_int, print_report
from llama_c4.tools.profiling.interleave import (
    Result,
    Turns,
    run_interleaved_after,
    summarize_updates,
    time_call,
    time_updates,
)
from llama_c4.tools.profiling.workload import compose_cpu_config, random_batch, set_up_cpu_run


@final
@dataclass(frozen=True)
class Peer:
    """Configuration of one candidate.

    Attributes:
        model: Name of a function in `peer_models`. None is our engine, built as `llama-c4 train` builds it.
        has_our_settings: Use our allocator.
        is_compiled: Compile the forward pass and the loss with torch.compile.
    """

    model: str | None
    has_our_settings: bool = False
    is_compiled: bool = False


PEERS = {
    "llama_c4": Peer(None),
    "llama_c4, compiled": Peer(None, is_compiled=True),
    "plain torch": Peer("plain_torch"),
    "plain torch, same levers": Peer("plain_torch", has_our_settings=True),
    "plain torch, same levers, compiled": Peer("plain_torch", has_our_settings=True, is_compiled=True),
    "transformers": Peer("transformers"),
    "transformers, same levers": Peer("transformers", has_our_settings=True),
    "transformers, same levers, compiled": Peer("transformers", has_our_settings=True, is_compiled=True),
    "litgpt": Peer("litgpt"),
    "litgpt, compiled": Peer("litgpt", is_compiled=True),  # as its pretraining script runs
    "litgpt, same levers": Peer("litgpt", has_our_settings=True),
    "litgpt, same levers, compiled": Peer("litgpt", has_our_settings=True, is_compiled=True),
}
HF_TRAINER_NAME = "transformers Trainer"
CANDIDATES = (*PEERS, HF_TRAINER_NAME)
DEFAULT_CANDIDATES = ("llama_c4", "plain torch", "transformers", "transformers, same levers", "litgpt, compiled")

Step = Callable[[Batch, int], float]
"""Function that processes the micro-batch with this index, and returns the mean loss of the latest complete update."""


def _sample_batches(options: argparse.Namespace) -> Iterator[Batch]:
    """Sample the random batches, which are identical for all candidates."""
    model = compose_cpu_config(options).model
    rng = torch.Generator().manual_seed(0)
    if options.pretrained:
        model = replace(model, vocab_size=_find_model(options).settings["vocab_size"])
    return (random_batch(model, options.micro_batch_size, rng) for _ in range(options.warmup + options.rounds))


def _find_update(index: int, options: argparse.Namespace) -> range:
    """Return the indices of the micro-batches that are in the same update as this one.

    With three micro-steps and six micro-batches in total, the updates are [0], [1, 2, 3] and [4, 5].
    """
    if index == 0:
        return range(1)
    start = index - (index - 1) % options.micro_steps
    return range(start, min(start + options.micro_steps, options.warmup + options.rounds))


def _find_model(options: argparse.Namespace) -> PretrainedModel:
    if (pretrained := find_pretrained(options.pretrained)) is None:
        raise UserError(f"--pretrained {options.pretrained}: expected a Hub name or a transformers folder")
    return pretrained


def _write_weights(options: argparse.Namespace, weights: Path, turns: Turns) -> Result:
    """Write the initial weights in the Hugging Face format, or link to the pretrained model."""
    from llama_c4.run.build import build_run_model
    from llama_c4.storage.checkpoint.huggingface import export_hugging_face

    if options.pretrained:
        weight_files = _find_model(options).find_weight_files()
        weights.symlink_to(weight_files[0].parent.absolute())
        return {}
    config, runtime = set_up_cpu_run(options)
    model = build_run_model(config, runtime)
    export_hugging_face(model.state_dict(), require_llama(config.model, "transformers"), weights)
    return {}


def _measure(name: str, options: argparse.Namespace, weights: Path, turns: Turns) -> Result:
    torch.set_num_threads(options.threads)
    if name == HF_TRAINER_NAME:
        return _measure_trainer(options, weights, turns)
    peer = PEERS[name]
    batches = enumerate(_sample_batches(options))
    step = _build_our_step(options, peer) if peer.model is None else _build_peer_step(options, peer, weights)

    def update() -> tuple[float, float]:
        index, batch = next(batches)
        return time_call(partial(step, batch, index), clock=time.perf_counter)

    return time_updates(turns, update, rounds=options.rounds, warmup=options.warmup)


def _build_our_step(options: argparse.Namespace, peer: Peer) -> Step:
    """Build our training or evaluation step, as used in real runs."""
    from llama_c4.model.compiled import compile_loss
    from llama_c4.run.build import build_engine, build_run_model
    from llama_c4.run.checks.estimate import build_run_plan
    from llama_c4.run.loading.inference import open_run
    from llama_c4.runtime.torch_modes import preserve_state

    batch_tokens = options.micro_steps * options.micro_batch_size * compose_cpu_config(options).model.context_length
    overrides = [f"training.batch_tokens={batch_tokens}", f"runtime.compile={str(peer.is_compiled).lower()}"]
    config, runtime = set_up_cpu_run(options, *overrides)
    if options.evaluation:
        shape = (options.micro_batch_size, config.model.context_length)
        if options.pretrained:  # as `llama-c4 evaluate` loads it
            all_overrides = [*build_overrides(options), *overrides]
            runtime_overrides = [override for override in all_overrides if override.startswith("runtime.")]
            run = open_run(Path(options.pretrained), ["runtime.device=cpu", *runtime_overrides])
            model = run.take(None)
            runtime = run.runtime
        else:
            model = build_run_model(config, runtime)
        loss_fn = compile_loss(model, shape=shape, mode=runtime.compile_mode)

        def evaluate(batch: Batch, index: int) -> float:
            with preserve_state(model), runtime.autocast():
                return float(loss_fn(batch.tokens, batch.targets)) / batch.num_targets

        return evaluate

    plan = build_run_plan(config)
    engine = build_engine(config, runtime, plan)
    lr = require_scalar(config.optim.lr)
    losses: list[float] = []

    def train(batch: Batch, index: int) -> float:
        indices = _find_update(index, options)
        update = replace(plan.update(0), num_sequences=len(indices) * options.micro_batch_size)
        engine.accumulate(batch, update)
        if index == indices[-1]:
            losses.append(float(engine.apply(lr, update).loss))
        return losses[-1]

    return train


def _build_peer_step(options: argparse.Namespace, peer: Peer, weights: Path) -> Step:
    """Build a peer's evaluation step, or a standard training step: forward, backward, clip, optimizer step."""
    if peer.has_our_settings:
        config, _ = set_up_cpu_run(options)
    else:
        config = compose_cpu_config(options)
    build_model = getattr(peer_models, str(peer.model))
    model, loss_fn = build_model(config.model, weights)
    if peer.is_compiled:
        loss_fn = torch.compile(loss_fn, dynamic=False)

    autocast = partial(torch.autocast, "cpu", dtype=torch.bfloat16, enabled=options.precision == "bfloat16")
    if options.evaluation:
        model.eval()

        def evaluate(batch: Batch, index: int) -> float:
            with torch.no_grad(), autocast():
                return float(loss_fn(batch.tokens, batch.targets))

        return evaluate

    optimizer = _build_adamw(config.optim, model)
    max_grad_norm = _get_clip_norm(config.optim)
    pending: list[float] = []  # each micro-batch's share of the current update's loss
    losses: list[float] = []

    def train(batch: Batch, index: int) -> float:
        indices = _find_update(index, options)
        with autocast():
            loss = loss_fn(batch.tokens, batch.targets) / len(indices)
        loss.backward()
        pending.append(float(loss.detach()))
        if index == indices[-1]:
            torch.nn.utils.clip_grad_norm_(model.parameters(), max_grad_norm)
            optimizer.step()
            optimizer.zero_grad()
            losses.append(sum(pending))
            pending.clear()
        return losses[-1]

    return train


def _get_clip_norm(optim: OptimConfig) -> float:
    clip = require_scalar(optim.grad_clip)
    assert clip is not None  # this benchmark never disables clipping
    return clip


def _build_adamw(optim: OptimConfig, model: Any) -> Any:
    decayed = [p for p in model.parameters() if p.ndim >= 2]
    not_decayed = [p for p in model.parameters() if p.ndim < 2]
    assert isinstance(optim, AdamWConfig)  # this benchmark never changes the optimizer
    groups: list[dict[str, Any]] = [
        {"params": decayed, "weight_decay": require_scalar(optim.weight_decay)},
        {"params": not_decayed, "weight_decay": 0.0},
    ]
    betas = (require_scalar(optim.beta1), require_scalar(optim.beta2))
    return torch.optim.AdamW(
        groups, lr=require_scalar(optim.lr), betas=betas, eps=require_scalar(optim.eps), fused=True
    )


def _measure_trainer(options: argparse.Namespace, weights: Path, turns: Turns) -> Result:
    """Measure the Hugging Face Trainer. It owns the loop, so a callback waits for each turn and times the update."""
    from transformers import Trainer, TrainerCallback, TrainingArguments

    samples: list[tuple[float, float]] = []

    class TurnCallback(TrainerCallback):
        start = 0.0

        def on_step_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            turns.wait()
            self.start = time.perf_counter()

        def on_log(self, args: Any, state: Any, control: Any, logs: Any = None, **_: Any) -> None:
            if logs and "loss" in logs:
                samples.append((time.perf_counter() - self.start, float(logs["loss"])))

    config = compose_cpu_config(options)
    model, _ = peer_models.transformers(require_llama(config.model, "transformers"), weights)
    arguments = TrainingArguments(
        output_dir=str(weights.parent / "trainer"),
        per_device_train_batch_size=options.micro_batch_size,
        max_steps=options.warmup + options.rounds,
        max_grad_norm=_get_clip_norm(config.optim),
        logging_steps=1,
        report_to=[],
        save_strategy="no",
        disable_tqdm=True,
        use_cpu=True,
        bf16=options.precision == "bfloat16",
        lr_scheduler_type="constant",
        train_sampling_strategy="sequential",
        remove_unused_columns=False,
    )

    examples = []
    for batch in _sample_batches(options):
        for tokens, targets in zip(batch.tokens, batch.targets, strict=True):
            examples.append({"input_ids": tokens, "labels": tokens, "shift_labels": targets})
    trainer = Trainer(
        model=model,
        args=arguments,
        train_dataset=examples,
        optimizers=(_build_adamw(config.optim, model), None),
        callbacks=[TurnCallback()],
    )
    trainer.train()
    return summarize_updates(samples, warmup=options.warmup)


def main(args: Sequence[str] | None = None) -> None:
    """Run the benchmark, and print a table and one line of JSON."""
    parser = build_benchmark_parser(
        __doc__, model="20m", micro_batch_size=4, threads=count_usable_threads(), rounds=7, warmup=2
    )
    help_text = f"micro-batches per update; default: as in the model's preset, or 1 with the {HF_TRAINER_NAME}"
    parser.add_argument("--micro-steps", type=partial(parse_int, minimum=1), metavar="N", help=help_text)
    parser.add_argument("--precision", choices=("float32", "bfloat16"), default="float32")
    parser.add_argument("--context-length", type=int, metavar="N", help="default: the model preset's value")
    parser.add_argument("--evaluation", action="store_true", help="measure only the forward pass and loss")
    parser.add_argument("--candidates", nargs="+", choices=CANDIDATES, default=list(DEFAULT_CANDIDATES))
    help_text = "evaluate this Hub model or transformers folder, against transformers only; implies --evaluation"
    parser.add_argument("--pretrained", metavar="NAME", help=help_text)
    options = parser.parse_args(args)

    if options.pretrained is not None:
        options.evaluation = True
    names = list(options.candidates)
    if options.evaluation:
        names = [name for name in names if name != HF_TRAINER_NAME]
    if HF_TRAINER_NAME in names:
        if options.micro_steps not in (None, 1):
            parser.error(f"--micro-steps {options.micro_steps}: the {HF_TRAINER_NAME} is timed by updates; use 1")
        options.micro_steps = 1
    elif options.micro_steps is None:
        config = compose_cpu_config(options)
        micro_batch_tokens = options.micro_batch_size * config.model.context_length
        options.micro_steps = max(1, config.training.batch_tokens // micro_batch_tokens)

    if options.pretrained:
        names = [name for name in names if PEERS[name].model in (None, "transformers")]
        try:
            options.pretrained = _find_model(options).name  # pins the commit
        except UserError as error:
            parser.error(str(error))

    with tempfile.TemporaryDirectory() as folder:
        weights = Path(folder) / "weights"
        candidates = {name: partial(_measure, name, options, weights) for name in dict.fromkeys(["llama_c4", *names])}
        results = run_interleaved_after(partial(_write_weights, options, weights), candidates)
    columns = {
        "s/pass": lambda row: f"{median(row['seconds']):.3f}",
        "our speedup": lambda row: format_ratio(row, results["llama_c4"]),
        "peak MiB": lambda row: f"{row['peak_bytes'] / 2**20:.0f}",
        "last loss": lambda row: f"{row['values'][-1]:.5f}",
    }
    print_report("peers", options, columns, results)


if __name__ == "__main__":
    main()
