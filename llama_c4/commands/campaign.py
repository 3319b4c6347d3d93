"""`llama-c4 campaign`, and `status`, `collect`, `cancel` and `resume` of one."""

from __future__ import annotations

from argparse import ArgumentParser, Namespace
from pathlib import Path

from llama_c4.commands.command import ON_HELP, RATE_HELP, Command, add_config_dir
from llama_c4.launch.clusters import CLUSTERS


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument(
        "path",
        type=Path,
        metavar="FILE",
        help="a campaign file, or the name of one in sweeps/ or DIR",
    )
    parser.add_argument(
        "rest",
        nargs="*",
        metavar="OVERRIDE",
        help="select the launcher with hydra/launcher=NAME; hydra.launcher.KEY=VALUE wins over the file's resources",
    )
    add_config_dir(parser)
    parser.add_argument("--on", choices=CLUSTERS, help=ON_HELP)
    parser.add_argument("--folder", type=Path, help="the folder of the campaign; default: outputs/campaigns/NAME")
    parser.add_argument("--rate", action="append", default=[], metavar="[STAGE=]NUMBER", help=RATE_HELP)
    parser.add_argument("--dry-run", action="store_true", help="print jobs, configurations, commands; write nothing")


def run(args: Namespace) -> int:
    from llama_c4.campaign.commands import run_campaign

    return run_campaign(
        args.path,
        on=args.on,
        folder=args.folder,
        rates=args.rate,
        dry_run=args.dry_run,
        overrides=args.rest,
    )


def add_folder(parser: ArgumentParser) -> None:
    parser.add_argument("path", type=Path, metavar="CAMPAIGN_FOLDER")


def run_in_folder(args: Namespace) -> int:
    from llama_c4.campaign.commands import cancel, collect, resume, show_status

    return {"status": show_status, "collect": collect, "cancel": cancel, "resume": resume}[args.command](args.path)


COMMANDS = [
    Command(
        "campaign",
        "submit a campaign of stages, or continue it",
        [
            "llama-c4 campaign sweeps/campaign_demo.yaml hydra/launcher=submitit_local --dry-run",
            "llama-c4 campaign campaign_20m_50m_90m hydra/launcher=submitit_slurm hydra.launcher.gres=gpu:1",
        ],
        add_arguments,
        run,
    ),
    *(
        Command(name, does, [f"llama-c4 {name} outputs/campaigns/demo"], add_folder, run_in_folder)
        for name, does in {
            "status": "how the jobs and runs of a campaign stand",
            "collect": "rankings of a campaign; writes comparison.json and presets",
            "cancel": "end the jobs of a campaign",
            "resume": "submit again what of a campaign did not end well",
        }.items()
    ),
]
