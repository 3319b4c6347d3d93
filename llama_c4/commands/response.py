"""`llama-c4 response`: estimate a hyperparameter's optimum from its response curve (loss against its value)."""

from __future__ import annotations

import json
from argparse import ArgumentParser, Namespace

from llama_c4.commands.command import Command, add_pool_code, add_statistics_options, resolve_run_path
from llama_c4.commands.comparison_options import (
    RUNS_OR_TABLE_HELP,
    add_format,
    add_table_options,
    check_format,
    load_study,
)
from llama_c4.log import get_logger

logger = get_logger(__name__)


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument("rest", nargs="+", metavar="RUNS", help=RUNS_OR_TABLE_HELP)
    text = "the numeric hyperparameter, such as optim.lr; for a table, a column or a key in the recipe names"
    parser.add_argument("--over", required=True, metavar="KEY", help=text)
    add_statistics_options(parser)
    add_format(parser)
    add_pool_code(parser)
    add_table_options(parser)


def run(args: Namespace) -> int:
    """Print the estimated optimum.

    Raises:
        CheckpointError: A path contains no readable runs.
        DataError: The losses carry no information about the hyperparameter.
    """
    from llama_c4.studies.optima import estimate_optima, format_optima, optima_to_json, tabulate_optima
    from llama_c4.studies.table_formats import print_table

    check_format(args)
    paths = [resolve_run_path(arg) for arg in args.rest]
    result = estimate_optima(load_study(args, paths, over=args.over), args.over, equivalence_margin=args.tie)
    for warning in result.warnings:
        logger.warning(warning)
    if args.format:
        print_table(tabulate_optima(result), args.format)
    else:
        print(json.dumps(optima_to_json(result), indent=2, allow_nan=False) if args.json else format_optima(result))
    return 0


COMMANDS = [
    Command(
        "response",
        "estimate a hyperparameter's optimum (95% CI) from its response curve",
        [
            "llama-c4 response outputs --over optim.lr",
            "llama-c4 response outputs/campaigns/demo --over optim.weight_decay --json",
            "llama-c4 response losses.csv --over lr",
        ],
        add_arguments,
        run,
    )
]
