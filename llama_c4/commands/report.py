"""`llama-c4 report`."""

from __future__ import annotations

from argparse import ArgumentParser, Namespace
from pathlib import Path

from llama_c4.commands.command import REPORT_HELP, Command, run_path


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument("rest", nargs="+", metavar="RUN", help=REPORT_HELP)
    parser.add_argument(
        "--out",
        type=_page,
        required=True,
        metavar="FILE.html",
        help="the page; its figures lie in FILE_figures beside it",
    )
    parser.add_argument(
        "--format",
        action="append",
        choices=["png", "svg", "pdf"],
        default=[],
        help="the figures as SVG or PDF too, as wide as a column of a paper; may be given twice (PNG is always there)",
    )


def _page(word: str) -> Path:
    """The file that --out names; in a folder where it ends in a slash."""
    return Path(word, "report.html") if word.endswith("/") else Path(word)


def run(args: Namespace) -> int:
    runs = [run_path(run) for run in args.rest]
    if len(runs) == 1 and (runs[0] / "campaign.yaml").is_file():
        from llama_c4.campaign.html_report import write_campaign_report

        write_campaign_report(runs[0], args.out, formats=args.format)
    else:
        from llama_c4.report.html import write_report

        write_report(runs, args.out, formats=args.format)
    print(f"wrote {args.out}, and its figures in {args.out.with_suffix('')}_figures")
    return 0


COMMANDS = [
    Command(
        "report",
        "curves and tables of runs as one HTML file",
        [
            "llama-c4 report outputs/demo --out outputs/demo/report.html",
            "llama-c4 report outputs/a outputs/b --out paper.html --format pdf",
            "llama-c4 report outputs/campaigns/demo --out campaign.html",
        ],
        add_arguments,
        run,
    )
]
