"""Sweeps (`-m`): all jobs are composed and checked, and the launcher that `hydra/launcher` names runs them."""

from __future__ import annotations

import sys
import tempfile
import traceback
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import hydra

from llama_c4.config.compose import launcher_of, with_sweep_axes
from llama_c4.config.conf_files import conf_dir
from llama_c4.config.errors import ConfigError, TrainingError, UserError
from llama_c4.config.hydra_files import behaviour, hydra_finds
from llama_c4.config.overrides import read_overrides
from llama_c4.config.schema import RunConfig
from llama_c4.config.sweep import Job, plan_jobs, plan_sweep, split_launcher
from llama_c4.config.wording import counted
from llama_c4.launch.cluster_sweep import run_cluster_sweep
from llama_c4.launch.clusters import CLUSTERS
from llama_c4.launch.forecast import open_data
from llama_c4.launch.hydra_settings import check_launcher_settings, warn_about_directories
from llama_c4.launch.settings import LaunchConfig, launch_of_words, split_launch, warn_about_idle_gpus
from llama_c4.launch.widen import Widening, split_widen, widening_of, wider
from llama_c4.run.estimate import check_job
from llama_c4.run.tokens import Prepared
from llama_c4.runtime.stop import EXITS_OF_STOPPED

Train = Callable[[RunConfig, Prepared | None], int]
"""Runs one configuration and returns its exit code; plan and tokens are open unless it is finished."""
LAUNCHERS = ("basic", "packed")
"""Of this process; a cluster's name is a launcher as well."""


@dataclass(frozen=True)
class Sweep:
    """What a sweep asks for.

    Attributes:
        launcher: One of `LAUNCHERS` or `CLUSTERS`.
        launch: What its jobs are submitted with; None where no cluster has them.
        jobs: Composed and checked.
        overrides: Of the runs, axes among them.
        widening: How its grid may grow.
    """

    launcher: str
    launch: LaunchConfig | None
    jobs: list[Job]
    overrides: list[str]
    widening: Widening | None


def read_sweep(overrides: list[str]) -> Sweep:
    """Compose and check all jobs of a sweep.

    Raises:
        ConfigError: The sweep or one of its jobs is faulty, or two jobs are the same run; there is no such launcher.
    """
    known = (*LAUNCHERS, *CLUSTERS)
    typed, overrides = split_launcher(overrides, known=known)
    words, overrides = split_launch(overrides)
    widen, overrides = split_widen(overrides)
    overrides = with_sweep_axes(overrides)
    jobs = plan_sweep(overrides, check=check_job)
    launcher = typed or _launcher_in_files(jobs)
    split_launcher([f"hydra/launcher={launcher}"], known=known)
    if words and launcher not in CLUSTERS:
        ways = " or ".join(f"hydra/launcher={name}" for name in CLUSTERS)
        raise ConfigError(f"{words[0]}: means nothing to the launcher {launcher}; add {ways}, or leave it out")
    check_launcher_settings(launcher, overrides, (job.overrides for job in jobs))
    warn_about_directories(job.overrides for job in jobs)
    launch = launch_of_words(launcher, words) if launcher in CLUSTERS else None
    if launch is not None:
        warn_about_idle_gpus(launch, [job.config for job in jobs])
    return Sweep(launcher, launch, jobs, overrides, widening_of(widen, jobs))


def _launcher_in_files(jobs: Sequence[Job]) -> str:
    """The launcher that an experiment or a sweep names by `override /hydra/launcher`."""
    launchers = sorted({launcher_of(job.overrides) for job in jobs})
    if len(launchers) > 1:
        ways = " or ".join(f"hydra/launcher={name}" for name in launchers)
        raise ConfigError(f"the files of the jobs name several launchers; add {ways}")
    return launchers[0]


