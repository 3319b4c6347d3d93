"""What a file of this package says about its commands, and the arguments that several of them take.

These files are all read for every answer of `llama-c4`, help and completion too: what takes long to import waits until
a command runs.
"""

from __future__ import annotations

import math
from argparse import ArgumentParser, ArgumentTypeError, Namespace
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from llama_c4.config.composition.search_path import CONFIG_DIR
from llama_c4.config.errors import CheckpointError, ConfigError
from llama_c4.launch.clusters import CLUSTERS

if TYPE_CHECKING:
    from llama_c4.launch.settings.schema import LaunchConfig

OVERRIDES_HELP = "GROUP=CHOICE or KEY=VALUE, such as model=50m optim.lr=1e-3"
STATE_HELP = "a run folder (its furthest state), an export such as checkpoints/epoch-0004 in it, or a state file (.pt)"
WORKER_HELP = "packed runs: worker K instead of the workers' mean"
RATE_HELP = "targets per second, for the predicted hours; default: the median of finished runs of the same size"
REPORT_HELP = "a run folder, a folder that holds some, or that of a campaign"
ON_HELP = "select a built-in launcher; older spelling of hydra/launcher=NAME"
RUNS = Path("outputs")
"""Where runs lie unless `run.output_dir` says otherwise."""


class Command(NamedTuple):
    """A command of `llama-c4`.

    Attributes:
        name: As typed.
        does: In a few words, for the list of commands.
        examples: Whole command lines.
        add_arguments: Tells the parser what the command takes. An argument `rest` gets words behind options as well.
        run: Does it and returns the exit code; a user's mistake is a `UserError`.
    """

    name: str
    does: str
    examples: Sequence[str]
    add_arguments: Callable[[ArgumentParser], None]
    run: Callable[[Namespace], int]


def add_overrides(
    parser: ArgumentParser, help_text: str = OVERRIDES_HELP, *, complete: Callable[..., list[str]] | None = None
) -> None:
    """Words for the configuration, as `rest`; `complete(prefix=…)` offers the shell others than those of a run."""
    action = parser.add_argument("rest", nargs="*", metavar="OVERRIDE", help=help_text, default=[])
    action.completer = complete or _complete  # type: ignore[attr-defined]


def add_config_dir(parser: ArgumentParser) -> None:
    """`--config-dir`, whose folders stand before the other words when the command runs."""
    text = "a folder of your own YAML files in the form of conf/: DIR/experiment/mine.yaml is experiment=mine"
    parser.add_argument("--config-dir", "-cd", action="append", default=[], metavar="DIR", help=text)


def folder_words(args: Namespace) -> list[str]:
    """The folders of `--config-dir` as words of a configuration."""
    return [f"{CONFIG_DIR}={folder}" for folder in getattr(args, "config_dir", ())]


def _complete(prefix: str, parsed_args: Namespace | None = None, **_: object) -> list[str]:
    from llama_c4.config.overrides.completion import complete_override

    return complete_override(prefix, [] if parsed_args is None else [*folder_words(parsed_args), *parsed_args.rest])


def add_state(parser: ArgumentParser, *, or_weights: bool = False) -> None:
    """The run or state that a command reads, as `path`."""
    more = "; a .safetensors file too, with the config.yaml of its run beside it" if or_weights else ""
    parser.add_argument("path", type=run_path, metavar="RUN_OR_CHECKPOINT", help=STATE_HELP + more)


def add_cluster(parser: ArgumentParser) -> None:
    """Add the options for work on several checkpoints that jobs can share."""
    add_config_dir(parser)
    parser.add_argument("--on", choices=CLUSTERS, help=ON_HELP)
    text = "split the work into N jobs of the launcher (hydra/launcher=NAME); default: one per checkpoint"
    parser.add_argument("--jobs", type=int, metavar="N", help=text)


def add_judgement(parser: ArgumentParser) -> None:
    """`--tie`, `--noise` and `--json`, for judgements of losses."""
    text = "nats per target below which a difference is not worth a run; default: 0.005"
    parser.add_argument("--tie", type=positive_nats, default=0.005, metavar="NATS", help=text)
    text = "standard deviation over the seeds of one recipe, known from other runs"
    parser.add_argument("--noise", type=positive_nats, metavar="NATS", help=text)
    parser.add_argument("--json", action="store_true", help="the same numbers for programs")


