"""`llama-c4 tune`: tune and compare alternatives across model sizes."""

from __future__ import annotations

from argparse import ArgumentParser, Namespace

from llama_c4.commands.campaign import add_submission_options
from llama_c4.commands.command import Command


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument(
        "rest",
        nargs="*",
        metavar="OVERRIDE",
        help="model=A,B,C, or lists of model.hidden_size and other dimensions, give the sizes in ascending order; any "
        "other list gives the arms, with the baseline first; runtime.seed=1,2,3 gives the seeds that confirm the "
        "results; KEY=VALUE applies to all runs; without hydra/launcher=NAME they train in this process",
    )
    parser.add_argument(
        "--search",
        action="append",
        default=[],
        metavar="KEY[=LOW:HIGH],...",
        help="positive settings to tune, each starting from the arm's own value; default: optim.lr",
    )
    parser.add_argument(
        "--arm",
        action="append",
        default=[],
        metavar="NAME=OVERRIDES",
        help="add an arm with any number of overrides, separated by spaces (repeatable); without a list of arms, the "
        "first is the baseline",
    )
    parser.add_argument(
        "--budget", type=float, metavar="RUNS", help="highest total cost, in runs of the largest size; default: none"
    )
    parser.add_argument(
        "--predict",
        action="store_true",
        help="at the largest size, train only the predicted settings instead of searching again",
    )
    parser.add_argument(
        "--no-speedup", action="store_true", help="do not train the baseline with twice the tokens for the speedup"
    )
    add_submission_options(parser)


def run(args: Namespace) -> int:
    from llama_c4.launch.campaign.commands import run_campaign
    from llama_c4.launch.campaign.tune_command import define_tuning

    options = {"budget": args.budget, "predict": args.predict, "speedup": not args.no_speedup}
    definition, overrides = define_tuning(args.rest, keys=args.search, named_arms=args.arm, options=options)
    return run_campaign(
        definition,
        launcher_flag=args.on,
        folder=args.folder,
        rates=args.rate,
        dry_run=args.dry_run,
        overrides=overrides,
        default_launcher="debug",
    )


COMMANDS = [
    Command(
        "tune",
        "tune alternatives at several model sizes, and compare them on new seeds",
        [
            "llama-c4 tune model=20m,50m,90m optim=adamw,muon --dry-run",
            "llama-c4 tune model=20m,50m,90m recipe=published,modern --search optim.lr,optim.weight_decay "
            "hydra/launcher=submitit_slurm",
        ],
        add_arguments,
        run,
    )
]
