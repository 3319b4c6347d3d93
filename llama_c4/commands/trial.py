"""`llama-c4 trial`: decide with a sequential test whether a changed configuration beats a baseline."""

import json
import math
from argparse import ArgumentParser, Namespace

from llama_c4.commands.command import Command, add_pool_code, parse_positive_nats, resolve_run_path
from llama_c4.commands.comparison_options import add_format, check_format
from llama_c4.log import get_logger
lazy from llama_c4.results.table_formats import print_table
lazy from llama_c4.results.trial import tabulate_trial, trial

logger = get_logger(__name__)

# Accept the change, train it with another seed, or reject it.
VERDICT_EXIT_CODES = {"keep": 10, "again": 11, "drop": 12}


def add_arguments(parser: ArgumentParser) -> None:
    help_text = "folder with the baseline's runs: one configuration, several seeds"
    parser.add_argument("baseline", type=resolve_run_path, metavar="BASELINE", help=help_text)
    parser.add_argument(
        "change", type=resolve_run_path, metavar="CHANGE", help="folder with the change's runs, next to BASELINE"
    )
    help_text = "known standard deviation of the loss across seeds, in nats; default: estimated from the runs"
    parser.add_argument("--noise", type=parse_positive_nats, metavar="NATS", help=help_text)
    help_text = "degrees of freedom of --noise: number of runs minus number of configurations; default: infinite"
    parser.add_argument("--freedom", type=float, default=math.inf, metavar="F", help=help_text)
    help_text = (
        "maximum runs per change before confirmation (a multiple of 4); more runs detect smaller gains; default: 4"
    )
    parser.add_argument("--runs", type=int, default=4, metavar="N", help=help_text)
    help_text = (
        "confirm a gain on N new seeds; with 0, the false-positive rate does not hold for noisier changes; "
        "default: the history's latest value, or 6 in a new history"
    )
    parser.add_argument("--confirm", type=int, metavar="N", help=help_text)
    parser.add_argument("--json", action="store_true", help="print the result as JSON")
    add_format(parser)
    add_pool_code(parser)


def run(args: Namespace) -> int:
    """Print the verdict.

    Returns:
        The verdict's exit code.

    Raises:
        UserError: The runs cannot be compared, or this baseline has reached its limit of tested changes.
    """
    check_format(args)
    result = trial(
        args.baseline,
        args.change,
        noise=args.noise,
        freedom=args.freedom,
        runs=args.runs,
        confirm=args.confirm,
        pool_code=args.pool_code,
    )
    for warning in result["warnings"]:
        logger.warning(warning)
    if args.format:
        print_table(tabulate_trial(str(args.change), result), args.format)
    elif args.json:
        print(json.dumps(result, indent=2, allow_nan=False))
    else:
        # `said` is the human-readable verdict, and `command` trains the next seed, if one is needed.
        text = result["said"]
        if result["command"]:
            text += f":\n  {result['command']}"
        print(text)
    return VERDICT_EXIT_CODES[result["verdict"]]


COMMANDS = [
    Command(
        "trial",
        "test a change against a baseline (exit code 10: keep, 11: add a seed, 12: drop)",
        [
            "llama-c4 trial trials/baseline trials/change",
            "llama-c4 trial trials/baseline trials/change --json",
        ],
        add_arguments,
        run,
    )
]
