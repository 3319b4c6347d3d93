"""One training update, or one evaluation, against others, side by side: same weights, tokens and machine, one run.

Every candidate lives in a process of its own and they take turns, one pass each (see `turns`). Reported are the median
seconds of a pass, the median of the ratios round by round, the peak memory of the process, and the loss of every
candidate after the last round, which shows that they did the same work.

    python -m llama_c4.benchmark.peers --model 20m --precision float32
    python -m llama_c4.benchmark.peers --evaluation --candidates llama_c4 "plain torch" transformers litgpt

"same levers" are our allocator, which keeps pages, the kernels of --mkl and torch's fused AdamW. A peer that is not
installed is reported as such. litgpt's dependencies would bring an older huggingface_hub than transformers needs:

    pip install transformers accelerate
    pip install --no-deps litgpt lightning pytorch-lightning lightning-utilities torchmetrics
    pip install --no-deps jsonargparse docstring-parser typeshed-client
"""

from __future__ import annotations

import argparse
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any, final

import torch

from llama_c4.benchmark import peer_models
from llama_c4.config.architecture import llama_only
from llama_c4.config.schema import AdamWConfig, OptimConfig
from llama_c4.config.workers import single
from llama_c4.data.batch import Batch
from llama_c4.tuning.cli import parser_of, report, times
from llama_c4.tuning.interleave import Result, Turns, result_of_updates, take_turns_after, timed_updates
from llama_c4.tuning.workload import config_of, cpu_run, random_batch


@final
@dataclass(frozen=True)
class Peer:
    """How a candidate differs from the others.

    Attributes:
        model: A function of `peer_models`; None is our engine, built as the command `train` builds it.
        has_levers: Whether it has our allocator and fused AdamW.
        is_compiled: Whether torch.compile makes forward and loss.
    """

    model: str | None
    has_levers: bool = False
    is_compiled: bool = False


PEERS = {
    "llama_c4": Peer(None),
    "llama_c4, compiled": Peer(None, is_compiled=True),
    "plain torch": Peer("plain_torch"),
    "plain torch, same levers": Peer("plain_torch", has_levers=True),
    "plain torch, same levers, compiled": Peer("plain_torch", has_levers=True, is_compiled=True),
    "transformers": Peer("transformers"),
    "transformers, same levers": Peer("transformers", has_levers=True),
    "transformers, same levers, compiled": Peer("transformers", has_levers=True, is_compiled=True),
    "litgpt": Peer("litgpt"),
    "litgpt, same levers": Peer("litgpt", has_levers=True),
    "litgpt, same levers, compiled": Peer("litgpt", has_levers=True, is_compiled=True),
}
TRAINER = "transformers Trainer"
CANDIDATES = (*PEERS, TRAINER)
USUAL = ("llama_c4", "plain torch", "transformers", TRAINER, "transformers, same levers")

Step = Callable[[Batch], float]
"""A pass over a micro-batch, which gives its mean loss."""


def _batches(options: argparse.Namespace) -> Iterator[Batch]:
    """The same for all candidates."""
    model, random = config_of(options).model, torch.Generator().manual_seed(0)
    return (random_batch(model, options.micro_batch_size, random) for _ in range(options.warmup + options.rounds))


def _write_weights(options: argparse.Namespace, weights: Path, turns: Turns) -> Result:
    """The initial ones, in the Hugging Face format."""
    from llama_c4.checkpoint.huggingface import export_hugging_face
    from llama_c4.run.build import model_of

    config, runtime = cpu_run(options)
    export_hugging_face(model_of(config, runtime).state_dict(), llama_only(config.model, "transformers"), weights)
    return {}


def _measure(name: str, options: argparse.Namespace, weights: Path, turns: Turns) -> Result:
    if name == TRAINER:
        return _measure_trainer(options, weights, turns)
    peer, batches = PEERS[name], _batches(options)
    step = _ours(options, peer) if peer.model is None else _theirs(options, peer, weights)

    def update() -> tuple[float, float]:
        batch = next(batches)
        start = time.perf_counter()
        loss = step(batch)
        return time.perf_counter() - start, loss

    return timed_updates(turns, update, rounds=options.rounds, warmup=options.warmup)


def _ours(options: argparse.Namespace, peer: Peer) -> Step:
    """As training and validation do it."""
    from llama_c4.model.compiled import compile_loss
    from llama_c4.run.build import engine_of, model_of
    from llama_c4.run.estimate import plan_of
    from llama_c4.runtime.torch_modes import preserve_state

    batch_tokens = options.micro_batch_size * config_of(options).model.context_length  # one micro-batch an update
    words = [f"training.batch_tokens={batch_tokens}", f"runtime.compile={str(peer.is_compiled).lower()}"]
    config, runtime = cpu_run(options, *words)
    if options.evaluation:
        model, shape = model_of(config, runtime), (options.micro_batch_size, config.model.context_length)
        loss_of = compile_loss(model, shape=shape, mode=runtime.compile_mode)

        def evaluate(batch: Batch) -> float:
            with preserve_state(model), runtime.autocast():
                return float(loss_of(batch.tokens, batch.targets)) / batch.num_targets

        return evaluate
    plan = plan_of(config)
    engine, update, lr = engine_of(config, runtime, plan), plan.update(0), single(config.optim.lr)

    def train(batch: Batch) -> float:
        engine.accumulate(batch, update)
        return float(engine.apply(lr, update).loss)

    return train


