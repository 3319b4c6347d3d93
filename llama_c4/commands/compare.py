"""`llama-c4 compare`."""

from __future__ import annotations

import json
from argparse import ArgumentParser, Namespace

from llama_c4.commands.command import Command, add_judgement, run_path
from llama_c4.commands.table_options import RUNS_OR_TABLE_HELP, add_table_options, load_table
from llama_c4.config.errors import CheckpointError


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument("rest", nargs="+", metavar="RUNS", help=RUNS_OR_TABLE_HELP)
    add_judgement(parser)
    add_table_options(parser)


def run(args: Namespace) -> int:
    """Print the comparison.

    Raises:
        CheckpointError, DataError: There is nothing that can be compared.
    """
    from llama_c4.report.comparison import compare, record, told
    from llama_c4.report.study import study_of

    places = [run_path(word) for word in args.rest]
    if missing := [place for place in places if not place.exists()]:
        raise CheckpointError(f"{missing[0]}: no such run, folder or table; `llama-c4 runs` lists the runs")
    comparison = compare(load_table(args, places) or study_of(places), tie=args.tie, noise=args.noise)
    print(json.dumps(record(comparison), indent=2, allow_nan=False) if args.json else told(comparison))
    return 0


COMMANDS = [
    Command(
        "compare",
        "say how sure it is that one recipe is better than others",
        [
            "llama-c4 compare outputs/a outputs/b",
            "llama-c4 compare outputs/sweep --tie 0.01",
            "llama-c4 compare losses.csv --json",
        ],
        add_arguments,
        run,
    )
]
