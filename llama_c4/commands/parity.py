"""`llama-c4 parity`: check that alternative implementations, such as compiled and eager, agree numerically."""

from argparse import ArgumentParser, Namespace

from llama_c4.commands.command import Command, add_config_dir, add_overrides
lazy from llama_c4.config.composition.hydra_node import reject_hydra_overrides
lazy from llama_c4.tools.parity.cases import CASE_GROUPS
lazy from llama_c4.tools.parity.runner import run_parity


def add_arguments(parser: ArgumentParser) -> None:
    add_overrides(
        parser, "overrides of model, optim, runtime.device, runtime.precision, …; default: model=tiny in float32"
    )
    add_config_dir(parser)
    parser.add_argument(
        "--skip", action="append", default=[], choices=CASE_GROUPS, help="skip a group of checks; repeatable"
    )


def run(args: Namespace) -> int:
    reject_hydra_overrides(args.rest, "parity")
    return run_parity(args.rest, skip=args.skip)


COMMANDS = [
    Command(
        "parity",
        "check that all backends agree numerically on this machine",
        ["llama-c4 parity", "llama-c4 parity model=20m --skip compiled --skip transformers"],
        add_arguments,
        run,
    )
]
