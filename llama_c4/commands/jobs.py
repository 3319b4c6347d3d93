"""`llama-c4 jobs`: list or cancel submitted jobs."""

from __future__ import annotations

from argparse import ArgumentParser, Namespace
from pathlib import Path

from llama_c4.commands.command import DEFAULT_OUTPUT_DIR, Command
from llama_c4.config.errors import ConfigError


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument(
        "folder",
        type=Path,
        nargs="?",
        metavar="FOLDER",
        help=f"a job folder, or a directory to search for job folders; default: {DEFAULT_OUTPUT_DIR}",
    )
    parser.add_argument(
        "--cancel", action="store_true", help="cancel the folder's unfinished jobs; their runs can be resumed later"
    )


def run(args: Namespace) -> int:
    from llama_c4.launch.monitor import cancel_jobs, show_all, show_jobs

    if args.folder is None:
        if args.cancel:
            raise ConfigError("--cancel: needs a job folder. List the job folders with `llama-c4 jobs`.")
        return show_all(DEFAULT_OUTPUT_DIR)
    return (cancel_jobs if args.cancel else show_jobs)(args.folder)


COMMANDS = [
    Command(
        "jobs",
        "show the status of submitted jobs, or cancel them",
        [
            "llama-c4 jobs",
            "llama-c4 jobs outputs/sweeps/slurm-1a2b3c4d",
            "llama-c4 jobs outputs/jobs/analyse-slurm-1a2b3c4d --cancel",
        ],
        add_arguments,
        run,
    )
]
