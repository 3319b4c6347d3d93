"""`llama-c4 trial`."""

from __future__ import annotations

import json
import math
import sys
from argparse import ArgumentParser, Namespace

from llama_c4.commands.command import Command, positive_nats, run_path
from llama_c4.commands.comparison_options import add_format, check_format

CODES = {"keep": 10, "again": 11, "drop": 12}


def add_arguments(parser: ArgumentParser) -> None:
    text = "a folder that holds runs of one recipe with several seeds"
    parser.add_argument("baseline", type=run_path, metavar="BASELINE", help=text)
    parser.add_argument("change", type=run_path, metavar="CHANGE", help="the runs of the change, next to BASELINE")
    text = "standard deviation over the seeds of one recipe, known from other runs"
    parser.add_argument("--noise", type=positive_nats, metavar="NATS", help=text)
    text = "degrees of freedom of --noise: number of runs minus number of recipes; default: infinite"
    parser.add_argument("--freedom", type=float, default=math.inf, metavar="F", help=text)
    text = "runs per change before confirmation, a multiple of 4; more detect smaller gains; default: 4"
    parser.add_argument("--runs", type=int, default=4, metavar="N", help=text)
    text = "confirm a gain on N new seeds (6 are good), so that the error rate also holds for noisier changes"
    parser.add_argument("--confirm", type=int, default=0, metavar="N", help=text)
    parser.add_argument("--json", action="store_true", help="print the result as JSON")
    add_format(parser)


def run(args: Namespace) -> int:
    """Print the verdict.

    Returns:
        One of `CODES`.
    Raises:
        UserError: The runs cannot be compared, or the stream has ended.
    """
    from llama_c4.studies.table_formats import print_table
    from llama_c4.studies.trials.output import tabulate_trial
    from llama_c4.studies.trials.trial import trial

    check_format(args)
    found = trial(
        args.baseline, args.change, noise=args.noise, freedom=args.freedom, runs=args.runs, confirm=args.confirm
    )
    for warning in found["warnings"]:
        print(f"warning: {warning}", file=sys.stderr)
    if args.format:
        print_table(tabulate_trial(str(args.change), found), args.format)
    elif args.json:
        print(json.dumps(found, indent=2, allow_nan=False))
    else:
        print(found["said"] + (f":\n  {found['command']}" if found["command"] else ""))
    return CODES[found["verdict"]]


COMMANDS = [
    Command(
        "trial",
        "test whether to keep a change: exit code 10 keep, 11 run it again with another seed, 12 drop",
        [
            "llama-c4 trial trials/baseline trials/change --confirm 6",
            "llama-c4 trial trials/baseline trials/change --json",
        ],
        add_arguments,
        run,
    )
]
