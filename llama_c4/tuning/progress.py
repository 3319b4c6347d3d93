"""Describe the progress of a study in terms of its runs, sizes and arms, whichever jobs train them."""

import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import fmean

from llama_c4.config.formatting import (
    align_columns,
    escape_control_characters,
    format_count,
    format_duration,
    format_loss,
)
from llama_c4.launch.job_arrays import TERMINAL_STATES, JobStatus
from llama_c4.launch.paths import JobPaths
from llama_c4.launch.slurm.job_states import NO_RESPONSE
from llama_c4.launch.tasks import Task, estimate_seconds_left
from llama_c4.log import get_logger
from llama_c4.results.runs.run_summary import RunSummary, read_run
from llama_c4.runtime.machine_names import remove_machine
from llama_c4.tuning.ledger import derive_plan, read_ledger
from llama_c4.tuning.planner import LONG_FACTOR, Outcome, Role, RunKey, list_remaining
from llama_c4.tuning.size_names import name_stage
from llama_c4.tuning.storage import ComposedStudy

logger = get_logger(__name__)

PURPOSES: dict[Role, str] = {"tuning": "tuning", "confirm": "new seeds", "long": "twice the tokens"}
"""The name of each role in messages."""


class StudyProgress:
    """A snapshot of a study's runs. It reads only the study's folder, and does not query the scheduler.

    Attributes:
        keys: Name → a key of each run that counts.
        ended: Name → the outcome, for those runs that have ended or failed and are not being trained again.
    """

    def __init__(self, study: ComposedStudy) -> None:
        self.study = study
        self.ledger = read_ledger(study)
        self.plan = derive_plan(study, self.ledger, with_retried=False)
        self.keys = {self.ledger.names[key]: key for key in self.plan.runs}
        outcomes = self.ledger.collect_outcomes(with_retried=False)
        self.ended = {name: outcomes[key] for name, key in self.keys.items() if key in outcomes}

    def list_tasks(self, run_states: Mapping[str | None, str], waiting_state: str) -> list[Task]:
        """List the runs, including the fewest that the searches have yet to choose.

        Args:
            run_states: Name → state, for the runs that have a job.
            waiting_state: The state of the other runs that have not ended.
        """
        tasks = []
        for name, key in self.keys.items():
            run_dir = self.ledger.find_folder(name)
            if key in self.plan.next_runs:
                state = run_states.get(name, waiting_state)
                run_dir = run_dir or self.study.folder / self.ledger.get_path(key)
            else:
                state = self.ledger.outcomes[name].state.replace("finished", "done")
            size = self._measure(key.stage, key.arm, key.role)
            tasks.append(Task(name, state, run_dir.resolve() if run_dir else None, size, label=self.describe_run(name)))
        for work in list_remaining(self.study.tuning, self.plan):
            if not self.plan.select_runs(work.stage, work.arm, work.role):
                label = f"{work.arm} at {name_stage(self.study, work.stage)}"
                task = Task(label, waiting_state, size=self._measure(work.stage, work.arm, work.role))
                tasks += [task] * work.least
        return tasks

    def _measure(self, stage: str, arm: str, role: Role) -> tuple[int, int]:
        size = self.study.tuning.stages[stage]
        factor = LONG_FACTOR if role == "long" else 1
        return factor * size.get_tokens(arm), size.parameters

    @property
    def qualifier(self) -> str:
        """The text before a total of runs or time: `at least ` while a search may still need more runs."""
        is_searching = any(self.plan.is_searching(stage, arm) for stage, arm in self.plan.searches)
        return "at least " if is_searching else ""

    def describe_run(self, name: str) -> str:
        """Format a run's arm, size, settings and purpose, as in `muon at 20m, optim.lr=0.02, seed 1`."""
        key = self.keys[name]
        parts = [f"{key.arm} at {name_stage(self.study, key.stage)}"]
        parts += [f"{setting}={value:g}" for setting, value in key.values]
        parts.append(f"seed {key.seed}" if key.role == "confirm" else PURPOSES[key.role])
        return ", ".join(parts)

    def describe_best(self) -> list[str]:
        """Describe the lowest mean loss on new seeds at the largest size that has one; empty if none has."""
        stages = self.study.tuning.stages
        for stage in sorted(stages, key=lambda name: (stages[name].parameters, stages[name].tokens), reverse=True):
            means = []
            for arm in stages[stage].axes:
                means += [(fmean(losses), arm, len(losses)) for losses in self._list_confirmed_losses(stage, arm)]
            if means:
                loss, arm, num_seeds = min(means)
                best = "best so far" if self.plan.next_runs else "best"
                seeds = format_count(num_seeds, "new seed")
                return [f"{best} at {name_stage(self.study, stage)}: {format_loss(loss)} ({arm}, mean of {seeds})"]
        return []

    def _list_confirmed_losses(self, stage: str, arm: str) -> list[list[float]]:
        """List the losses on new seeds of each of an arm's recipes that has a finite loss on all of them."""
        recipes: dict[object, list[float]] = {}
        for key in self.plan.select_runs(stage, arm, "confirm"):
            outcome = self.ended.get(self.ledger.names[key])
            loss = outcome.loss if outcome is not None and outcome.state == "finished" else None
            recipes.setdefault(key.values, []).append(math.nan if loss is None else loss)
        return [losses for losses in recipes.values() if all(map(math.isfinite, losses))]

    def describe_failures(self, statuses: Sequence[JobStatus], assignments: Mapping[JobPaths, str]) -> list[str]:
        """Format one line per failed run with its reason and log, and one per reason of any other failed job."""
        reasons = {name: outcome.reason for name, outcome in self.ended.items() if outcome.state == "failed"}
        other_failures: dict[str, str] = {}
        for status in statuses:
            if status.state not in ("failed", "unknown") or status.reason == NO_RESPONSE:
                continue
            job = JobPaths(self.study.folder, status.array_name, status.index)
            reason = status.reason.partition("\n")[0] or "reason unknown"
            text = f"failed: {reason}" if status.state == "failed" else f"ended: {reason}"
            if job.log.exists():
                text += f"; see {job.log}"
            name = assignments.get(job)
            if name is None:
                other_failures.setdefault(remove_machine(reason), f"a job without a run {text}")
            elif name in reasons or (name in self.keys and name not in self.ended):
                reasons[name] = text
        lines = [f"{self.describe_run(name)}: {reason.splitlines()[0]}" for name, reason in reasons.items()]
        return [escape_control_characters(line) for line in (*lines, *other_failures.values())]

    def format_table(self) -> str:
        """Format one row per size and arm."""
        rows = [("size", "arm", "tuning runs", "runs on new seeds", "longer runs", "state")]
        for name, stage in self.study.tuning.stages.items():
            rows += [self._describe_arm(name, arm) for arm in stage.axes]
        if not any(key.role == "long" for key in self.plan.runs):
            return align_columns([(*cells, state) for *cells, _, state in rows])
        return align_columns(rows)

    def _describe_arm(self, stage: str, arm: str) -> tuple[str, str, str, str, str, str]:
        plan = self.plan
        tuning_runs = plan.select_runs(stage, arm, "tuning")
        new_seed_runs = plan.select_runs(stage, arm, "confirm")
        long_runs = plan.select_runs(stage, arm, "long")

        def format_ended(keys: list[RunKey]) -> str:
            num_ended = sum(key not in plan.next_runs for key in keys)
            return f"{num_ended} of {len(keys)}" if keys else ""

        if plan.is_searching(stage, arm):
            state = "searching" if tuning_runs else "waiting"
        elif any(key in plan.next_runs for key in (*new_seed_runs, *long_runs)):
            state = "confirming"
        else:
            state = "done" if new_seed_runs else "no finite loss"
        name = escape_control_characters(arm)
        size = name_stage(self.study, stage)
        return size, name, format_ended(tuning_runs), format_ended(new_seed_runs), format_ended(long_runs), state


