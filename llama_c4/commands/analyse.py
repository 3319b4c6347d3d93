"""`llama-c4 analyse`."""

from __future__ import annotations

from argparse import ArgumentParser, Namespace
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from llama_c4.commands.command import (
    RUNS,
    WORKER_HELP,
    Command,
    add_cluster,
    add_overrides,
    add_state,
    check_keys,
    checked_state,
    read_job_settings,
    split_states,
)
from llama_c4.runtime.torch_import import importing_torch

if TYPE_CHECKING:
    from llama_c4.analysis.settings import AnalysisConfig, At
    from llama_c4.launch.settings.schema import LaunchConfig

SHARES = "llama_c4.analysis.shares"


def add_arguments(parser: ArgumentParser) -> None:
    add_state(parser)
    add_overrides(
        parser,
        "more runs or checkpoints, and KEY=VALUE of analysis.* (what is measured), runtime.*, data.cache_dir or "
        "dynamics.hessian; the rest is fixed by the run",
        complete=complete,
    )
    parser.add_argument(
        "--at", metavar="UPDATES", help="the states at these updates, as 120, 40,80 or all; default: the furthest"
    )
    parser.add_argument("--worker", type=int, metavar="K", help=WORKER_HELP)
    add_cluster(parser)


def complete(prefix: str, **_: object) -> list[str]:
    """The words of an analysis, and those of the run that it may change."""
    from llama_c4.analysis.settings import ANALYSIS_KEYS, GROUP
    from llama_c4.config.overrides.completion import complete_override

    key, equals, _value = prefix.partition("=")
    own = {f"{GROUP.head}.{name}": leaf for name, leaf in GROUP.leaves.items()}
    if key in own:
        words = [f"{key}={choice}" for choice in own[key].choices] if equals else [f"{key}="]
    else:
        words = [f"{name}=" for name in own] if "." in key else [f"{GROUP.head}."]
    others = [word for word in complete_override(prefix) if word.startswith(ANALYSIS_KEYS)]
    return [word for word in words if word.startswith(prefix)] + others


def run(args: Namespace) -> int:
    from llama_c4.analysis.settings import ANALYSIS_KEYS, GROUP, analysis_of_words, parse_at
    from llama_c4.run.published.import_run import opened_weights

    paths, rest = split_states(args)
    launch, rest = read_job_settings(args, rest)
    words, overrides = GROUP.split(rest)
    check_keys(args.command, overrides, ANALYSIS_KEYS, "analysis.*")
    settings, at = analysis_of_words(words), parse_at(args.at)
    paths = [checked_state(opened_weights(path, at=at), args.worker) for path in paths]
    if launch is not None:
        return _run_on_cluster(paths, settings, overrides, args, at=at, launch=launch)
    with importing_torch():
        from llama_c4.analysis.runner import run_analysis

    for path in paths:
        run_analysis(path, settings, overrides, at=at, worker=args.worker)
    return 0


def _run_on_cluster(
    paths: Sequence[Path],
    settings: AnalysisConfig,
    overrides: list[str],
    args: Namespace,
    *,
    at: At,
    launch: LaunchConfig,
) -> int:
    """Jobs measure the parts, and one behind them puts the parts of each state together."""
    with importing_torch():
        from llama_c4.analysis.shares import shares
        from llama_c4.launch.clusters import cluster_named
        from llama_c4.launch.work import Unit, run_work
        from llama_c4.run.inference import ON_ANOTHER

    here = () if cluster_named(args.on).is_here else ON_ANOTHER
    parts: list[Unit] = []
    results: list[Unit] = []
    for path in paths:
        for state, of_state, own in shares(path, settings, overrides, at=at, worker=args.worker, here=here):
            if any(unit.reads == state for unit in results):  # typed as a run and as its state
                continue
            results.append(Unit(label=str(state), call=f"{SHARES}:state_result", arguments=of_state, reads=state))
            parts += [
                Unit(
                    label=f"{state}, {part['study']}, {part['part']}",
                    call=f"{SHARES}:measure_part",
                    arguments=of_state | part,
                    reads=state,
                )
                for part in own
            ]
    work = {"analyse": parts, "results": results}
    return run_work(work, num_jobs=args.jobs or len(results), on=args.on, launch=launch, outputs=RUNS)


COMMANDS = [
    Command(
        "analyse",
        "curvature and gradient noise at states of a run",
        [
            "llama-c4 analyse outputs/demo",
            "llama-c4 analyse outputs/demo --at all analysis.epochs=[seen,unseen]",
            "llama-c4 analyse outputs/demo/final.pt analysis.updates=4 runtime.precision=float64",
            "llama-c4 analyse outputs/a outputs/b --at all hydra/launcher=submitit_slurm hydra.launcher.gres=gpu:1",
        ],
        add_arguments,
        run,
    )
]
