"""What full-batch accumulation costs: micro-batches through the engine, and plain forward-backward of the same tokens.

All take turns in one process, micro-batch by micro-batch, and the computing time of the process counts, so that other
work on the machine matters little; ratios are taken round by round.

    python -m llama_c4.benchmark.full_batch --model 20m --micro-batch-size 4 --context-length 1024
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable, Sequence
from functools import partial
from statistics import median
from typing import cast

import torch
from torch import Tensor

from llama_c4.data.batch import Batch
from llama_c4.run.build import engine_of, model_of
from llama_c4.run.estimate import plan_of
from llama_c4.trainer.full_batch import FullBatchEngine
from llama_c4.trainer.gradient_accumulators import ACCUMULATORS
from llama_c4.tuning.cli import parser_of, report
from llama_c4.tuning.interleave import Result, median_ratio, take_turns_here
from llama_c4.tuning.workload import cpu_run, random_batch

PLAIN = "forward-backward"


def measure(options: argparse.Namespace) -> dict[str, Result]:
    """Name → seconds of computing for every counted micro-batch, and to add one gradient to an accumulator.

    Each candidate has a model of its own, with the same weights, and gets the same micro-batches.
    """
    targets = (options.warmup + options.rounds) * options.micro_batch_size * options.context_length
    words = ("trainer=full_batch", f"data.fixed_tokens={targets}")
    config, runtime = cpu_run(options, *words)
    model = model_of(config, runtime)

    def plain(batch: Batch) -> None:
        with runtime.autocast():
            loss = model.loss_sum(batch.tokens, batch.targets)
        loss.backward()

    def turn(take: Callable[[Batch], None], random: torch.Generator) -> float:
        batch = random_batch(config.model, options.micro_batch_size, random)
        start = time.process_time()
        take(batch)
        return time.process_time() - start

    turns = {PLAIN: partial(turn, plain, torch.Generator().manual_seed(0))}
    for name in options.accumulators:
        own, _ = cpu_run(options, *words, f"trainer.accumulator={name}")
        plan = plan_of(own)
        engine = cast("FullBatchEngine", engine_of(own, runtime, plan))
        if name == "int64":
            engine.calibrate([p.detach() for p in model.parameters()])
        accumulate = partial(engine.accumulate, update=plan.update(0))
        turns[name] = partial(turn, accumulate, torch.Generator().manual_seed(0))
    seconds = take_turns_here(turns, rounds=options.rounds, warmup=options.warmup)
    gradients = [torch.ones_like(p) for p in model.parameters()]
    return {
        name: {"status": "measured", "seconds": own, "adding": None if name == PLAIN else adding(gradients, name)}
        for name, own in seconds.items()
    }


def adding(gradients: Sequence[Tensor], name: str) -> float:
    """Seconds of computing to add one gradient to an accumulator; median of nine."""
    total = ACCUMULATORS[name](gradients, 100)
    total.calibrate(gradients)
    seconds = []
    for _ in range(10):
        start = time.process_time()
        total.add(gradients)
        seconds.append(time.process_time() - start)
    return median(seconds[1:])


def _accumulators(words: str) -> list[str]:
    names = words.split(",")
    if odd := [name for name in names if name not in ACCUMULATORS]:
        raise argparse.ArgumentTypeError(f"{odd[0]!r} is none of {', '.join(ACCUMULATORS)}")
    return names


def main(words: Sequence[str] | None = None) -> None:
    """Measure and print a table and one line of JSON."""
    parser = parser_of(__doc__, model="20m", micro_batch_size=4, context_length=1024, threads=1, rounds=10, warmup=2)
    parser.add_argument("--accumulators", type=_accumulators, default=list(ACCUMULATORS), metavar="NAME,…")
    options = parser.parse_args(words)
    results = measure(options)
    plain = results[PLAIN]["seconds"]
    columns = {
        "s/micro-batch": lambda row: f"{median(row['seconds']):.3f}",
        "costs more": lambda row: f"{100 * (median_ratio(row['seconds'], plain) - 1):.1f}%",
        "ms to add": lambda row: f"{1000 * row['adding']:.1f}" if row["adding"] else "",
    }
    report("full_batch", options, columns, results)


if __name__ == "__main__":
    main()
