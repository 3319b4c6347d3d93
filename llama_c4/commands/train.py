"""`llama-c4 train …` and `python train.py …`: train one run, a sweep of them, or on from where one was stopped."""

from __future__ import annotations

import logging
import re
from argparse import ArgumentParser, Namespace
from collections.abc import Callable, Sequence
from pathlib import Path

from llama_c4 import __version__
from llama_c4.commands.command import Command, add_config_dir, add_overrides, as_word, folder_words, run_path
from llama_c4.commands.completion import offer_words
from llama_c4.commands.guard import guarded
from llama_c4.config.errors import CheckpointError, ConfigError
from llama_c4.runtime.imports import importing_torch
from llama_c4.runtime.launched import told_once

_OWN_FILES = "a file of your own is an experiment: --config-dir DIR experiment=NAME"
OF_HYDRA = {
    **dict.fromkeys(("--config-name", "-cn", "--config-path", "-cp"), _OWN_FILES),
    "--experimental-rerun": "a run goes on with --resume RUN_FOLDER",
}
"""Flags of Hydra that mean nothing here, with what to type instead."""
SHOW_SETTINGS = {"job", "all", "config"}
"""Of what `--cfg` and `--info` can show, that which has the settings of a run."""


def add_arguments(parser: ArgumentParser) -> None:
    add_overrides(parser)
    add_config_dir(parser)
    parser.add_argument("-m", "--multirun", action="store_true", help="a sweep: commas in a value make one job each")
    parser.add_argument(
        "--resume",
        type=run_path,
        metavar="RUN_FOLDER",
        help="go on with the run in this folder, as its config.yaml says; KEY=VALUE may change how it is computed and "
        "observed, not its recipe (with training.extend=true a larger budget)",
    )
    shown = parser.add_argument_group("instead of training")
    shown.add_argument("--cfg", "-c", choices=["job", "hydra", "all"], help="print the configuration")
    shown.add_argument("--package", "-p", metavar="GROUP", help="with --cfg: this part of it, such as optim")
    shown.add_argument("--resolve", action="store_true", help="with --cfg: resolve ${…} in Hydra's own settings too")
    shown.add_argument(
        "--info", "-i", nargs="?", const="all", metavar="WHAT", help="how Hydra composes it: defaults, searchpath, …"
    )


def run(args: Namespace) -> int:
    if args.info is not None and "=" in args.info:  # an override behind a flag that may have a value
        args.info, args.rest = "all", [args.info, *args.rest]
    flags = _hydra_flags(args)
    if flags and args.cfg is args.info is None:
        raise ConfigError(f"{flags[0]}: says how --cfg prints; type --cfg job {' '.join(flags)}")
    if flags:
        if args.multirun or args.resume:
            other = "-m makes many; leave it and the commas out, or type" if args.multirun else "--resume has its own;"
            ways = "llama-c4 preflight -m …" if args.multirun else f"read {args.resume}/config.yaml"
            raise ConfigError(f"{' '.join(flags)}: shows the configuration of one run, and {other} {ways}")
        if args.cfg in ("job", "all") and args.info is None and _print_run_config(args):
            return 0
        return _show(flags, args.rest)
    if args.resume is None:
        return (train_sweep if args.multirun else train_one)(args.rest)
    if args.multirun:
        raise ConfigError("--resume goes on with one run and -m makes many; leave one of them out")
    return train_on(args.resume, args.rest)


def train_main(argv: Sequence[str]) -> int:
    """What `train.py` does: `llama-c4 train`, with the help and the completion of Hydra's programs.

    Returns:
        0 done, 1 the run failed, 2 a mistake in the command or its data, 75 or 130 stopped by a signal.
    """
    return guarded(_train_py, argv)


def _train_py(argv: Sequence[str]) -> int:
    parser = ArgumentParser(prog="train.py", add_help=False, allow_abbrev=False)
    add_arguments(parser)
    parser.add_argument("--version", action="version", version=f"llama-c4 {__version__}")
    for names in (("--help", "-h"), ("--hydra-help",), ("--shell-completion", "-sc")):
        parser.add_argument(*names, action="store_true")
    flags = [word.split("=")[0] for word in argv if word.startswith("-")]
    unknown = [flag for flag in flags if flag in OF_HYDRA]
    args, extra = parser.parse_known_args([] if unknown else argv)
    unknown += [word for word in extra if word.startswith("-")]
    if unknown:
        known = ", ".join(action.option_strings[0] for action in parser._actions if action.option_strings)
        reasons = [
            f"{flag}: is nothing that train.py can do; "
            f"{OF_HYDRA.get(flag) or (flag in argv and as_word(flag, argv)) or f'it has {known}'}"
            for flag in unknown
        ]
        raise ConfigError(*reasons)
    args.rest = [*folder_words(args), *args.rest, *extra]
    if args.shell_completion:
        if queries := [word for word in args.rest if word.startswith("query=")]:
            offer_words(queries[-1].removeprefix("query="))
            return 0
        scripts = [word for word in args.rest if re.fullmatch("(un)?install=(bash|zsh|fish)", word)]
        if len(scripts) != 1:
            raise ConfigError("--shell-completion: prints a script for one shell; type -sc install=bash, zsh or fish")
        return _let_hydra(["--shell-completion", *scripts], [])
    if args.help or args.hydra_help:
        return _show(["--help" if args.help else "--hydra-help"], args.rest)
    return run(args)


