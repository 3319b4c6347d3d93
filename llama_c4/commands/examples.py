"""`llama-c4 examples`: copy the example files out of the package."""

from argparse import ArgumentParser, Namespace
from pathlib import Path

from llama_c4.commands.command import Command
from llama_c4.config.conf_files import examples_dir, is_built_in
from llama_c4.config.errors import ConfigError
from llama_c4.config.formatting import parse_path, quote_path
from llama_c4.runtime.atomic_io import atomic_write, explain_write_errors
from llama_c4.runtime.file_lookup import exists


def add_arguments(parser: ArgumentParser) -> None:
    help_text = "the destination; existing files are never overwritten; default: the working directory"
    parser.add_argument("folder", nargs="?", type=parse_path, default=Path(), metavar="FOLDER", help=help_text)


def run(args: Namespace) -> int:
    folder = args.folder
    examples = examples_dir()
    if is_built_in((folder / "conf").resolve()):
        raise ConfigError(f"{folder.absolute()}: holds the built-in conf/. Name another folder: llama-c4 examples mine")

    # Not all files: Python and earlier runs may have left __pycache__ and outputs there.
    sources: list[Path] = []
    for pattern in ("*.py", "*.yaml", "conf/**/*.yaml"):
        sources += sorted(examples.glob(pattern))

    for source in sources:
        path = folder / source.relative_to(examples)
        content = source.read_bytes()
        with explain_write_errors(path):
            if exists(path) or path.is_symlink():
                is_equal = path.is_file() and path.read_bytes() == content
                remark = "up to date" if is_equal else "differs from the example"
                print(f"kept    {path} ({remark})")
                continue
            path.parent.mkdir(parents=True, exist_ok=True)
            with atomic_write(path) as file:
                file.write(content)
        print(f"copied  {path}")

    print("\nTune the optimizer in signsgd.py and AdamW on a toy model (offline, a few minutes on a CPU):")
    if not folder.samefile("."):
        print(f"  cd {quote_path(folder)}")
    print("  llama-c4 prepare --config-dir conf experiment=toy")
    print("  llama-c4 tune --config-dir conf experiment=toy model=19k optim=adamw,signsgd --folder outputs/signsgd")
    return 0


COMMANDS = [Command("examples", "copy the example code into a folder", ["llama-c4 examples mine"], add_arguments, run)]
