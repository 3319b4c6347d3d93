"""Benchmark commands.

`llama-c4 benchmark` finds a machine's fastest settings, `benchmark-packed` times simulated decentralized training, and
`benchmark-throughput` compares model and batch sizes. `args.rest` holds the Hydra overrides.
"""

from __future__ import annotations

from argparse import ArgumentParser, Namespace
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING

from llama_c4.commands.command import Command, add_config_dir, add_overrides
from llama_c4.config.errors import ConfigError

if TYPE_CHECKING:
    from llama_c4.tools.profiling.protocol import TimingProtocol


def add_arguments(parser: ArgumentParser) -> None:
    add_overrides(parser)
    add_config_dir(parser)
    help_text = "also tune the attention backend, loss implementation, CUDA graphs, thread count and other settings"
    parser.add_argument("--tune", action="store_true", help=help_text)
    help_text = "time limit for the whole search, in minutes; default: 20"
    parser.add_argument("--budget-minutes", type=float, default=20.0, metavar="M", help=help_text)
    _add_timing_options(parser, profiled="the fastest candidate")


def run(args: Namespace) -> int:
    protocol = _build_protocol(args, {"--budget-minutes": args.budget_minutes})
    from llama_c4.tools.profiling.records import BENCHMARKS_FILE
    from llama_c4.tools.profiling.tuner import run_benchmark

    return run_benchmark(
        args.rest,
        protocol,
        tune_extra_settings=args.tune,
        budget_minutes=args.budget_minutes,
        records=BENCHMARKS_FILE,
        profile=args.profile,
    )


def add_packed_arguments(parser: ArgumentParser) -> None:
    add_overrides(parser)
    add_config_dir(parser)
    parser.add_argument(
        "--num-workers",
        nargs="+",
        default=[],
        metavar="N",
        help="worker counts to compare; default: the selected topology's count, or 4 and 8",
    )
    _add_timing_options(parser, profiled="each candidate")


def run_packed(args: Namespace) -> int:
    from llama_c4.tools.profiling.packed_workers import run_packed_benchmark
    from llama_c4.tools.profiling.records import BENCHMARKS_FILE

    worker_counts = [arg for arg in args.num_workers if "=" not in arg]  # overrides may follow the numbers
    if invalid := [arg for arg in worker_counts if not arg.isdecimal() or int(arg) == 0]:
        raise ConfigError(f"--num-workers {' '.join(invalid)}: expected integers > 0.")
    return run_packed_benchmark(
        [*args.rest, *(arg for arg in args.num_workers if "=" in arg)],
        _build_protocol(args),
        num_workers=[int(arg) for arg in worker_counts],
        records=BENCHMARKS_FILE,
        profile=args.profile,
    )


def add_throughput_arguments(parser: ArgumentParser) -> None:
    add_overrides(parser)
    add_config_dir(parser)
    _add_timing_options(parser)


def run_throughput(args: Namespace) -> int:
    from llama_c4.tools.profiling.records import BENCHMARKS_FILE
    from llama_c4.tools.profiling.throughput import run_throughput_benchmark

    return run_throughput_benchmark(args.rest, _build_protocol(args), records=BENCHMARKS_FILE)


def _add_timing_options(parser: ArgumentParser, *, profiled: str = "") -> None:
    """Add the options that control how each candidate configuration is timed.

    Args:
        parser: The command's parser.
        profiled: The candidates that `--profile` traces, as a phrase for its help. If empty, `--profile` is not added.
    """
    parser.add_argument("--real", action="store_true", help="use the prepared token cache instead of random tokens")
    help_text = "time limit per candidate, in minutes; default: 10"
    parser.add_argument("--limit-minutes", type=float, default=10.0, metavar="M", help=help_text)
    parser.add_argument("--warmup", type=int, default=20, metavar="N", help="untimed warm-up updates; default: 20")
    help_text = "number of timed windows, of which the median is reported; default: 3"
    parser.add_argument("--windows", type=int, default=3, metavar="N", help=help_text)
    parser.add_argument("--updates", type=int, default=100, metavar="N", help="updates per timed window; default: 100")
    if profiled:
        help_text = f"write a profiler trace and an operator table for {profiled} to this folder"
        parser.add_argument("--profile", type=Path, metavar="FOLDER", help=help_text)


def _build_protocol(args: Namespace, extra_options: Mapping[str, float] | None = None) -> TimingProtocol:
    """Validate the timing options and collect them in a `TimingProtocol`.

    Args:
        args: The parsed arguments.
        extra_options: Flag → value, for other options that must be positive.
    """
    names = ("warmup", "windows", "updates", "limit_minutes")
    option_values = {f"--{name.replace('_', '-')}": getattr(args, name) for name in names} | dict(extra_options or {})
    if errors := [f"{name}={value}: expected a number > 0." for name, value in option_values.items() if not value > 0]:
        raise ConfigError(*errors)
    from llama_c4.config.composition.hydra_node import reject_hydra_overrides
    from llama_c4.tools.profiling.protocol import TimingProtocol

    reject_hydra_overrides(args.rest, "benchmarks")
    return TimingProtocol(
        warmup=args.warmup,
        windows=args.windows,
        updates=args.updates,
        use_real_data=args.real,
        limit_seconds=60 * args.limit_minutes,
    )


COMMANDS = [
    Command(
        "benchmark",
        "find and save this machine's fastest settings for a run",
        [
            "llama-c4 benchmark model=20m",
            "llama-c4 benchmark model=20m --real --tune --budget-minutes 75",
            "llama-c4 benchmark model=tiny training.batch_tokens=4096 --warmup 2 --updates 5 --profile profile",
        ],
        add_arguments,
        run,
    ),
    Command(
        "benchmark-packed",
        "time simulated decentralized workers: batched, sequential and a single model",
        [
            "llama-c4 benchmark-packed model=20m",
            "llama-c4 benchmark-packed model=20m runtime=gpu --profile trace",
            "llama-c4 benchmark-packed experiment=demo_packed --num-workers 2 4 --warmup 1 --updates 2",
        ],
        add_packed_arguments,
        run_packed,
    ),
    Command(
        "benchmark-throughput",
        "measure throughput by model size, context length and batch size",
        [
            "llama-c4 benchmark-throughput model=20m,50m,90m model.context_length=512,1024,2048",
            "llama-c4 benchmark-throughput model=tiny topology=sync,packed4_awc --warmup 1 --updates 2",
        ],
        add_throughput_arguments,
        run_throughput,
    ),
]
