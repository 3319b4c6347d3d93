"""`llama-c4 jobs`."""

from __future__ import annotations

from argparse import ArgumentParser, Namespace
from pathlib import Path

from llama_c4.commands.command import RUNS, Command
from llama_c4.config.errors import ConfigError


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument(
        "folder",
        type=Path,
        nargs="?",
        metavar="FOLDER",
        help=f"a job folder, or a directory whose job folders to list; default: {RUNS}",
    )
    parser.add_argument("--cancel", action="store_true", help="end all that have not ended; the runs can go on later")


def run(args: Namespace) -> int:
    from llama_c4.launch.job_status import cancel_jobs, show_all, show_jobs

    if args.folder is None:
        if args.cancel:
            raise ConfigError("--cancel: ends the jobs of one folder; name it, `llama-c4 jobs` lists them")
        return show_all(RUNS)
    return (cancel_jobs if args.cancel else show_jobs)(args.folder)


COMMANDS = [
    Command(
        "jobs",
        "how jobs stand, or end those of a folder",
        [
            "llama-c4 jobs",
            "llama-c4 jobs outputs/sweeps/slurm-1a2b3c4d",
            "llama-c4 jobs outputs/jobs/analyse-slurm-1a2b3c4d --cancel",
        ],
        add_arguments,
        run,
    )
]
