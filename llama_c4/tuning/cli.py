"""What the commands `python -m llama_c4.benchmark.NAME` share: their options, a table and a line of JSON."""

from __future__ import annotations

import argparse
import json
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any

from llama_c4.config.conf_files import group_choices
from llama_c4.tuning.interleave import Result, median_ratio

Columns = Mapping[str, Callable[[Result], str]]
"""Heading → cell of a candidate."""
OVERRIDES = {
    "model": "model",
    "context_length": "model.context_length",
    "micro_batch_size": "training.micro_batch_size",
    "mkl": "runtime.mkl",
    "precision": "runtime.precision",
    "threads": "runtime.threads",
}
"""Option → key of the configuration that it sets."""


def parser_of(about: str | None, **defaults: int | str) -> argparse.ArgumentParser:
    """A parser with an option for each default: `warmup=3` is `--warmup N`, a whole number, 3 if it is left out.

    Args:
        about: The module's docstring.
        defaults: `model` is a preset; every number must be above 0, but `warmup` may be 0.
    """
    parser = argparse.ArgumentParser(description=about, formatter_class=argparse.RawDescriptionHelpFormatter)
    for name, value in defaults.items():
        kind: Mapping[str, Any] = {"choices": group_choices()["model"]} if name == "model" else {}
        if isinstance(value, int):
            kind = {"type": partial(_whole, least=int(name != "warmup")), "metavar": "N"}
        parser.add_argument(f"--{name.replace('_', '-')}", default=value, help=f"default: {value}", **kind)
    return parser


def _whole(word: str, *, least: int) -> int:
    if not word.isdecimal() or int(word) < least:
        raise argparse.ArgumentTypeError(f"{word}: must be a whole number from {least}")
    return int(word)


def overrides_of(options: argparse.Namespace) -> list[str]:
    """The run that the options choose."""
    chosen = {key: getattr(options, name, None) for name, key in OVERRIDES.items()}
    return [f"{key}={value}" for key, value in chosen.items() if value is not None]


def table(columns: Columns, results: Mapping[str, Result]) -> str:
    """A row a candidate; one without a result has its class and the reason."""
    rows = {name: [cell(r) for cell in columns.values()] for name, r in results.items() if r["status"] == "measured"}
    first = max(map(len, ["candidate", *results]))
    widths = [max(map(len, column)) for column in zip(columns, *rows.values(), strict=True)]

    def line(name: str, cells: Iterable[str]) -> str:
        return "  ".join([name.ljust(first), *(cell.rjust(width) for cell, width in zip(cells, widths, strict=True))])

    def outcome(name: str, result: Result) -> str:
        return line(name, rows[name]) if name in rows else f"{name:{first}s}  {result['status']}: {result['reason']}"

    return "\n".join([line("candidate", columns), *(outcome(name, result) for name, result in results.items())])


def times(this: Result, that: Result, key: str = "seconds") -> str:
    """How many times that of the second the first one's are, as the median over the rounds."""
    return f"{median_ratio(this[key], that[key]):.2f}x" if key in this and key in that else "–"


def report(name: str, options: argparse.Namespace, columns: Columns, results: Mapping[str, Result]) -> None:
    """Print a table, and all of it as JSON in the last line.

    Raises:
        SystemExit: A candidate failed; a library that is not installed is none.
    """
    print(table(columns, results))
    print(json.dumps({"benchmark": name, **vars(options), "results": results}, default=str))
    if any(result["status"] not in ("measured", "missing") for result in results.values()):
        raise SystemExit(1)
