"""`widen=N` beside -m: where the optimum of a sweep may lie outside its grid, the grid grows there, at most N times.

What is added follows from the losses alone, so a command that was killed, or that left its jobs to a cluster, goes on
where it was when it is typed again.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from llama_c4.config.compose import widen_of
from llama_c4.config.conf_files import WIDEN
from llama_c4.config.errors import ConfigError
from llama_c4.config.formatting import counted
from llama_c4.config.identity import run_folder
from llama_c4.config.sweep import Job
from llama_c4.metrics import formatting
from llama_c4.results.final_losses import final_loss
from llama_c4.results.run_summary import SEED, RunSummary, read_run
from llama_c4.studies.optima import optima
from llama_c4.studies.optima_output import format_optimum

LR = "optim.lr"


@dataclass(frozen=True)
class Widening:
    """A grid that may grow.

    Attributes:
        key: The setting that gets new values.
        times: How often at most.
    """

    key: str
    times: int


def split_widen(overrides: Sequence[str]) -> tuple[str | None, list[str]]:
    """What `widen=N` says, None where it is not typed, and the other overrides."""
    typed = [word.partition("=")[2] for word in overrides if word.startswith(f"{WIDEN}=")]
    return typed[-1] if typed else None, [word for word in overrides if not word.startswith(f"{WIDEN}=")]


def widening_of(typed: str | None, jobs: Sequence[Job]) -> Widening | None:
    """The learning rate where it varies, else the only number that does; None where no grid may grow.

    Args:
        typed: Goes before what a file of the sweep says.
    Raises:
        ConfigError: It is no whole number, no such setting varies, or the runs will have no loss to judge by.
    """
    said = widen_of(jobs[0].overrides) if typed is None else typed
    if said is None or str(said) == "0":
        return None
    word = f"{WIDEN}={said}"
    if not str(said).isdecimal():
        raise ConfigError(f"{word}: is no whole number; type how often the grid may grow, such as {WIDEN}=3")
    numbers = [key for key in _varying(jobs) if key != SEED]
    if LR not in numbers and len(numbers) != 1:
        others = f"of {' and '.join(numbers)} it could be any" if numbers else "no number above 0 varies"
        raise ConfigError(f"{word}: lets the grid of one number grow, and {others}; sweep one, such as {LR}=2e-3,4e-3")
    if not all(job.config.evaluation.full_at_end for job in jobs):
        raise ConfigError(f"{word}: needs the final loss of every run; set evaluation.full_at_end=true")
    return Widening(LR if LR in numbers else numbers[0], int(str(said)))


def _varying(jobs: Sequence[Job]) -> list[str]:
    """Keys that have several numbers above zero."""
    values: dict[str, set[str]] = {}
    for word in (word for job in jobs for word in job.overrides):
        key, _, value = word.lstrip("+").partition("=")
        values.setdefault(key, set()).add(value)
    return [key for key, own in values.items() if len(own) > 1 and all(map(_is_positive, own))]


def _is_positive(text: str) -> bool:
    try:
        return float(text) >= 0
    except ValueError:
        return False


def wider(jobs: Sequence[Job], key: str, *, may_grow: bool) -> list[list[str]]:
    """Print the optimum of each response, and return the overrides of the jobs that extend its grid.

    Args:
        jobs: All of the sweep so far.
        may_grow: Whether it may grow once more; otherwise the lines say where it ends too early.
    """
    found = [run for run in map(_run_of, jobs) if run is not None]
    if len(found) < len(jobs):
        lacking = counted(len(jobs) - len(found), "run")
        print(f"{WIDEN}: {lacking} without a final loss; the same command goes on once they have one", flush=True)
        return []
    judged, more = optima(found, key), list[list[str]]()
    for one in judged.responses:
        best = {run.path for run in one.runs}
        cell = [job for job, run in zip(jobs, found, strict=True) if run.path in best]
        new = [_with_value(job, key, value) for value in one.beyond for job in cell] if may_grow else []
        where = f"{key} ({formatting.printable(one.others)})" if one.others else key
        added = f"; {counted(len(new), 'more job')} with {', '.join(map(str, one.beyond))}" if new else ""
        print(f"{where}: optimum {format_optimum(one)}{added}", flush=True)
        more += new
    return more


def _run_of(job: Job) -> RunSummary | None:
    """The run of a job where it has a final loss, or diverged."""
    folder = run_folder(job.config)
    run = read_run(folder) if (folder / "config.yaml").is_file() else None
    return None if run is None or final_loss(run) is None else run


def _with_value(job: Job, key: str, value: float) -> list[str]:
    return [
        f"{word.partition('=')[0]}={value}" if word.lstrip("+").startswith(f"{key}=") else word
        for word in job.overrides
    ]
