"""`llama-c4 diff`: list the differences between two runs."""

import json
from argparse import ArgumentParser, Namespace

from llama_c4.commands.command import Command, resolve_run_path
lazy from llama_c4.results.runs.differences import diff_runs, format_run_diff
lazy from llama_c4.results.runs.run_summary import read_run


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument("a", metavar="A", help="a run folder or a run name")
    parser.add_argument("b", metavar="B", help="the run to compare it with")
    parser.add_argument("--json", action="store_true", help="print the differences as JSON")


def run(args: Namespace) -> int:
    run_a = read_run(resolve_run_path(args.a))
    run_b = read_run(resolve_run_path(args.b))
    diff = diff_runs(run_a, run_b)
    print(json.dumps(diff, indent=2, allow_nan=False) if args.json else format_run_diff(diff))
    return 0


COMMANDS = [
    Command(
        "diff",
        "show how two runs differ in settings, code, data and versions",
        ["llama-c4 diff outputs/a outputs/b", "llama-c4 diff outputs/a outputs/b --json"],
        add_arguments,
        run,
    )
]
