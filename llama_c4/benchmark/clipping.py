"""Clipping and a step of AdamW over all parameters of a model: torch's pair of calls, and ours, which is folded.

torch's are `clip_grad_norm_` and the fused AdamW; ours are the norm, and the same AdamW scaling the gradients on its
way. Each candidate has a process of its own, and they take turns (see `turns`). What counts is processor time, as a
step is so short that other work on the machine would hide it.

    python -m llama_c4.benchmark.clipping --model 20m
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable, Sequence
from functools import partial
from statistics import median

import torch
from torch import nn

from llama_c4.optim.build import build_optimizer
from llama_c4.optim.clipping import clip_scale, gradient_norm, step_scaled
from llama_c4.run.build import model_of
from llama_c4.tuning.cli import parser_of, report, times
from llama_c4.tuning.interleave import Result, Turns, take_turns, timed_updates
from llama_c4.tuning.workload import cpu_run

GRAD_CLIP = 1.0


def _torch(parameters: list[nn.Parameter], optimizer: torch.optim.Optimizer) -> None:
    nn.utils.clip_grad_norm_(parameters, GRAD_CLIP)
    optimizer.step()


def _ours(parameters: list[nn.Parameter], optimizer: torch.optim.Optimizer) -> None:
    gradients = [p.grad for p in parameters if p.grad is not None]
    step_scaled(optimizer, gradients, clip_scale(gradient_norm(gradients), GRAD_CLIP))


STEPS: dict[str, Callable[[list[nn.Parameter], torch.optim.Optimizer], None]] = {"torch": _torch, "ours": _ours}


def _measure(name: str, options: argparse.Namespace, turns: Turns) -> Result:
    config, runtime = cpu_run(options)
    model = model_of(config, runtime)
    parameters, optimizer = list(model.parameters()), build_optimizer(config.optim, model, kernel="fused")
    random = torch.Generator().manual_seed(0)
    given = [torch.randn(p.shape, generator=random) for p in parameters]

    def update() -> tuple[float, float]:
        for p, g in zip(parameters, given, strict=True):
            p.grad = g.clone()
        start = time.process_time()
        STEPS[name](parameters, optimizer)
        seconds = time.process_time() - start
        return seconds, sum(float(p.detach().double().square().sum()) for p in parameters) ** 0.5

    return timed_updates(turns, update, rounds=options.rounds, warmup=options.warmup)


def main(words: Sequence[str] | None = None) -> None:
    """Measure and print a table and one line of JSON."""
    options = parser_of(__doc__, model="20m", threads=1, rounds=50, warmup=5).parse_args(words)
    results = take_turns({name: partial(_measure, name, options) for name in STEPS})
    columns = {
        "ms/step": lambda row: f"{1000 * median(row['seconds']):.2f}",
        "of torch": lambda row: times(row, results["torch"]),
        "norm of parameters": lambda row: f"{row['values'][-1]:.6f}",
    }
    report("clipping", options, columns, results)


if __name__ == "__main__":
    main()
