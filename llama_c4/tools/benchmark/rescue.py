"""Benchmark the overhead of saving a checkpoint during training: no save, an asynchronous save and a blocking save.

The three candidates take turns in one process, and differences are computed per round. In each turn, a candidate saves
once and runs --micro-steps forward and backward passes. Choose enough passes to outlast the asynchronous write;
otherwise the wait for the rest of the write counts as checkpoint overhead.

    python -m llama_c4.tools.benchmark.rescue --model 20m --micro-steps 4 --rounds 10
"""

import argparse
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path

import numpy as np
import torch

from llama_c4.run.build import build_engine
from llama_c4.run.checks.estimate import build_run_plan
from llama_c4.storage.checkpoint.components import Components
from llama_c4.storage.checkpoint.header import CheckpointHeader
from llama_c4.storage.checkpoint.store import CheckpointStore
from llama_c4.tools.profiling.cli import build_benchmark_parser, print_report
from llama_c4.tools.profiling.interleave import Result, run_interleaved_in_process
from llama_c4.tools.profiling.workload import random_batch, set_up_cpu_run
from llama_c4.training_plan import Progress

NO_CHECKPOINT, ASYNC, BLOCKING = "no state", "written beside training", "training waits"
"""Candidate names, which are keys in the JSON output."""
Timings = tuple[float, float, float]
"""Seconds of one turn: time blocked before the first micro-step, wall time, and CPU time of all threads."""


def measure(options: argparse.Namespace, folder: Path) -> dict[str, list[Timings]]:
    """Time each candidate's turns on one run, writing checkpoints to `folder`."""
    config, runtime = set_up_cpu_run(options)
    plan = build_run_plan(config)
    progress = Progress()
    engine = build_engine(config, runtime, plan)
    update = plan.update(0)

    header = CheckpointHeader(
        recipe_identity="", recipe={}, machine={}, config="", cache_identity="", loader="", precision="",
        total_targets=plan.total_targets, code_version="",
    )  # fmt: skip
    store = CheckpointStore(
        folder,
        training=config.training,
        num_epochs=plan.num_epochs,
        header=header,
        components=Components({"engine": engine, "progress": progress}),
        weights=dict,
        log=print,
    )

    batch = random_batch(config.model, options.micro_batch_size, torch.Generator().manual_seed(0))
    engine.accumulate(batch, update)
    engine.apply(0.0, update)  # allocate the optimizer state

    def time_turn(save: Callable[[Progress], object]) -> Timings:
        progress.advance(options.micro_batch_size)
        start = time.perf_counter()
        cpu_start = time.process_time()
        save(progress)
        blocked_seconds = time.perf_counter() - start
        for _ in range(options.micro_steps):
            engine.accumulate(batch, update)
        store.wait()
        wall_seconds = time.perf_counter() - start
        cpu_seconds = time.process_time() - cpu_start
        return blocked_seconds, wall_seconds, cpu_seconds

    turns: dict[str, Callable[[], Timings]] = {
        NO_CHECKPOINT: lambda: time_turn(lambda progress: None),
        ASYNC: lambda: time_turn(store.save_recovery_async),
        BLOCKING: lambda: time_turn(store.save_recovery),
    }
    return run_interleaved_in_process(turns, rounds=options.rounds, warmup=1)  # the first save allocates its buffers


def compute_overhead(turns: Sequence[Timings], baseline: Sequence[Timings]) -> list[float]:
    """Compute the median per-round overhead relative to the baseline, for each of the three timings."""
    differences = np.subtract(turns, baseline)  # [rounds, timings]
    return np.median(differences, axis=0).tolist()


def main(args: Sequence[str] | None = None) -> None:
    """Run the benchmark, and print a table and one line of JSON."""
    shape = {"micro_batch_size": 4, "context_length": 1024, "micro_steps": 4}
    options = build_benchmark_parser(__doc__, model="20m", **shape, threads=1, rounds=10).parse_args(args)
    with tempfile.TemporaryDirectory(dir=".") as folder:  # use the runs' file system; /tmp may be in RAM
        turns = measure(options, Path(folder))
    results: dict[str, Result] = {
        name: {"status": "measured", "seconds": timings, "cost": compute_overhead(timings, turns[NO_CHECKPOINT])}
        for name, timings in turns.items()
    }
    columns = {
        "blocked s": lambda row: f"{row['cost'][0]:.3f}",
        "extra wall s": lambda row: f"{row['cost'][1]:.2f}",
        "extra CPU s": lambda row: f"{row['cost'][2]:.2f}",
    }
    print_report("rescue", options, columns, results)


if __name__ == "__main__":
    main()
