"""The `--paired` and `--unpaired` options of commands that compare recipes."""

from __future__ import annotations

from argparse import ArgumentParser


def add_pairing(parser: ArgumentParser) -> None:
    """Add both options as `paired`, which is None without either."""
    group = parser.add_mutually_exclusive_group()
    text = "test per-seed differences, using only the seeds that both recipes have; default: chosen from the runs"
    group.add_argument("--paired", action="store_const", const=True, help=text)
    text = "test the means of all runs, ignoring their seeds"
    group.add_argument("--unpaired", action="store_const", const=False, dest="paired", help=text)
