"""Shell completion for `llama-c4` and `python train.py`."""

import os
from argparse import ArgumentParser, Namespace

import argcomplete

from llama_c4.commands.command import Command
from llama_c4.config.conf_files import join_config_dir_args
lazy from llama_c4.config.composition.completion import complete_argument


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument("shell", choices=["bash", "zsh", "fish"], help="the shell to print the script for")


def run(args: Namespace) -> int:
    print(argcomplete.shellcode(["llama-c4"], shell=args.shell))
    return 0


def print_completions(shell: str) -> None:
    """Print the completions of the command line in `COMP_LINE`, for Hydra's completion script."""
    line = os.environ.get("COMP_LINE", "")
    arguments = line.split()
    if not line or line[-1].isspace():  # a new argument begins
        arguments.append("")
    *previous_args, current_arg = arguments
    completions = complete_argument(current_arg, join_config_dir_args(previous_args))
    print(*completions, sep="\n" if shell == "fish" else " ")


COMMANDS = [
    Command(
        "completion",
        "print a shell completion script",
        ['eval "$(llama-c4 completion bash)"', "llama-c4 completion fish | source"],
        add_arguments,
        run,
    )
]
