"""What a rolling state costs a run that goes on: the same micro-steps without one, with one that is written beside
them, and with one for which they wait.

All take turns in one process, and differences are taken round by round. The micro-steps of a turn must take longer than
the write, or the end of it is waited for and counted as the state's.

    python -m llama_c4.benchmark.rescue --model 20m --micro-steps 4 --rounds 10
"""

from __future__ import annotations

import argparse
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from statistics import median

import torch

from llama_c4.checkpoint.components import Parts
from llama_c4.checkpoint.header import StateHeader
from llama_c4.checkpoint.store import CheckpointStore
from llama_c4.run.build import engine_of
from llama_c4.run.estimate import plan_of
from llama_c4.training_plan import Progress
from llama_c4.tuning.cli import parser_of, report
from llama_c4.tuning.interleave import Result, take_turns_here
from llama_c4.tuning.workload import cpu_run, random_batch

NONE, BESIDE, WAITING = "no state", "written beside training", "training waits"
Seconds = tuple[float, float, float]
"""Of a turn: until the first micro-step, by the clock, and computing of all threads."""


def measure(options: argparse.Namespace, folder: Path) -> dict[str, list[Seconds]]:
    """Name → every counted turn of one run, whose states go to a folder."""
    config, runtime = cpu_run(options)
    plan, progress = plan_of(config), Progress()
    engine, update = engine_of(config, runtime, plan), plan.update(0)
    header = StateHeader(
        recipe_identity="", recipe={}, machine={}, config="", cache_identity="", loader="", precision="",
        total_targets=plan.total_targets, code_version="",
    )  # fmt: skip
    store = CheckpointStore(
        folder,
        training=config.training,
        num_epochs=plan.num_epochs,
        header=header,
        parts=Parts({"engine": engine, "progress": progress}),
        weights=dict,
        message=print,
    )
    batch = random_batch(config.model, options.micro_batch_size, torch.Generator().manual_seed(0))
    engine.accumulate(batch, update)
    engine.apply(0.0, update)  # from now on the optimizer has its moments

    def turn(save: Callable[[Progress], object]) -> Seconds:
        progress.advance(options.micro_batch_size)
        start, computed = time.perf_counter(), time.process_time()
        save(progress)
        waited = time.perf_counter() - start
        for _ in range(options.micro_steps):
            engine.accumulate(batch, update)
        store.settle()
        return waited, time.perf_counter() - start, time.process_time() - computed

    turns: dict[str, Callable[[], Seconds]] = {
        NONE: lambda: turn(lambda progress: None),
        BESIDE: lambda: turn(store.begin_rescue),
        WAITING: lambda: turn(store.rescue),
    }
    return take_turns_here(turns, rounds=options.rounds, warmup=1)  # the first copy takes its memory


def cost(turns: Sequence[Seconds], without: Sequence[Seconds]) -> list[float]:
    """Of a state: the median of what its turns took more than those without one, for each of the three."""
    pairs = list(zip(turns, without, strict=True))
    return [median(own[k] - none[k] for own, none in pairs) for k in range(3)]


def main(words: Sequence[str] | None = None) -> None:
    """Measure and print a table and one line of JSON."""
    shape = {"micro_batch_size": 4, "context_length": 1024, "micro_steps": 4}
    options = parser_of(__doc__, model="20m", **shape, threads=1, rounds=10).parse_args(words)
    with tempfile.TemporaryDirectory(dir=".") as folder:  # where runs are; /tmp may be memory
        turns = measure(options, Path(folder))
    results: dict[str, Result] = {
        name: {"status": "measured", "seconds": own, "cost": cost(own, turns[NONE])} for name, own in turns.items()
    }
    columns = {
        "s before the next micro-step": lambda row: f"{row['cost'][0]:.3f}",
        "by the clock": lambda row: f"{row['cost'][1]:.2f}",
        "computing": lambda row: f"{row['cost'][2]:.2f}",
    }
    report("rescue", options, columns, results)


if __name__ == "__main__":
    main()