def train_one(overrides: Sequence[str]) -> int:
    """Train the run that the overrides describe. Returns its exit code."""
    from llama_c4.config.compose import compose_config
    from llama_c4.config.former import as_begun
    from llama_c4.run.tokens import prepared

    with told_once():
        config = as_begun(compose_config(overrides), overrides)
        work = prepared(config, overrides)  # missing tokens are told before torch is imported
        return import_training()(config, work=work)


def train_sweep(overrides: Sequence[str]) -> int:
    """Train every run of a sweep. Returns 0, or the exit code of what went wrong."""
    from llama_c4.launch.sweep import run_sweep

    return run_sweep(list(overrides), train=lambda config, work: import_training()(config, work=work))


def train_on(folder: Path, overrides: Sequence[str]) -> int:
    """Go on with the run in a folder, or with a published one, from its furthest state. Returns its exit code.

    A finished one stays as it is, whatever it was begun with: only a `run.on_finished` among the overrides counts.

    Raises:
        CheckpointError: It is a state or an export, and no run folder; or the overrides make it another recipe.
    """
    from llama_c4.checkpoint.places import run_folder_of
    from llama_c4.checkpoint.run_folder import tell_finished
    from llama_c4.config.compose import load_config
    from llama_c4.run.published import continued
    from llama_c4.run.tokens import is_finished

    folder = continued(folder)
    run = None if (folder / "status.json").is_file() else run_folder_of(folder)
    if run is not None:
        raise CheckpointError(
            f"--resume={folder} lies in a run, which goes on from its furthest state; type --resume {run}"
        )
    with told_once():
        config = load_config(folder, ["run.on_finished=skip", *overrides])
        if config.run.on_finished != "restart" and is_finished(config, folder):  # its tokens may be gone
            tell_finished(folder)
            return 0
        return import_training()(config, resume=folder)


def import_training() -> Callable[..., int]:
    """`run.train.run_training`; with it comes torch, which takes seconds."""
    with importing_torch():
        import torch._dynamo  # noqa: F401  torch's optimizers import it

        from llama_c4.run.train import run_training

    return run_training


def _hydra_flags(args: Namespace) -> list[str]:
    """What was asked of Hydra instead of training, as it takes it."""
    values = {"--cfg": args.cfg, "--package": args.package, "--info": args.info}
    given = [word for flag, value in values.items() if value is not None for word in (flag, value)]
    return [*given, *(["--resolve"] if args.resolve else [])]


def _print_run_config(args: Namespace) -> bool:
    """Print the configuration that would train, which includes settings derived after Hydra's composition.

    Returns:
        False if the request is for something that only Hydra has: a sweep file, or a package such as `hydra`.
    """

    from llama_c4.config.compose import compose_config, format_config, with_sweep_axes
    from llama_c4.config.former import as_begun

    if with_sweep_axes(args.rest) != args.rest:
        return False
    package = None if args.package == "_global_" else args.package
    text = format_config(as_begun(compose_config(args.rest), args.rest), package)
    if text is None:
        return False
    if args.cfg == "all" and package is None:
        _show(["--cfg", "hydra", *(["--resolve"] if args.resolve else [])], args.rest)
    print(text, end="")
    return True


def _show(flags: list[str], overrides: Sequence[str]) -> int:
    """Let Hydra do one of its own commands, such as `--cfg job`.

    Raises:
        ConfigError: An override is faulty, or the flags do not go together.
    """
    from llama_c4.config.overrides import read_overrides

    request = read_overrides(overrides)
    if request.faults:
        raise ConfigError(*request.faults)
    of_cache = _check_shown(list(overrides)) if SHOW_SETTINGS & {*flags} else []
    displaced = [f"{key}=null" for key in request.displaced]
    return _let_hydra([*request.for_hydra, *displaced, *of_cache, *flags], request.folders)


def _let_hydra(words: list[str], folders: Sequence[Path]) -> int:
    from llama_c4.launch.sweep import run_hydra

    logging.raiseExceptions = False  # Hydra prints through logging, which would show a traceback where a pipe closes
    try:
        run_hydra(words, lambda config: None, folders=folders)
    except ValueError as error:
        raise ConfigError(f"{' '.join(words)}: {error}; see llama-c4 train --help") from error
    return 0


def _check_shown(overrides: list[str]) -> list[str]:
    """Refuse what a run would refuse: Hydra alone shows a mistyped key as if it were a setting.

    Returns:
        What the token cache of the run adds to the overrides.
    """
    from llama_c4.config.compose import with_sweep_axes, words_of_cache

    if with_sweep_axes(overrides) != overrides:  # the file of a sweep is no single run, and is shown as it is
        return []
    return words_of_cache(overrides)


COMMANDS = [
    Command(
        "train",
        "train a model, resume a run, or run a sweep",
        [
            "llama-c4 train experiment=demo",
            "llama-c4 train model=50m optim=adamw_b2_099",
            "llama-c4 train -m experiment=demo run.name=null optim.lr=2e-3,4e-3",
            "llama-c4 train --resume outputs/demo runtime.threads=2",
        ],
        add_arguments,
        run,
    )
]
