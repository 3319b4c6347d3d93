"""`llama-c4 benchmark`, `benchmark-packed` and `benchmark-throughput`."""

from __future__ import annotations

from argparse import ArgumentParser, Namespace
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING

from llama_c4.commands.command import Command, add_config_dir, add_overrides
from llama_c4.config.errors import ConfigError

if TYPE_CHECKING:
    from llama_c4.tuning.protocol import Protocol


def add_arguments(parser: ArgumentParser) -> None:
    add_overrides(parser)
    add_config_dir(parser)
    parser.add_argument("--tune", action="store_true", help="vary attention, loss, CUDA graphs, threads and more too")
    parser.add_argument("--budget-minutes", type=float, default=20.0, metavar="M", help="for all together")
    _add_protocol(parser, profiled="the best")


def run(args: Namespace) -> int:
    protocol = _protocol(args, {"--budget-minutes": args.budget_minutes})
    from llama_c4.tuning.records import RECORDS
    from llama_c4.tuning.tuner import run_benchmark

    return run_benchmark(
        args.rest,
        protocol,
        further=args.tune,
        budget_minutes=args.budget_minutes,
        records=RECORDS,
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
        help="workers of each comparison; default: those of the topology, or 4 and 8 where none is chosen",
    )
    _add_protocol(parser, profiled="each candidate")


def run_packed(args: Namespace) -> int:
    from llama_c4.tuning.packed_workers import run_packed_benchmark
    from llama_c4.tuning.records import RECORDS

    numbers = [word for word in args.num_workers if "=" not in word]  # overrides may stand behind them
    if odd := [word for word in numbers if not word.isdecimal() or int(word) == 0]:
        raise ConfigError(f"--num-workers {' '.join(odd)}: must be whole numbers above 0")
    return run_packed_benchmark(
        [*args.rest, *(word for word in args.num_workers if "=" in word)],
        _protocol(args),
        num_workers=[int(word) for word in numbers],
        records=RECORDS,
        profile=args.profile,
    )


def add_throughput_arguments(parser: ArgumentParser) -> None:
    add_overrides(parser)
    add_config_dir(parser)
    _add_protocol(parser)


def run_throughput(args: Namespace) -> int:
    from llama_c4.tuning.records import RECORDS
    from llama_c4.tuning.throughput import run_throughput_benchmark

    return run_throughput_benchmark(args.rest, _protocol(args), records=RECORDS)


def _add_protocol(parser: ArgumentParser, *, profiled: str = "") -> None:
    """How candidates are measured."""
    parser.add_argument("--real", action="store_true", help="tokens from the prepared cache, not random ones")
    parser.add_argument("--limit-minutes", type=float, default=10.0, metavar="M", help="for one candidate")
    parser.add_argument("--warmup", type=int, default=20, metavar="N", help="updates before the first window")
    parser.add_argument("--windows", type=int, default=3, metavar="N", help="the median counts")
    parser.add_argument("--updates", type=int, default=100, metavar="N", help="updates of a window")
    if profiled:
        parser.add_argument(
            "--profile", type=Path, metavar="FOLDER", help=f"a trace and a table of operators of {profiled}"
        )


def _protocol(args: Namespace, more: Mapping[str, float] | None = None) -> Protocol:
    """What `_add_protocol` asked for; `more` are other numbers that must be above 0."""
    names = ("warmup", "windows", "updates", "limit_minutes")
    numbers = {f"--{name.replace('_', '-')}": getattr(args, name) for name in names} | dict(more or {})
    if faults := [f"{name}={value}: must be above 0" for name, value in numbers.items() if not value > 0]:
        raise ConfigError(*faults)
    from llama_c4.config.composition.hydra_node import reject_hydra_overrides
    from llama_c4.tuning.protocol import Protocol

    reject_hydra_overrides(args.rest, "benchmarks")
    return Protocol(
        warmup=args.warmup,
        windows=args.windows,
        updates=args.updates,
        is_real=args.real,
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
        "compare packed workers with sequential ones and with one model",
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
        "measure sizes and contexts with ever larger batches, until the memory is full",
        [
            "llama-c4 benchmark-throughput model=20m,50m,90m model.context_length=512,1024,2048",
            "llama-c4 benchmark-throughput model=tiny topology=sync,packed4_awc --warmup 1 --updates 2",
        ],
        add_throughput_arguments,
        run_throughput,
    ),
]
