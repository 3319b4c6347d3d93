"""`llama-c4 response`."""

from __future__ import annotations

import json
import sys
from argparse import ArgumentParser, Namespace

from llama_c4.commands.command import Command, add_judgement, run_path
from llama_c4.commands.table_options import RUNS_OR_TABLE_HELP, add_table_options, load_table


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument("rest", nargs="+", metavar="RUNS", help=RUNS_OR_TABLE_HELP)
    text = "the setting, a positive number, such as optim.lr; of a table a word of its recipes, such as lr of lr=0.004"
    parser.add_argument("--over", required=True, metavar="KEY", help=text)
    add_judgement(parser)
    add_table_options(parser)


def run(args: Namespace) -> int:
    """Print where the optimum lies.

    Raises:
        CheckpointError, DataError: There are no losses that say something about it.
    """
    from llama_c4.report.ledger import scan
    from llama_c4.report.optima import optima, optima_of_table, record, told

    places = [run_path(word) for word in args.rest]
    if table := load_table(args, places, over=args.over):
        for warning in table.warnings:
            print(f"warning: {warning}", file=sys.stderr)
        found = optima_of_table(table, args.over, tie=args.tie, noise=args.noise)
    else:
        runs = {run.path: run for place in places for run in scan(place)}
        found = optima(list(runs.values()), args.over, tie=args.tie, noise=args.noise)
    print(json.dumps(record(found), indent=2, allow_nan=False) if args.json else told(found))
    return 0


COMMANDS = [
    Command(
        "response",
        "say where the optimum of a setting lies, and how surely",
        [
            "llama-c4 response outputs --over optim.lr",
            "llama-c4 response outputs/campaigns/demo --over optim.weight_decay --json",
            "llama-c4 response losses.csv --over lr",
        ],
        add_arguments,
        run,
    )
]
