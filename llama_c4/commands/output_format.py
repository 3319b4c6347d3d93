"""The `--format` option of commands that print a result table."""

from __future__ import annotations

from argparse import ArgumentParser, Namespace

from llama_c4.config.errors import ConfigError


def add_format(parser: ArgumentParser) -> None:
    """Add `--format` to a command that also has `--json`."""
    text = "print the results as a table with a methods sentence, for a paper or a spreadsheet"
    parser.add_argument("--format", choices=("markdown", "csv", "latex"), help=text)


def check_format(args: Namespace) -> None:
    """Raise a ConfigError if both `--format` and `--json` are given."""
    if args.format and args.json:
        raise ConfigError(f"--format={args.format}: cannot be combined with --json. Remove one of them.")
