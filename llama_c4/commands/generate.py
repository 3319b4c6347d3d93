"""`llama-c4 generate`: stream text from a checkpoint."""

import re
import sys
from argparse import ArgumentParser, Namespace
from dataclasses import asdict

from llama_c4.commands.command import (
    WORKER_HELP,
    Command,
    add_checkpoint_argument,
    add_overrides,
    add_trust_code,
    check_keys,
    format_flag,
    resolve_checkpoint,
)
from llama_c4.config.errors import ConfigError
from llama_c4.model.sampling import Sampling
from llama_c4.runtime.torch_import import fast_torch_import

GENERATION_KEYS = ("runtime.", "data.cache_dir", "run.code_change")
_OVERRIDE_PATTERN = re.compile(r"[a-z_]+\.[a-z_.]+=")
# An undertrained model can generate any byte, including control characters that a terminal would interpret.
_CONTROL_CHARACTERS = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")
_NO_MATCH = re.compile(r"(?!)")
_SAMPLING_OPTIONS = {
    "tokens": (int, "N", "generate at most N tokens"),
    "temperature": (float, "X", "sampling temperature; 0 is greedy decoding"),
    "top_k": (int, "K", "sample from the K most likely tokens"),
    "seed": (int, "S", "sampling seed"),
}


def add_arguments(parser: ArgumentParser) -> None:
    add_checkpoint_argument(parser, or_weights=True)
    parser.add_argument(
        "text", nargs="?", default="", metavar="TEXT", help="the prompt; default: generate without a prompt"
    )
    add_overrides(parser, "overrides of runtime.*, data.cache_dir or run.code_change")
    for name, (value_type, metavar, description) in _SAMPLING_OPTIONS.items():
        default = getattr(Sampling, name)
        help_text = f"{description}; default: {default}"
        parser.add_argument(format_flag(name), type=value_type, default=default, metavar=metavar, help=help_text)
    parser.add_argument("--worker", type=int, metavar="K", help=WORKER_HELP)
    add_trust_code(parser)


def run(args: Namespace) -> int:
    """Print the prompt, then stream the model's continuation.

    Raises:
        UserError: The checkpoint, worker or cache does not exist, the model was not trained on text, or an override is
            invalid.
    """
    prompt = args.text
    overrides = args.rest
    if _OVERRIDE_PATTERN.match(prompt):  # without a prompt, argparse takes the first override for it
        overrides = [prompt, *overrides]
        prompt = ""
    if extra_text := [arg for arg in overrides if not _OVERRIDE_PATTERN.match(arg)]:
        unquoted_prompt = " ".join([prompt, *extra_text])
        raise ConfigError(f"{unquoted_prompt}: expected a single prompt. Put it in quotes.")
    check_keys(args.command, overrides, GENERATION_KEYS)
    sampling = Sampling(tokens=args.tokens, temperature=args.temperature, top_k=args.top_k, seed=args.seed)
    path = resolve_checkpoint(args.path, args.worker)
    with fast_torch_import():
        from llama_c4.run.loading.inference import load_with_overrides

    loaded = load_with_overrides(path, args.worker, overrides, trust_code=args.trust_code)
    text_chunks = loaded.stream(prompt, **asdict(sampling))
    unsafe_characters = _CONTROL_CHARACTERS if sys.stdout.isatty() else _NO_MATCH
    print(prompt, end="", flush=True)
    try:
        for chunk in text_chunks:
            print(unsafe_characters.sub("\N{REPLACEMENT CHARACTER}", chunk), end="", flush=True)
    finally:
        print(flush=True)
    return 0


COMMANDS = [
    Command(
        "generate",
        "generate text from a run, checkpoint or Hugging Face model",
        [
            'llama-c4 generate outputs/demo "My fellow citizens"',
            "llama-c4 generate outputs/demo --tokens 300 --temperature 1 --seed 7",
            'llama-c4 generate HuggingFaceTB/SmolLM2-135M "The capital of France is"',
        ],
        add_arguments,
        run,
    )
]
