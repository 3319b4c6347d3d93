"""Benchmark a data-parallel update of two ranks: our training loop against a plain `DistributedDataParallel` loop.

Both train the same model with the same optimizer and gradient clipping, on the same tokens, over gloo. They take turns
in the same two processes, and each sample is the time of the slower rank. The ratio is the geometric mean over the
rounds, with a 95% confidence interval (CI) from the t-distribution. Needs two idle cores.

    python -m llama_c4.tools.benchmark.data_parallel
"""

import argparse
import math
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from functools import partial
from statistics import fmean, median, stdev
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from llama_c4.config.errors import TrainingError, UserError
from llama_c4.config.schema import RunConfig
from llama_c4.config.workers import require_scalar
from llama_c4.data.batch import Batch
from llama_c4.data.loading.sharding import RankStream
from llama_c4.optim.build import build_optimizer
from llama_c4.optim.optimizer import set_lr
from llama_c4.results.stats.distributions import t_quantile
from llama_c4.run.build import build_engine, build_run_model
from llama_c4.run.checks.estimate import build_run_plan
from llama_c4.runtime.device_and_precision import Runtime, build_runtime
from llama_c4.runtime.distributed.ranks import DistributedStop, init_distributed
from llama_c4.runtime.stop_signals import StopRequest
from llama_c4.tools.profiling.cli import build_benchmark_parser, print_report
from llama_c4.tools.profiling.interleave import Result, run_interleaved_in_process
from llama_c4.tools.profiling.local_ranks import run_on_ranks, time_slowest_rank
from llama_c4.tools.profiling.timed_run import CallbackLogger, NoCheckpoints, SyntheticSequences
from llama_c4.tools.profiling.workload import compose_cpu_config
from llama_c4.trainer.loop import Stream, train
from llama_c4.training_plan import Progress

NUM_RANKS = 2
LR = 1e-3
Candidate = tuple[nn.Module, Callable[[], object]]
"""A model, and the function that runs its next update."""


class _MeanLoss(nn.Module):
    def __init__(self, model: nn.Module) -> None:
        super().__init__()
        self.model: Any = model

    def forward(self, batch: Batch) -> Tensor:
        return self.model.loss_sum(batch.tokens, batch.targets) / batch.num_targets


def _build_plain_loop(config: RunConfig, runtime: Runtime, stream: Stream) -> Candidate:
    model = build_run_model(config, runtime)
    rows = NUM_RANKS * config.training.micro_batch_size
    batch_sequences = config.training.batch_tokens // config.model.context_length
    starts = range(0, batch_sequences, rows)
    ddp = DistributedDataParallel(_MeanLoss(model), gradient_as_bucket_view=True)
    optimizer = build_optimizer(config.optim, model, kernel=runtime.optimizer_kernel)
    set_lr(optimizer, LR)

    def update() -> None:
        for start in starts:
            is_last = start == starts[-1]
            with nullcontext() if is_last else ddp.no_sync():  # one all-reduce per update
                loss = ddp(stream.batch(start, rows)) / len(starts)
                loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), require_scalar(config.optim.grad_clip) or math.inf)
        optimizer.step()
        optimizer.zero_grad()

    return model, update


def _build_our_loop(config: RunConfig, runtime: Runtime, stream: Stream) -> Candidate:
    """Run the training loop on a plan of one update, including the collectives that agree on a stop."""
    plan = build_run_plan(config)
    engine = build_engine(config, runtime, plan)
    stop = DistributedStop(StopRequest(), runtime.ranks)

    def run_update() -> object:
        return train(
            engine,
            stream,
            plan,
            Progress(),
            micro_batch_size=NUM_RANKS * config.training.micro_batch_size,
            get_lr=lambda update: LR,
            checkpoints=NoCheckpoints(),
            logger=CallbackLogger(lambda update: None),
            probes=[],
            stop=stop,
            ranks=runtime.ranks,
        )

    return engine.evaluation_model(), run_update


def _measure(config: RunConfig, options: argparse.Namespace) -> dict[str, Result]:
    """Time both candidates on this rank. `loss` is the loss of the trained model, which must agree."""
    ranks = init_distributed()
    runtime = build_runtime(config.runtime, ranks=ranks)
    sequences: Any = SyntheticSequences(config.model, config.training.batch_tokens, runtime.device)
    stream = RankStream(
        sequences, rank=ranks.rank, micro_batch_size=options.micro_batch_size, context_length=options.context_length
    )

    candidates = {"ddp": _build_plain_loop(config, runtime, stream), "ours": _build_our_loop(config, runtime, stream)}
    timed = {name: partial(time_slowest_rank, ranks, update) for name, (_, update) in candidates.items()}
    samples = run_interleaved_in_process(timed, rounds=options.rounds, warmup=options.warmup)
    ranks.close()

    results: dict[str, Result] = {}
    for name, (model, _) in candidates.items():
        with torch.no_grad():
            loss = _MeanLoss(model)(sequences.batch(0, 1))
        results[name] = {"status": "measured", "seconds": samples[name], "loss": float(loss)}
    return results


def estimate_ratio(numerators: Sequence[float], denominators: Sequence[float]) -> tuple[float, float, float]:
    """Return the geometric mean of at least two paired ratios, and the bounds of its 95% CI."""
    logs = [math.log(a / b) for a, b in zip(numerators, denominators, strict=True)]
    mean = fmean(logs)
    half_width = t_quantile(0.975, len(logs) - 1) * stdev(logs) / math.sqrt(len(logs))
    return math.exp(mean), math.exp(mean - half_width), math.exp(mean + half_width)


def main(args: Sequence[str] | None = None) -> None:
    """Run the benchmark, and print a table and one line of JSON."""
    shape = {"context_length": 256, "micro_batch_size": 4, "micro_steps": 2}
    parser = build_benchmark_parser(__doc__, model="tiny", **shape, threads=1, rounds=80, warmup=3)
    options = parser.parse_args(args)
    if options.rounds < 2:
        parser.error(f"--rounds {options.rounds}: a confidence interval needs at least 2")

    batch_tokens = NUM_RANKS * options.micro_steps * options.micro_batch_size * options.context_length
    budget = [f"training.{key}={batch_tokens}" for key in ("batch_tokens", "epoch_tokens", "total_tokens")]
    try:
        config = compose_cpu_config(options, *budget, "lr_schedule.warmup_steps=0")
        results = run_on_ranks(partial(_measure, config, options), NUM_RANKS)
    except (UserError, TrainingError) as error:
        parser.exit(error.exit_code, f"{error}\n")

    for result in results.values():
        result["ratio"] = estimate_ratio(result["seconds"], results["ddp"]["seconds"])
    columns = {
        "ms/update": lambda row: f"{1000 * median(row['seconds']):.1f}",
        "time vs ddp [95% CI]": lambda row: "{:.3f}x [{:.3f}, {:.3f}]".format(*row["ratio"]),
        "loss": lambda row: f"{row['loss']:.5f}",
    }
    print_report("data_parallel", options, columns, results)


if __name__ == "__main__":
    main()