def positive_nats(text: str) -> float:
    """The type of an argument that is a loss, a difference or a noise."""
    try:
        value = float(text)
    except ValueError:
        value = math.nan
    if not 0 < value < math.inf:
        raise ArgumentTypeError(f"{text} is no positive number of nats, such as 0.005")
    return value


def split_states(args: Namespace) -> tuple[list[Path], list[str]]:
    """All runs and states that were typed, and the KEY=VALUE words."""
    more = [word for word in args.rest if ("=" not in word and not word.startswith("~hydra.")) or Path(word).exists()]
    return [args.path, *map(run_path, more)], [word for word in args.rest if word not in more]


def read_job_settings(args: Namespace, overrides: Sequence[str]) -> tuple[LaunchConfig | None, list[str]]:
    """Select the launcher and store its back end in `args.on`.

    Returns:
        The jobs' resources, or None if this process does the work, and the overrides that are not about the launcher.
    Raises:
        ConfigError: A launcher setting is invalid or given without a launcher.
    """
    from llama_c4.launch.settings.command_launcher import CHOOSE, select_work_launcher, split_launcher_overrides

    if args.jobs is not None and args.jobs < 1:
        raise ConfigError(f"--jobs={args.jobs}: expected 1 or more.")
    launcher, others = split_launcher_overrides(overrides, args.on)
    args.on, resources = select_work_launcher(launcher, args.on) if launcher else (None, None)
    if resources is None and args.jobs is not None:
        raise ConfigError(f"--jobs={args.jobs}: needs a launcher. {CHOOSE}.")
    return resources, others


def run_path(word: str) -> Path:
    """The path that was typed or, where nothing is there, what has this name in `outputs`, as `llama-c4 runs` shows it.

    Raises:
        CheckpointError: Several runs have the name.
    """
    path = next((place for place in (Path(word), RUNS / word) if place.exists()), None)
    if path is not None or not RUNS.is_dir():
        return path or Path(word)
    from llama_c4.results.run_summary import run_folders

    found = [str(place) for place in run_folders(RUNS) if place.name == word]
    if len(found) > 1:
        raise CheckpointError(f"{word}: is the name of several runs; type one of {', '.join(found)}")
    return Path(*found or [word])


def as_word(flag: str, words: Sequence[str]) -> str:
    """What to type for a setting that is typed as a flag, such as `--lr 1e-3`; empty where it is none.

    Args:
        words: All that was typed, it among them.
    """
    from llama_c4.config.fields import leaves
    from llama_c4.config.overrides.hints import suggest_keys

    name, _, value = flag.lstrip("-").partition("=")
    name = name.replace("-", "_")
    key = name if name in leaves() else suggest_keys(name)
    behind = next((word for word in words[words.index(flag) + 1 :][:1] if "=" not in word), "VALUE")
    return f"type {key}={value or behind}" if key else ""


def check_keys(command: str, overrides: Sequence[str], keys: tuple[str, ...], *more: str) -> None:
    """Refuse overrides of what the run has fixed; `more` are allowed words that were taken out before."""
    others = [o for o in overrides if not o.lstrip("+").startswith(keys)]
    if others:
        allowed = ", ".join([*more, *(f"{key}*" if key.endswith(".") else key for key in keys)])
        raise ConfigError(
            *(f"{o}: {command} takes {allowed}; the rest is fixed by the run, leave it out" for o in others)
        )


def checked_state(path: Path, worker: int | None) -> Path:
    """The state or run to read; of a published run its run folder of links.

    Raises:
        CheckpointError: There is no such state or worker, told at once by the configuration beside the state.
    """
    from llama_c4.checkpoint.paths import check_there
    from llama_c4.run.published.import_run import opened_weights

    check_there(path)
    path = opened_weights(path)
    place = next((p for p in (path, *path.absolute().parents[:2]) if (p / "config.yaml").is_file()), None)
    if worker is None or place is None:
        return path
    from llama_c4.config import workers
    from llama_c4.config.compose import load_config
    from llama_c4.config.yaml_io import read_tree

    if "topology" not in read_tree(place / "config.yaml"):
        return path  # another program's settings; the worker is checked when the weights are loaded
    workers.check_worker(load_config(place).topology, worker, place=path)
    return path
