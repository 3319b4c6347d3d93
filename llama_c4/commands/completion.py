"""`llama-c4 completion`, and the words that a shell is offered behind `python train.py`."""

from __future__ import annotations

import os
from argparse import ArgumentParser, Namespace

import argcomplete

from llama_c4.commands.command import Command
from llama_c4.config.composition.search_path import joined
from llama_c4.config.overrides.completion import complete_override


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument("shell", choices=["bash", "zsh", "fish"])


def run(args: Namespace) -> int:
    print(argcomplete.shellcode(["llama-c4"], shell=args.shell))
    return 0


def offer_words(shell: str) -> None:
    """Print how the line may go on that a script of Hydra's completion asks about."""
    line = os.environ.get("COMP_LINE", "")
    *before, last = [*line.split(), *([] if line and not line[-1].isspace() else [""])]
    print(*complete_override(last, joined(before)), sep="\n" if shell == "fish" else " ")


COMMANDS = [
    Command(
        "completion",
        "print the completion script of a shell",
        ['eval "$(llama-c4 completion bash)"', "llama-c4 completion fish | source"],
        add_arguments,
        run,
    )
]
