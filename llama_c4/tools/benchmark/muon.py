"""Benchmark one Muon step on a model's layer matrices: torch's per-matrix loop against our batched version.

The candidates run interleaved, in separate processes (see `tools.profiling.interleave`). torch always orthogonalizes
in bfloat16; our version is measured in both float32 and bfloat16.

    python -m llama_c4.tools.benchmark.muon --model 20m
"""

import argparse
import time
from collections.abc import Sequence
from functools import partial
from statistics import median

import torch

from llama_c4.optim.build import build_optimizer
from llama_c4.optim.optimizer import set_lr
from llama_c4.optim.roles import describe_parameters
from llama_c4.run.build import build_run_model
from llama_c4.tools.profiling.cli import build_benchmark_parser, format_ratio, print_report
from llama_c4.tools.profiling.interleave import Result, Turns, run_interleaved, time_call, time_updates
from llama_c4.tools.profiling.workload import set_up_cpu_run

LR = 1e-3
CANDIDATES = ("torch", "float32", "bfloat16")
"""Candidate names. Ours are named after the precision of their matmuls."""


def _measure(name: str, options: argparse.Namespace, turns: Turns) -> Result:
    """Time one candidate's steps."""
    overrides = ["optim=muon", "runtime.allocator=default"]  # torch's Muon normally runs with the default allocator
    if name != "torch":
        overrides.append(f"optim.orthogonalize_in={name}")
    config, runtime = set_up_cpu_run(options, *overrides)
    model = build_run_model(config, runtime)

    rng = torch.Generator().manual_seed(0)
    matrices = [info.parameter for info in describe_parameters(model) if info.role == "matrix"]
    for p in matrices:  # only these get gradients, so only these are updated
        p.grad = torch.randn(p.shape, generator=rng)

    if name == "torch":
        optimizer: torch.optim.Optimizer = torch.optim.Muon(
            matrices, lr=LR, momentum=0.95, weight_decay=0.1, adjust_lr_fn="match_rms_adamw"
        )
    else:
        optimizer = build_optimizer(config.optim, model, kernel="auto")
        set_lr(optimizer, LR)

    def update() -> tuple[float, float]:
        seconds, _ = time_call(optimizer.step, clock=time.perf_counter)
        squared_norm = sum(float(p.detach().square().sum()) for p in matrices)
        return seconds, squared_norm**0.5

    return time_updates(turns, update, rounds=options.rounds, warmup=options.warmup)


def main(args: Sequence[str] | None = None) -> None:
    """Run the benchmark, and print a table and one line of JSON."""
    options = build_benchmark_parser(__doc__, model="20m", threads=2, rounds=15, warmup=3).parse_args(args)
    results = run_interleaved({name: partial(_measure, name, options) for name in CANDIDATES})
    columns = {
        "ms/step": lambda row: f"{1000 * median(row['seconds']):.1f}",
        "speedup vs torch": lambda row: format_ratio(results["torch"], row),
        "matrix norm": lambda row: f"{row['values'][-1]:.4f}",
    }
    print_report("muon", options, columns, results)


if __name__ == "__main__":
    main()
