"""`llama-c4 evaluate`: the validation loss of any state."""

from __future__ import annotations

import os
import sys
from argparse import ArgumentParser, Namespace
from collections.abc import Callable, Sequence
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING, Any

from llama_c4.commands.command import (
    RUNS,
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
    from llama_c4.checkpoint.weights import StoredWeights
    from llama_c4.evaluation.validation import ValidationResult
    from llama_c4.evaluation.validator import Validator
    from llama_c4.launch.settings.schema import LaunchConfig
    from llama_c4.run.inference import LoadedRun

EVALUATION_KEYS = ("evaluation.", "runtime.", "data.cache_dir")
EVALUATIONS_FILE = "evaluations.jsonl"


def add_arguments(parser: ArgumentParser) -> None:
    add_state(parser, or_weights=True)
    add_overrides(
        parser,
        "more runs or checkpoints, and KEY=VALUE of evaluation.*, runtime.* or data.cache_dir; the rest is fixed by "
        "the run",
    )
    parser.add_argument(
        "--subset", action="store_true", help="the fixed subset that epochs end with, not the whole split"
    )
    parser.add_argument(
        "--worker", type=int, metavar="K", help="packed runs: worker K alone, from 0 on, not what the run reports"
    )
    add_cluster(parser)


def run(args: Namespace) -> int:
    """Print the losses, and note each beside its run where that may be written.

    Raises:
        CheckpointError: No such state, or it was trained on another cache than the one in place.
        DataError: The cache is missing or damaged.
        ConfigError: A faulty override.
    """
    paths, rest = split_states(args)
    launch, overrides = read_job_settings(args, rest)
    check_keys(args.command, overrides, EVALUATION_KEYS)
    paths = [checked_state(path, args.worker) for path in paths]
    if launch is not None:
        return _run_on_cluster(paths, overrides, args, launch)
    for path in paths:
        evaluate(str(path), overrides, is_subset=args.subset, worker=args.worker)
    return 0


def _run_on_cluster(paths: Sequence[Path], overrides: list[str], args: Namespace, launch: LaunchConfig) -> int:
    with importing_torch():
        from llama_c4.launch.clusters import cluster_named
        from llama_c4.launch.work import Unit, run_work
        from llama_c4.run.inference import ON_ANOTHER, open_run

    here = None if cluster_named(args.on).is_here else [*overrides, *ON_ANOTHER]
    units = []
    for path in paths:
        run = open_run(path, overrides, here=here)
        run.take(args.worker)
        _validator(run)
        arguments = {"path": str(run.path), "overrides": overrides, "is_subset": args.subset, "worker": args.worker}
        units.append(Unit(label=str(run.path), call=f"{__name__}:evaluate", arguments=arguments, reads=run.path))
    return run_work({"evaluate": units}, num_jobs=args.jobs or len(units), on=args.on, launch=launch, outputs=RUNS)


def _validator(run: LoadedRun, stop_requested: Callable[[], bool] = lambda: False) -> Validator:
    from llama_c4.evaluation.validator import Validator

    return Validator(
        run.cache,
        run.config.evaluation,
        context_length=run.config.model.context_length,
        runtime=run.runtime,
        stop_requested=stop_requested,
    )


def evaluate(path: str, overrides: list[str], *, is_subset: bool, worker: int | None) -> str:
    """Print the loss of one state and note it beside its run. Returns what it has printed; errors as `run`."""
    with importing_torch():
        from llama_c4.checkpoint.validation_sums import write_validation_sums
        from llama_c4.data.preparation.progress import PreparationDisplay
        from llama_c4.evaluation.probe import Which, summary, validate_workers
        from llama_c4.metrics.records import to_strict
        from llama_c4.run.build import which_of
        from llama_c4.run.inference import open_run
        from llama_c4.runtime.atomic_io import append_json_line

    run = open_run(Path(path), overrides)
    config, cache, state = run.config, run.cache, run.state
    journal = None if state is None else _journal_of(state.path)
    which = Which() if state is None else which_of(config.topology, config.evaluation)
    each = [(i, i) for i in run.weights.workers] if which.workers and worker is None else []
    batches = count()

    def begin_batch() -> bool:
        """Asked before every batch whether to stop."""
        length = validator.context_length
        total = len(validator.subset_indices) * length if is_subset else cache.validation.num_tokens - 1
        total *= len(each) + (which.mean or worker is not None)
        tokens = min(total, next(batches) * config.evaluation.batch_size * length)
        display.update(tokens=tokens, fraction=tokens / total)
        return False

    validator = _validator(run, begin_batch)
    measure = validator.subset if is_subset else validator.full

    def loss_of(which: int | None) -> ValidationResult:
        return measure(run.take(which), update=None if state is None else state.position.update)

    with PreparationDisplay(enabled=True) as display:
        display.start("evaluation")
        mean = loss_of(worker) if worker is not None or which.mean else None
        found = summary(mean, validate_workers(loss_of, each, are_independent=not which.mean))
    if worker is not None:
        found["worker"] = worker
    scope = "subset" if is_subset else "full"
    line = _line(found, run.path, "weights alone" if state is None else str(state.position), scope)
    print(line, flush=True)
    if journal is not None and state is not None:
        record = _record(found, state, config.evaluation.batch_size, scope, cache.identity)
        append_json_line(journal, to_strict(record))
        if mean is not None and worker is None and not is_subset:
            write_validation_sums(journal.parent, state.position.update, mean.sums)
    return line


def _journal_of(state: Path) -> Path | None:
    """Where the result is noted; None where the state lies in no run folder, or in one that we may only read."""
    from llama_c4.checkpoint.paths import run_folder_of

    run_dir = run_folder_of(state)
    if run_dir is None:
        return None
    journal = run_dir / EVALUATIONS_FILE
    if os.access(journal if journal.exists() else run_dir, os.W_OK):
        return journal
    print(f"{journal}: may not be written, so the result is printed alone", file=sys.stderr)
    return None


def _line(found: dict[str, Any], path: Path, position: str, scope: str) -> str:
    bits = "" if found["bits_per_byte"] is None else f", {found['bits_per_byte']:.4f} bits per byte"
    whose = f", worker {found['worker']}" if "worker" in found else ""
    return (
        f"{path} ({position}{whose}): {scope} validation loss {found['loss']:.6f} nats per target, "
        f"perplexity {found['perplexity']:.3f}{bits}, {found['num_targets']} targets"
    )


def _record(
    found: dict[str, Any], stored: StoredWeights, batch_size: int, scope: str, cache_identity: str
) -> dict[str, Any]:
    return {
        "kind": "evaluation",
        "scope": scope,
        "state": stored.path.name,
        "update": stored.position.update,
        **found,
        "batch_size": batch_size,
        "cache_identity": cache_identity,
    }


COMMANDS = [
    Command(
        "evaluate",
        "loss of a run or checkpoint on the validation split",
        [
            "llama-c4 evaluate outputs/demo",
            "llama-c4 evaluate outputs/demo/final.pt --subset",
            "llama-c4 evaluate outputs/demo evaluation.batch_size=8 runtime.device=cpu",
            "llama-c4 evaluate outputs/a outputs/b hydra/launcher=submitit_slurm hydra.launcher.gres=gpu:1",
        ],
        add_arguments,
        run,
    )
]
