"""`llama-c4 tune`: tune and compare alternatives across model sizes."""

from __future__ import annotations

from argparse import SUPPRESS, ArgumentParser, Namespace
from pathlib import Path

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
    parser.add_argument(
        "--skip-failed",
        action="store_true",
        help="count runs that failed with an error as diverged; add it when you repeat a command that they hold up",
    )
    parser.add_argument("-m", "--multirun", action="store_true", help=SUPPRESS)  # implied
    add_submission_options(parser)


def run(args: Namespace) -> int:
    from llama_c4.config.overrides.parser import read_overrides
    from llama_c4.launch.campaign.commands import OUTPUTS_DIR, run_campaign
    from llama_c4.launch.campaign.tune_command import define_tuning

    # As a sweep, the campaign goes into run.output_dir, and it always names its runs after their settings.
    output_dir = read_overrides(args.rest).values.get("run.output_dir")
    rest = [text for text in args.rest if text != "run.name=null" and not (output_dir and text == output_dir.text)]
    options = {"budget": args.budget, "predict": args.predict, "speedup": not args.no_speedup}
    options["skip_failed"] = args.skip_failed
    definition, overrides = define_tuning(rest, keys=args.search, named_arms=args.arm, options=options)
    return run_campaign(
        definition,
        launcher_flag=args.on,
        folder=args.folder,
        rates=args.rate,
        dry_run=args.dry_run,
        overrides=overrides,
        outputs=Path(output_dir.parse_value()).expanduser() if output_dir else OUTPUTS_DIR,
    )


COMMANDS = [
    Command(
        "tune",
        "tune alternatives at several model sizes, and compare them on new seeds",
        [
            "llama-c4 tune experiment=demo optim=adamw,muon --no-speedup --dry-run",
            "llama-c4 tune model=20m,50m,90m optim=adamw,muon --dry-run",
            "llama-c4 tune model=20m,50m,90m recipe=published,modern --search optim.lr,optim.weight_decay "
            "hydra/launcher=submitit_slurm",
        ],
        add_arguments,
        run,
    )
]
