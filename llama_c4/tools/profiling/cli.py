"""Shared options and output (a table and a JSON line) of the `python -m llama_c4.tools.benchmark.NAME` commands."""

import argparse
import json
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any

from llama_c4.config.conf_files import group_choices
from llama_c4.tools.profiling.interleave import Result, median_ratio

Columns = Mapping[str, Callable[[Result], str]]
"""Column heading → function that formats the cell of a candidate."""
OPTION_KEYS = {
    "model": "model",
    "context_length": "model.context_length",
    "micro_batch_size": "training.micro_batch_size",
    "precision": "runtime.precision",
    "threads": "runtime.threads",
}
"""Option name → config key that it overrides."""


def build_benchmark_parser(description: str | None, **defaults: int | str) -> argparse.ArgumentParser:
    """Build a parser with one option per default: `warmup=3` adds the integer option `--warmup N` with default 3.

    Args:
        description: The module's docstring.
        defaults: `model` is a preset name. Integers must be positive, except that `warmup` may be 0.
    """
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    for name, value in defaults.items():
        argument_options: Mapping[str, Any] = {}
        if isinstance(value, int):
            minimum = 0 if name == "warmup" else 1
            argument_options = {"type": partial(parse_int, minimum=minimum), "metavar": "N"}
        elif name == "model":
            argument_options = {"choices": group_choices()["model"]}
        flag = "--" + name.replace("_", "-")
        parser.add_argument(flag, default=value, help=f"default: {value}", **argument_options)
    return parser


def parse_int(text: str, *, minimum: int) -> int:
    """Parse the value of an integer option."""
    if not text.isdecimal() or int(text) < minimum:
        raise argparse.ArgumentTypeError(f"{text}: expected an integer >= {minimum}")
    return int(text)


def build_overrides(options: argparse.Namespace) -> list[str]:
    """Convert the parsed options to config overrides."""
    values = {key: getattr(options, name, None) for name, key in OPTION_KEYS.items()}
    return [f"{key}={value}" for key, value in values.items() if value is not None]


def format_table(columns: Columns, results: Mapping[str, Result]) -> str:
    """Format one row per candidate. A failed candidate's row shows its status and the reason."""
    rows = {}
    for name, result in results.items():
        if result["status"] == "measured":
            rows[name] = [format_cell(result) for format_cell in columns.values()]
    name_width = max(map(len, ["candidate", *results]))
    widths = [max(map(len, column)) for column in zip(columns, *rows.values(), strict=True)]

    def format_line(name: str, cells: Iterable[str]) -> str:
        padded_cells = [cell.rjust(width) for cell, width in zip(cells, widths, strict=True)]
        return "  ".join([name.ljust(name_width), *padded_cells])

    lines = [format_line("candidate", columns)]
    for name, result in results.items():
        if name in rows:
            lines.append(format_line(name, rows[name]))
        else:
            lines.append(f"{name:{name_width}s}  {result['status']}: {result['reason']}")
    return "\n".join(lines)


def format_ratio(numerator: Result, denominator: Result, key: str = "seconds") -> str:
    """Format the median per-round ratio of two results, such as `1.25x`."""
    if key not in numerator or key not in denominator:
        return "–"
    return f"{median_ratio(numerator[key], denominator[key]):.2f}x"


def print_report(name: str, options: argparse.Namespace, columns: Columns, results: Mapping[str, Result]) -> None:
    """Print the results as a table, followed by one line of JSON.

    Raises:
        SystemExit: A candidate failed. A missing library does not count as a failure.
    """
    print(format_table(columns, results))
    print(json.dumps({"benchmark": name, **vars(options), "results": results}, default=str))
    if any(result["status"] not in ("measured", "missing") for result in results.values()):
        raise SystemExit(1)