def describe_ended_runs(before: StudyProgress, after: StudyProgress, seconds_left: float | None) -> list[str]:
    """Format one line per run that has ended between two snapshots. The last line gives the time left."""
    names = [name for name, outcome in after.ended.items() if before.ended.get(name) != outcome]
    tasks = after.list_tasks({}, "queued")
    total = f"{after.qualifier}{len(tasks)}"
    num_earlier = len(after.ended) - len(names)
    lines = []
    for number, name in enumerate(names, start=num_earlier + 1):
        lines.append(f"run {number} of {total}: {after.describe_run(name)}: {_describe_outcome(after.ended[name])}")
    if lines and seconds_left:
        lines[-1] += f"; {after.qualifier or 'about '}{format_duration(seconds_left)} left"
    return [escape_control_characters(line) for line in lines]


def _describe_outcome(outcome: Outcome) -> str:
    if outcome.state == "finished":
        return f"loss {format_loss(outcome.loss)}"
    return outcome.reason.partition("\n")[0] if outcome.state == "failed" else outcome.state


class ProgressLogger:
    """Logs each run of a study as it ends, for a command that waits for the study's jobs."""

    def __init__(self, study: ComposedStudy) -> None:
        self._progress = StudyProgress(study)
        self._ended_jobs: set[str] = set()
        self._runs: dict[Path, RunSummary] = {}
        self._num_parallel = 1

    def describe_remaining(self) -> str:
        """Format the number of runs that have not ended, as in `at least 31 runs`."""
        num_runs = sum(task.state == "queued" for task in self._progress.list_tasks({}, "queued"))
        return self._progress.qualifier + format_count(num_runs, "run")

    def update(self, statuses: Sequence[JobStatus]) -> None:
        """Log the runs that have ended since the last call. The folder is read only if a job has ended."""
        # Not the current number: a device is free whenever a run has just ended.
        self._num_parallel = max(self._num_parallel, sum(status.state == "running" for status in statuses))
        ended_jobs = {status.label for status in statuses if status.state in TERMINAL_STATES}
        if ended_jobs == self._ended_jobs:
            return
        self._ended_jobs = ended_jobs

        progress = StudyProgress(self._progress.study)
        tasks = progress.list_tasks(dict.fromkeys(progress.ended, "failed"), "queued")
        for task in tasks:
            if task.state == "done" and task.folder and task.folder not in self._runs:
                self._runs[task.folder] = read_run(task.folder)
        seconds_left = estimate_seconds_left(tasks, self._runs, num_parallel=self._num_parallel)
        for line in describe_ended_runs(self._progress, progress, seconds_left):
            logger.info(line)
        self._progress = progress
