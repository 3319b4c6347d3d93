"""Benchmark gradient clipping plus an AdamW step: torch's two calls against our version with clipping fused in.

torch runs `clip_grad_norm_` and then fused AdamW. We compute the norm and let the same AdamW kernel scale the
gradients. The candidates run interleaved, in separate processes (see `tools.profiling.interleave`). We measure CPU
time, because a step is so short that other load on the machine would dominate wall time.

    python -m llama_c4.tools.benchmark.clipping --model 20m
"""

import argparse
from collections.abc import Callable, Sequence
from functools import partial
from statistics import median

import torch
from torch import nn

from llama_c4.optim.build import build_optimizer
from llama_c4.optim.clipping import compute_clip_scale, gradient_norm, step_with_scaled_gradients
from llama_c4.run.build import build_run_model
from llama_c4.tools.profiling.cli import build_benchmark_parser, format_ratio, print_report
from llama_c4.tools.profiling.interleave import Result, Turns, run_interleaved, time_call, time_updates
from llama_c4.tools.profiling.workload import set_up_cpu_run

GRAD_CLIP = 1.0


def _step_torch(parameters: list[nn.Parameter], optimizer: torch.optim.Optimizer) -> None:
    nn.utils.clip_grad_norm_(parameters, GRAD_CLIP)
    optimizer.step()


def _step_ours(parameters: list[nn.Parameter], optimizer: torch.optim.Optimizer) -> None:
    gradients = [p.grad for p in parameters if p.grad is not None]
    clip_scale = compute_clip_scale(gradient_norm(gradients), GRAD_CLIP)
    step_with_scaled_gradients(optimizer, gradients, clip_scale)


STEP_FUNCTIONS: dict[str, Callable[[list[nn.Parameter], torch.optim.Optimizer], None]] = {
    "torch": _step_torch,
    "ours": _step_ours,
}


def _measure(name: str, options: argparse.Namespace, turns: Turns) -> Result:
    """Time one candidate's steps."""
    config, runtime = set_up_cpu_run(options)
    model = build_run_model(config, runtime)
    parameters = list(model.parameters())
    optimizer = build_optimizer(config.optim, model, kernel="fused")
    rng = torch.Generator().manual_seed(0)
    gradients = [torch.randn(p.shape, generator=rng) for p in parameters]

    def update() -> tuple[float, float]:
        for p, g in zip(parameters, gradients, strict=True):
            p.grad = g.clone()
        seconds, _ = time_call(lambda: STEP_FUNCTIONS[name](parameters, optimizer))
        squared_norm = sum(float(p.detach().double().square().sum()) for p in parameters)
        return seconds, squared_norm**0.5

    return time_updates(turns, update, rounds=options.rounds, warmup=options.warmup)


def main(args: Sequence[str] | None = None) -> None:
    """Run the benchmark, and print a table and one line of JSON."""
    options = build_benchmark_parser(__doc__, model="20m", threads=1, rounds=50, warmup=5).parse_args(args)
    results = run_interleaved({name: partial(_measure, name, options) for name in STEP_FUNCTIONS})
    columns = {
        "ms/step": lambda row: f"{1000 * median(row['seconds']):.2f}",
        "time vs torch": lambda row: format_ratio(row, results["torch"]),
        "parameter norm": lambda row: f"{row['values'][-1]:.6f}",
    }
    print_report("clipping", options, columns, results)


if __name__ == "__main__":
    main()