def run_sweep(overrides: list[str], *, train: Train) -> int:
    """Run every job of a sweep, by the launcher that `hydra/launcher` names.

    All jobs are composed and checked, and find their tokens, before the first one starts. A job that fails is named and
    the others go on; a job that a signal stopped ends the sweep.

    Args:
        overrides: As typed; commas sweep.
    Returns:
        0, 1 if a job failed, or the code of the job that a signal stopped.
    Raises:
        ConfigError: As `read_sweep`, or jobs would find no tokens; nothing was written.
    """
    sweep = read_sweep(overrides)
    print(f"sweep of {counted(len(sweep.jobs), 'job')}; a run that is finished already is skipped", flush=True)
    code, failed = _run_jobs(sweep, sweep.jobs, [sweep.overrides], train)
    jobs, widening = list(sweep.jobs), sweep.widening
    of_hydra = [word.text for word in read_overrides(sweep.overrides).hydra]
    left = widening.times if widening else 0
    while widening and code not in EXITS_OF_STOPPED and (more := wider(jobs, widening.key, may_grow=left > 0)):
        try:
            new = plan_jobs(more, check=check_job, earlier=jobs)
        except ConfigError as error:
            print(f"the grid ends here, since such runs are refused: {error}", file=sys.stderr)
            break
        new_code, new_failed = _run_jobs(sweep, new, [[*words, *of_hydra] for words in more], train)
        code, failed, left = new_code or code, failed + new_failed, left - 1
        jobs += new
    if failed:
        print(f"{len(failed)} of {len(jobs)} jobs failed:", *failed, sep="\n  ", file=sys.stderr)
    return code


def _run_jobs(sweep: Sweep, jobs: Sequence[Job], sweeps: Sequence[list[str]], train: Train) -> tuple[int, list[str]]:
    """Have the launcher of a sweep run some jobs.

    Args:
        sweeps: Overrides that make them, one after another.
    Returns:
        The exit code, and a line for every job that failed.
    """
    if sweep.launch is not None:
        return run_cluster_sweep(jobs, on=sweep.launcher, launch=sweep.launch)
    works, faults = open_data(jobs)
    if faults:
        raise ConfigError(*faults)
    if sweep.launcher == "packed":
        from llama_c4.launch.packed_sweep import run_packed_sweep

        return run_packed_sweep(jobs, works)
    return _run_one_by_one(jobs, works, sweeps, train)


def _run_one_by_one(
    jobs: Sequence[Job], works: Sequence[Prepared | None], sweeps: Sequence[list[str]], train: Train
) -> tuple[int, list[str]]:
    """One after another in this process, by Hydra's basic launcher."""
    failed, waiting = list[str](), iter(jobs)

    def run_job(_: object) -> None:
        job = next(waiting)
        print(f"[{job.number + 1}/{len(jobs)}] job {job.number}: {job.label}", flush=True)
        code, reason = _run_job(train, job.config, works[job.number])
        if code in EXITS_OF_STOPPED:
            print(f"job {job.number} was stopped, and with it the sweep; the same command goes on", file=sys.stderr)
            raise SystemExit(code)
        if code:
            failed.append(f"job {job.number} ({job.label}): {reason}")
            print(f"job {job.number} failed: {reason}", file=sys.stderr)

    with tempfile.TemporaryDirectory(prefix="llama_c4-sweep-") as scratch:
        # Hydra always writes a multirun.yaml; the run folders hold all that matters, so it goes where it is removed.
        # The axes of sweep=NAME are in the request, and its file may name another launcher.
        own = [f"hydra.sweep.dir='{scratch}'", "hydra.sweeper.params=null", "hydra/launcher=basic"]
        # A job that ran inside the temporary directory would lose everything it wrote to relative paths.
        own.append("hydra.job.chdir=false")
        for request in map(read_overrides, sweeps):
            run_hydra(["--multirun", *request.for_hydra, *own], run_job, folders=request.folders)
    return (1 if failed else 0), failed


def _run_job(train: Train, config: RunConfig, work: Prepared | None) -> tuple[int, str]:
    """Exit code of a job, and why it is not 0. No exception gets past: the next job has nothing to do with it."""
    try:
        code = train(config, work)
    except (UserError, TrainingError) as error:
        return error.exit_code, str(error)
    except Exception as error:
        traceback.print_exc()
        return 1, f"{type(error).__name__}: {error}"
    return code, f"exit code {code}, see its run folder"


def run_hydra(argv: list[str], task: Callable[[Any], None], *, folders: Sequence[Path]) -> None:
    """Let Hydra call a task, or do one of its own commands, as if `argv` were typed behind `train.py`."""
    former = sys.argv
    sys.argv = [former[0], *argv]
    try:
        with hydra_finds(folders):
            hydra.main(config_path=str(conf_dir()), config_name="train", **behaviour())(task)()
    finally:
        sys.argv = former
