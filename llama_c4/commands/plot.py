"""`llama-c4 plot`: draw one figure for a paper."""

import re
from argparse import ArgumentParser, Namespace
from collections.abc import Sequence
from pathlib import Path

from llama_c4.commands.command import RUNS_HELP, Command, add_labels, add_pool_code, add_view_options, resolve_run_path
from llama_c4.config.formatting import parse_path
lazy from llama_c4.figure import plot_folders
lazy from llama_c4.results.report.plotting.request import PlotRequest

_MAX_NAME_CHARS = 60
_MAPPINGS = {
    "x": "tokens, steps, time, flops or bytes for curves; a setting or `parameters` for final values",
    "y": "a logged metric, such as train/loss, grad_norm or ema_loss; default: the validation loss",
    "hue": "the setting or config group that colours follow; other swept settings then take their best value",
    "style": "the setting or config group that dashes and markers follow",
    "column": "the setting or config group that gives one panel per value",
}


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument("rest", nargs="+", metavar="RUN", help=RUNS_HELP)
    for name, help_text in _MAPPINGS.items():
        parser.add_argument(f"--{name}", default="", metavar="METRIC" if name == "y" else "KEY", help=help_text)
    parser.add_argument("--ylim", nargs=2, type=float, metavar=("LOW", "HIGH"), help="range of the y axis")
    help_text = "PDF, SVG or PNG file to write; default: plot.pdf, or plot-ARM-ARM.pdf with --arms, or plot-CACHE.pdf"
    parser.add_argument("--out", type=parse_path, metavar="FILE", help=help_text)
    add_view_options(parser)
    add_labels(parser)
    add_pool_code(parser)


def run(args: Namespace) -> int:
    mappings = {name: getattr(args, name) for name in _MAPPINGS}
    request = PlotRequest(
        **mappings, ylim=args.ylim, labels=args.label, pool_code=args.pool_code, arms=args.arms, cache=args.cache
    )
    out = args.out or _name_figure([*args.arms, args.cache.name] if args.cache else args.arms)
    plot_folders([resolve_run_path(path) for path in args.rest], request, out)
    return 0


def _name_figure(view: Sequence[str]) -> Path:
    """Name the default file after a view's arms and cache, so that it does not replace the whole study's figure."""
    if not view:
        return Path("plot.pdf")
    name = re.sub(r"\W+", "-", ",".join(view))[:_MAX_NAME_CHARS]
    return Path(f"plot-{name.strip('-')}.pdf")


COMMANDS = [
    Command(
        "plot",
        "draw a figure for a paper: loss against a setting, or curves with confidence bands",
        [
            "llama-c4 plot outputs/demo --out loss.pdf",
            "llama-c4 plot outputs/sweep --x optim.lr --hue optim --out lr.pdf",
            "llama-c4 plot outputs/sweep --y grad_norm --column optim --out norms.svg",
        ],
        add_arguments,
        run,
    )
]