def _theirs(options: argparse.Namespace, peer: Peer, weights: Path) -> Step:
    """A tutorial's loop: forward, backward, clip, step."""
    config, _ = cpu_run(options) if peer.has_levers else (config_of(options), None)
    model, loss_of = getattr(peer_models, str(peer.model))(config.model, weights)
    loss_of = torch.compile(loss_of, dynamic=False) if peer.is_compiled else loss_of
    precision = partial(torch.autocast, "cpu", dtype=torch.bfloat16, enabled=options.precision == "bfloat16")
    if options.evaluation:
        model.eval()

        def evaluate(batch: Batch) -> float:
            with torch.no_grad(), precision():
                return float(loss_of(batch.tokens, batch.targets))

        return evaluate
    optimizer, clip = _adamw(config.optim, model, fused=True if peer.has_levers else None), _clip(config.optim)

    def train(batch: Batch) -> float:
        with precision():
            loss = loss_of(batch.tokens, batch.targets)
        loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), clip)
        optimizer.step()
        optimizer.zero_grad()
        return float(loss.detach())

    return train


def _clip(optim: OptimConfig) -> float:
    clip = single(optim.grad_clip)
    assert clip is not None  # no override takes it away
    return clip


def _adamw(optim: OptimConfig, model: Any, *, fused: bool | None) -> Any:
    decayed = [p for p in model.parameters() if p.ndim >= 2]
    other = [p for p in model.parameters() if p.ndim < 2]
    assert isinstance(optim, AdamWConfig)  # no override chooses another
    groups: list[dict[str, Any]] = [
        {"params": decayed, "weight_decay": single(optim.weight_decay)},
        {"params": other, "weight_decay": 0.0},
    ]
    betas = (single(optim.beta1), single(optim.beta2))
    return torch.optim.AdamW(groups, lr=single(optim.lr), betas=betas, eps=single(optim.eps), fused=fused)


def _measure_trainer(options: argparse.Namespace, weights: Path, turns: Turns) -> Result:
    """The Trainer owns its loop: a callback at both ends of an update waits for the turn and takes the time."""
    from transformers import Trainer, TrainerCallback, TrainingArguments

    found: list[tuple[float, float]] = []

    class OneUpdateATurn(TrainerCallback):
        start = 0.0

        def on_step_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            turns.wait()
            self.start = time.perf_counter()

        def on_log(self, args: Any, state: Any, control: Any, logs: Any = None, **_: Any) -> None:
            if logs and "loss" in logs:
                found.append((time.perf_counter() - self.start, float(logs["loss"])))

    config = config_of(options)
    model, _ = peer_models.transformers(llama_only(config.model, "transformers"), weights)
    arguments = TrainingArguments(
        output_dir=str(weights.parent / "trainer"),
        per_device_train_batch_size=options.micro_batch_size,
        max_steps=options.warmup + options.rounds,
        max_grad_norm=_clip(config.optim),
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
    trainer = Trainer(
        model=model,
        args=arguments,
        train_dataset=[
            {"input_ids": row, "labels": row, "shift_labels": shifted}
            for batch in _batches(options)
            for row, shifted in zip(batch.tokens, batch.targets, strict=True)
        ],
        optimizers=(_adamw(config.optim, model, fused=None), None),
        callbacks=[OneUpdateATurn()],
    )
    trainer.train()
    return result_of_updates(found, warmup=options.warmup)


def main(words: Sequence[str] | None = None) -> None:
    """Measure and print a table and one line of JSON."""
    parser = parser_of(__doc__, model="20m", micro_batch_size=4, rounds=7, warmup=2)
    parser.add_argument("--precision", choices=("float32", "bfloat16"), default="float32")
    parser.add_argument("--mkl", choices=("default", "avx512"), default="default", help="set runtime.mkl")
    parser.add_argument("--context-length", type=int, metavar="N", help="default: the preset's")
    parser.add_argument("--evaluation", action="store_true", help="forward and loss alone")
    parser.add_argument("--candidates", nargs="+", choices=CANDIDATES, default=list(USUAL))
    options = parser.parse_args(words)
    names = [name for name in options.candidates if name != TRAINER or not options.evaluation]
    with tempfile.TemporaryDirectory() as folder:
        weights = Path(folder) / "weights"
        candidates = {name: partial(_measure, name, options, weights) for name in dict.fromkeys(["llama_c4", *names])}
        results = take_turns_after(partial(_write_weights, options, weights), candidates)
    columns = {
        "s/pass": lambda row: f"{median(row['seconds']):.3f}",
        "ours is": lambda row: times(row, results["llama_c4"]),
        "peak MiB": lambda row: f"{row['peak_bytes'] / 2**20:.0f}",
        "last loss": lambda row: f"{row['values'][-1]:.5f}",
    }
    report("peers", options, columns, results)


if __name__ == "__main__":
    main()
