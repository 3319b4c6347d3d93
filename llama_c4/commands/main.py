"""The command `llama-c4`: finds the command that was typed and runs it."""

from __future__ import annotations

import sys
from argparse import ArgumentParser, RawDescriptionHelpFormatter
from collections.abc import Sequence
from difflib import get_close_matches
from importlib import import_module

import argcomplete

from llama_c4 import __version__
from llama_c4.commands.command import Command, as_word, folder_words
from llama_c4.commands.error_handling import guarded
from llama_c4.config.overrides.aliases import translate_flags

FILES = (
    "prepare",
    "train",
    "preflight",
    "evaluate",
    "generate",
    "analyse",
    "export",
    "campaign",
    "report",
    "compare",
    "trial",
    "card",
    "wandb",
    "benchmark",
    "parity",
    "response",
    "runs",
    "jobs",
    "completion",
)
"""Of this package, those that have `COMMANDS`, in the order of the help."""
COMMANDS: dict[str, Command] = {
    command.name: command for file in FILES for command in import_module(f"llama_c4.commands.{file}").COMMANDS
}


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command.

    Returns:
        0 done, 1 the run failed, 2 a mistake in the command or its data, 75 or 130 stopped by a signal; `trial` has
        10 to 12 for its verdicts.
    """
    parser = build_parser()
    argcomplete.autocomplete(parser)
    return guarded(_run, parser, argv)


def build_parser() -> ArgumentParser:
    """A parser of `COMMANDS`; which one was typed is `command`, and what overrides it has are `rest`."""
    parser = ArgumentParser(prog="llama-c4", description="Train small Llama-style language models on English C4.")
    parser.add_argument("--version", action="version", version=f"llama-c4 {__version__}")
    subparsers = parser.add_subparsers(dest="command", metavar="COMMAND")
    for name, command in COMMANDS.items():
        subparser = subparsers.add_parser(
            name,
            help=command.does.replace("%", "%%"),
            description=command.does,
            epilog="\n  ".join(["examples:", *command.examples]),
            formatter_class=RawDescriptionHelpFormatter,
        )
        command.add_arguments(subparser)
    return parser


def _run(parser: ArgumentParser, argv: Sequence[str] | None) -> int:
    # argparse ends a list of positionals at the first option; the words behind it belong to the same list here.
    words = sys.argv[1:] if argv is None else argv
    if words and words[0] not in COMMANDS and (near := get_close_matches(words[0], COMMANDS, n=2)):
        parser.error(f"there is no command {words[0]}; did you mean {' or '.join(near)}?")
    if words and words[0] in ("train", "prepare", "preflight"):
        words = translate_flags(words)
    args, extra = parser.parse_known_args(words)
    if args.command is None:
        parser.print_help(sys.stderr)
        return 2
    unknown = [word for word in extra if word.startswith("-") or not hasattr(args, "rest")]
    if unknown:
        ways = [as_word(word, words) for word in unknown if word.startswith("--") and hasattr(args, "rest")]
        way = " ".join(filter(None, ways)) or f"see llama-c4 {args.command} --help"
        parser.error(f"{args.command} does not know {' '.join(unknown)}; {way}")
    if hasattr(args, "rest"):
        args.rest = [*folder_words(args), *args.rest, *extra]
    return COMMANDS[args.command].run(args)


if __name__ == "__main__":
    sys.exit(main())
