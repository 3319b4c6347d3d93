"""`llama-c4 compare`: test loss differences between configurations, each run with one or more seeds."""

from __future__ import annotations

import json
from argparse import ArgumentParser, Namespace

from llama_c4.commands.command import Command, add_pool_code, add_statistics_options, resolve_run_path
from llama_c4.commands.comparison_options import (
    RUNS_OR_TABLE_HELP,
    add_format,
    add_pairing,
    add_table_options,
    check_format,
    load_table,
)
from llama_c4.config.errors import CheckpointError


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument("rest", nargs="+", metavar="RUNS", help=RUNS_OR_TABLE_HELP)
    add_statistics_options(parser)
    add_format(parser)
    add_pairing(parser)
    add_pool_code(parser)
    add_table_options(parser)


def run(args: Namespace) -> int:
    """Print the comparison.

    Raises:
        CheckpointError: A path does not exist or contains no comparable runs.
        DataError: The loss table is invalid, or the losses cannot be compared.
    """
    from llama_c4.studies.comparison import compare, comparison_to_json
    from llama_c4.studies.comparison_output import build_table, format_text
    from llama_c4.studies.method_descriptions import drop_redundant_columns
    from llama_c4.studies.study import read_final_losses
    from llama_c4.studies.table_formats import print_table

    check_format(args)
    paths = [resolve_run_path(arg) for arg in args.rest]
    if missing := [path for path in paths if not path.exists()]:
        raise CheckpointError(f"{missing[0]}: no such run, folder or table. List the runs with `llama-c4 runs`.")
    final_losses = load_table(args, paths) or read_final_losses(paths, pool_code=args.pool_code)
    # `tie` is the equivalence margin, and `noise` a known standard deviation of the loss across seeds.
    comparison = compare(final_losses, tie=args.tie, noise=args.noise, paired=args.paired)
    if args.format:
        results = build_table(comparison)
        print_table(results if args.format == "csv" else drop_redundant_columns(results), args.format)
    else:
        print(
            json.dumps(comparison_to_json(comparison), indent=2, allow_nan=False)
            if args.json
            else format_text(comparison)
        )
    return 0


COMMANDS = [
    Command(
        "compare",
        "test loss differences between recipes, with confidence intervals",
        [
            "llama-c4 compare outputs/a outputs/b",
            "llama-c4 compare outputs/sweep --tie 0.01",
            "llama-c4 compare losses.csv --json",
            "llama-c4 compare losses.csv --unpaired --format latex",
        ],
        add_arguments,
        run,
    )
]
