"""`llama-c4 report`: write an HTML report."""

from __future__ import annotations

from argparse import ArgumentParser, Namespace
from pathlib import Path

from llama_c4.commands.command import RUNS_HELP, Command, add_pool_code, resolve_run_path
from llama_c4.config.errors import ConfigError
from llama_c4.log import get_logger

logger = get_logger(__name__)


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument("rest", nargs="+", metavar="RUN", help=RUNS_HELP)
    parser.add_argument(
        "--out",
        type=_parse_output_path,
        required=True,
        metavar="FILE.html",
        help="HTML file to write; the figures are saved next to it in FILE_figures",
    )
    parser.add_argument(
        "--format",
        action="append",
        choices=["png", "svg", "pdf"],
        default=[],
        help="also save the figures as SVG or PDF, sized for a paper column; repeatable (PNG is always saved)",
    )
    add_pool_code(parser)


def _parse_output_path(text: str) -> Path:
    """Parse `--out`. A trailing slash means `report.html` in that folder."""
    return Path(text, "report.html") if text.endswith("/") else Path(text)


def run(args: Namespace) -> int:
    runs = [resolve_run_path(run) for run in args.rest]
    if len(runs) == 1 and (runs[0] / "campaign.yaml").is_file():
        if args.pool_code:
            raise ConfigError("--pool-code: all runs of a campaign have the same code. Remove the option.")
        from llama_c4.launch.campaign.html_report import write_campaign_report

        write_campaign_report(runs[0], args.out, formats=args.format)
    else:
        from llama_c4.studies.report.html import write_report

        write_report(runs, args.out, formats=args.format, pool_code=args.pool_code)
    logger.info(f"wrote {args.out}, and its figures in {args.out.with_suffix('')}_figures")
    return 0


COMMANDS = [
    Command(
        "report",
        "write an HTML report with the curves and tables of runs",
        [
            "llama-c4 report outputs/demo --out outputs/demo/report.html",
            "llama-c4 report outputs/a outputs/b --out paper.html --format pdf",
            "llama-c4 report outputs/campaigns/demo --out campaign.html",
        ],
        add_arguments,
        run,
    )
]
