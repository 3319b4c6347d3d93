"""`llama-c4 runs`: list runs with their status and loss."""

from argparse import ArgumentParser, Namespace

from llama_c4.commands.command import DEFAULT_OUTPUT_DIR, Command, add_labels, add_pool_code
from llama_c4.config.formatting import parse_path
lazy from llama_c4.results.run_table import print_runs


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument(
        "folder",
        type=parse_path,
        nargs="?",
        default=DEFAULT_OUTPUT_DIR,
        metavar="FOLDER",
        help=f"folder to search for runs; default: {DEFAULT_OUTPUT_DIR}",
    )
    add_pool_code(parser)
    add_labels(parser)


def run(args: Namespace) -> int:
    print_runs(args.folder, pool_code=args.pool_code, labels=args.label)
    return 0


COMMANDS = [
    Command("runs", "list the runs in a folder", ["llama-c4 runs", "llama-c4 runs outputs"], add_arguments, run)
]
