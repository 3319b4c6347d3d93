"""`llama-c4 generate`: text from any state, as it is written."""

from __future__ import annotations

import re
import sys
from argparse import ArgumentParser, Namespace
from dataclasses import asdict

from llama_c4.commands.command import WORKER_HELP, Command, add_overrides, add_state, check_keys, checked_state
from llama_c4.config.errors import ConfigError
from llama_c4.model.sampling import Sampling
from llama_c4.runtime.torch_import import importing_torch

GENERATION_KEYS = ("runtime.", "data.cache_dir")
_OVERRIDE = re.compile(r"[a-z_]+\.[a-z_.]+=")
_CONTROL, _NOTHING = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]"), re.compile(r"(?!)")
"""Characters with which a text would steer a terminal; a young model writes any byte."""


def add_arguments(parser: ArgumentParser) -> None:
    add_state(parser, or_weights=True)
    parser.add_argument(
        "text", nargs="?", default="", metavar="TEXT", help="the beginning; without it the model begins"
    )
    add_overrides(parser, "KEY=VALUE of runtime.* or data.cache_dir")
    usual = Sampling()
    parser.add_argument(
        "--tokens", type=int, default=usual.tokens, metavar="N", help=f"write at most N tokens ({usual.tokens})"
    )
    parser.add_argument(
        "--temperature",
        type=float,
        default=usual.temperature,
        metavar="X",
        help=f"below 1 likely tokens become more likely, 0 always takes the likeliest ({usual.temperature})",
    )
    parser.add_argument(
        "--top-k", type=int, default=usual.top_k, metavar="K", help=f"choose among the K likeliest ({usual.top_k})"
    )
    parser.add_argument("--seed", type=int, default=usual.seed, metavar="S", help="another seed writes another text")
    parser.add_argument("--worker", type=int, metavar="K", help=WORKER_HELP)


def run(args: Namespace) -> int:
    """Print the text and what the model puts behind it, piece by piece.

    Raises:
        UserError: No such state or worker, one that was trained on no text, a missing cache, a faulty override.
    """
    text, overrides = args.text, args.rest
    if _OVERRIDE.match(text):
        text, overrides = "", [text, *overrides]
    if more := [word for word in overrides if not _OVERRIDE.match(word)]:
        raise ConfigError(f"{' '.join([text, *more])}: is more than one text; put it in quotes")
    check_keys(args.command, overrides, GENERATION_KEYS)
    sampling = Sampling(tokens=args.tokens, temperature=args.temperature, top_k=args.top_k, seed=args.seed)
    path = checked_state(args.path, args.worker)
    with importing_torch():
        from llama_c4.run.inference import load_here

    pieces = load_here(path, args.worker, overrides).stream(text, **asdict(sampling))
    steers = _CONTROL if sys.stdout.isatty() else _NOTHING
    print(text, end="", flush=True)
    try:
        for piece in pieces:
            print(steers.sub("\N{REPLACEMENT CHARACTER}", piece), end="", flush=True)
    finally:
        print(flush=True)
    return 0


COMMANDS = [
    Command(
        "generate",
        "let a run or checkpoint write text",
        [
            'llama-c4 generate outputs/demo "My fellow citizens"',
            "llama-c4 generate outputs/demo --tokens 300 --temperature 1 --seed 7",
        ],
        add_arguments,
        run,
    )
]
