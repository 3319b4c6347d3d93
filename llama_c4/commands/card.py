"""`llama-c4 card`: summarize a study (a set of runs that are compared with each other) on one page."""

from __future__ import annotations

from argparse import ArgumentParser, Namespace
from dataclasses import replace
from pathlib import Path

from llama_c4.commands.command import Command, add_pool_code, parse_positive_nats
from llama_c4.commands.comparison_options import add_format, add_pairing, add_table_options, check_format, load_table
from llama_c4.config.errors import ConfigError
from llama_c4.config.formatting import quote_path
from llama_c4.log import get_logger

logger = get_logger(__name__)


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument("folder", type=Path, metavar="STUDY", help="a folder of runs, a campaign or a loss table")
    parser.add_argument(
        "--ask", metavar="QUESTION", help="preregister a research question before the first run has finished"
    )
    help_text = "use this known standard deviation across seeds instead of estimating it"
    parser.add_argument("--noise", type=parse_positive_nats, metavar="NATS", help=help_text)
    parser.add_argument("--json", action="store_true", help="print the summary as JSON")
    add_format(parser)
    add_pairing(parser)
    add_pool_code(parser)
    add_table_options(parser)


def run(args: Namespace) -> int:
    from llama_c4.runtime.atomic_io import format_strict_json
    from llama_c4.studies.descriptions import drop_redundant_columns
    from llama_c4.studies.question import write_question
    from llama_c4.studies.report.study_summary import build_table, card_to_json, read_studies, render_markdown
    from llama_c4.studies.table_formats import print_table

    check_format(args)
    table = load_table(args, [args.folder])  # None unless the path is a file of final losses
    if args.ask is not None:
        if table is not None:
            raise ConfigError(f"--ask: {args.folder} is a table of finished runs. Pass the folder of a planned study.")
        if args.format or args.noise or args.paired is not None:
            raise ConfigError("--ask: only records the question. Remove --format, --noise, --paired and --unpaired.")
        write_question(args.folder, args.ask)
        logger.info(f"Question recorded. When the runs have finished: llama-c4 card {quote_path(args.folder)}")
        return 0
    studies = [table] if table else read_studies(args.folder, pool_code=args.pool_code)
    studies = [replace(study, sd=args.noise, paired=args.paired) for study in studies]
    if args.format:
        results = build_table(studies)
        print_table(results if args.format == "csv" else drop_redundant_columns(results), args.format)
    elif args.json:
        print(format_strict_json(card_to_json(args.folder, studies)))
    else:
        print(render_markdown(args.folder, studies), end="")
    return 0


COMMANDS = [
    Command(
        "card",
        "summarize a study's results and limitations on one page",
        [
            "llama-c4 card outputs/short --ask 'Does beta2 0.999 beat 0.98?'",
            "llama-c4 card outputs/short > card.md",
            "llama-c4 card losses.csv --format latex",
        ],
        add_arguments,
        run,
    )
]
