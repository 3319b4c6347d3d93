"""Benchmark the overhead of full-batch gradient accumulation over a plain forward and backward pass.

The candidates are interleaved in one process, one micro-batch at a time, and ratios are computed per round. We measure
CPU time, so other load on the machine has little effect.

    python -m llama_c4.tools.benchmark.full_batch --model 20m --micro-batch-size 4 --context-length 1024
"""

import argparse
from collections.abc import Callable, Sequence
from functools import partial
from statistics import median
from typing import cast

import torch
from torch import Tensor

from llama_c4.data.batch import Batch
from llama_c4.run.build import build_engine, build_run_model
from llama_c4.run.checks.estimate import build_run_plan
from llama_c4.tools.profiling.cli import build_benchmark_parser, print_report
from llama_c4.tools.profiling.interleave import Result, median_ratio, run_interleaved_in_process, time_call
from llama_c4.tools.profiling.workload import random_batch, set_up_cpu_run
from llama_c4.trainer.full_batch import FullBatchEngine
from llama_c4.trainer.gradient_accumulators import ACCUMULATORS

BASELINE_NAME = "forward-backward"


def measure(options: argparse.Namespace) -> dict[str, Result]:
    """Measure each candidate's CPU time per micro-batch, and its CPU time to add one gradient to the accumulator.

    Each candidate has its own model with the same weights, and gets the same micro-batches.
    """
    num_tokens = (options.warmup + options.rounds) * options.micro_batch_size * options.context_length
    overrides = ("trainer=full_batch", f"data.fixed_tokens={num_tokens}")
    config, runtime = set_up_cpu_run(options, *overrides)
    model = build_run_model(config, runtime)

    def plain(batch: Batch) -> None:
        with runtime.autocast():
            loss = model.loss_sum(batch.tokens, batch.targets)
        loss.backward()

    def time_micro_batch(process: Callable[[Batch], None], rng: torch.Generator) -> float:
        batch = random_batch(config.model, options.micro_batch_size, rng)
        duration, _ = time_call(partial(process, batch))
        return duration

    candidates = {BASELINE_NAME: partial(time_micro_batch, plain, torch.Generator().manual_seed(0))}
    for name in options.accumulators:
        engine_config, _ = set_up_cpu_run(options, *overrides, f"trainer.accumulator={name}")
        plan = build_run_plan(engine_config)
        engine = cast("FullBatchEngine", build_engine(engine_config, runtime, plan))
        if name == "int64":  # fixed-point accumulation needs a scale
            engine.calibrate([p.detach() for p in model.parameters()])
        accumulate = partial(engine.accumulate, update=plan.update(0))
        candidates[name] = partial(time_micro_batch, accumulate, torch.Generator().manual_seed(0))
    seconds = run_interleaved_in_process(candidates, rounds=options.rounds, warmup=options.warmup)

    gradients = [torch.ones_like(p) for p in model.parameters()]
    results: dict[str, Result] = {}
    for name, samples in seconds.items():
        add_seconds = None if name == BASELINE_NAME else time_accumulator_add(gradients, name)
        results[name] = {"status": "measured", "seconds": samples, "adding": add_seconds}
    return results


def time_accumulator_add(gradients: Sequence[Tensor], name: str) -> float:
    """Measure the CPU seconds for adding one gradient to an accumulator, as the median of nine repetitions."""
    accumulator = ACCUMULATORS[name](gradients, 100)
    accumulator.calibrate(gradients)
    samples = []
    for _ in range(10):
        seconds, _ = time_call(lambda: accumulator.add(gradients))
        samples.append(seconds)
    return median(samples[1:])  # the first call is a warm-up


def _parse_accumulators(text: str) -> list[str]:
    names = text.split(",")
    if unknown := [name for name in names if name not in ACCUMULATORS]:
        raise argparse.ArgumentTypeError(f"{unknown[0]!r}: expected one of {', '.join(ACCUMULATORS)}")
    return names


def main(args: Sequence[str] | None = None) -> None:
    """Run the benchmark, and print a table and one line of JSON."""
    parser = build_benchmark_parser(
        __doc__, model="20m", micro_batch_size=4, context_length=1024, threads=1, rounds=10, warmup=2
    )
    parser.add_argument("--accumulators", type=_parse_accumulators, default=list(ACCUMULATORS), metavar="NAME,…")
    options = parser.parse_args(args)
    results = measure(options)
    baseline_seconds = results[BASELINE_NAME]["seconds"]
    columns = {
        "s/micro-batch": lambda row: f"{median(row['seconds']):.3f}",
        "overhead": lambda row: f"{100 * (median_ratio(row['seconds'], baseline_seconds) - 1):.1f}%",
        "ms to add": lambda row: f"{1000 * row['adding']:.1f}" if row["adding"] else "",
    }
    print_report("full_batch", options, columns, results)


if __name__ == "__main__":
    main()
