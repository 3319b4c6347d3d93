"""The one step that acts on a study's plan. Commands and jobs take it under the study's lock.

The step reads everything from the folder, and each of its writes is atomic. It can therefore be repeated at any time,
and the next step completes one that was killed.
"""

from collections.abc import Collection, Sequence
from pathlib import Path

from llama_c4.config.overrides.parser import read_overrides
from llama_c4.launch.campaign.candidates import CandidateRun
from llama_c4.launch.campaign.plans import write_configs, write_plan
from llama_c4.launch.campaign.queued_jobs import withdraw_surplus
from llama_c4.launch.copied_env import read_copied_env
from llama_c4.launch.job import may_restart
from llama_c4.launch.paths import JobPaths, array_folder, read_record
from llama_c4.launch.stored_jobs import store_jobs
from llama_c4.run.hydra.description import HydraJob
from llama_c4.runtime.atomic_io import make_folder, move
from llama_c4.runtime.folder_lock import LOCK_FILE, is_locked
from llama_c4.storage.checkpoint.paths import SUPERSEDED_SUFFIX
from llama_c4.tuning.ledger import Ledger, derive_plan, read_ledger, write_ledger
from llama_c4.tuning.planner import Plan, RunKey
from llama_c4.tuning.rounds import Queue, Round, read_assignments, read_queue
from llama_c4.tuning.storage import ComposedStudy


def advance(study: ComposedStudy, *, starting: str | None = None, failing: JobPaths | None = None) -> Plan:
    """Record the outcomes, give the next runs to the rounds that are ready, and cancel their surplus jobs.

    Args:
        starting: The round of the calling job, if that is just starting.
        failing: The calling job, if its run has just raised an error.
    Raises:
        CheckpointError: A file of the study is corrupt.
    """
    folder = study.folder
    queue = read_queue(study)
    assignments = read_assignments(folder, queue.rounds)
    # Jobs are read before runs, so that a job never counts as ended while its run's outcome is still unread.
    passed_rounds = _list_passed_rounds(folder, queue, starting)
    failed_jobs = {job for job in assignments if job == failing or _has_failed(job)}
    if not study.tuning.search.skip_failed:  # the later rounds must stay queued for a run that may yet finish
        failed_jobs = {job for job in failed_jobs if job.array_name in passed_rounds or not may_restart(job)}
    ended_jobs = failed_jobs | {job for job in assignments if job.array_name in passed_rounds}
    ledger = read_ledger(study)
    for job in failed_jobs:
        ledger.record_failure(assignments[job])
    plan = derive_plan(study, ledger, with_retried=False)
    write_ledger(study, ledger)

    next_names = {ledger.names[key] for key in plan.next_runs}
    busy_jobs = [job for job, name in assignments.items() if name in next_names and job not in ended_jobs]
    place_runs(study, ledger, pinned={assignments[job] for job in busy_jobs})

    # A run keeps its job even after a failure. Only a command gives it another one.
    assigned = set(assignments.values())
    unfinished_rounds = {job.array_name for job in busy_jobs}
    for round_ in queue.rounds:
        if not round_.is_open(folder):
            continue
        if unfinished_rounds.intersection(round_.after):
            unfinished_rounds.add(round_.name)
            continue
        round_keys = [key for key in plan.next_runs if (key.stage, key.role) == (round_.stage, round_.role)]
        unassigned_keys = [key for key in round_keys if ledger.names[key] not in assigned]
        num_jobs = 0 if round_.name in passed_rounds else round_.num_jobs  # its jobs were cancelled from outside
        keys = unassigned_keys[:num_jobs]
        write_round(study, ledger, round_, keys)
        assigned.update(ledger.names[key] for key in keys)
        if keys:
            unfinished_rounds.add(round_.name)
    withdraw_surplus(folder)
    return plan


def _list_passed_rounds(folder: Path, queue: Queue, starting: str | None) -> set[str]:
    """List the rounds that have ended, as is known because a round after them is starting or has its plan."""
    passed: set[str] = set()
    for round_ in queue.rounds:
        is_planned = round_.role is not None and not round_.is_open(folder)
        if round_.name == starting or is_planned:
            passed.update(round_.after)
    return passed


def _has_failed(job: JobPaths) -> bool:
    record = read_record(job)
    return record is not None and record.state == "failed"


def place_runs(study: ComposedStudy, ledger: Ledger, *, pinned: Collection[str]) -> None:
    """Rename the folders of superseded runs so that no reader counts them, and restore those that count again.

    Args:
        pinned: The runs that a job is training, or is about to train, in their present folders.
    """
    homes: dict[str, Path] = {}
    for key in derive_plan(study, ledger, with_retried=True).runs:
        name = ledger.names[key]
        # A longer run that also confirms a larger token budget belongs with the other seeds of that comparison.
        if name not in homes or key.role == "confirm":
            homes[name] = study.folder / ledger.get_path(key)
    for name in dict.fromkeys(ledger.names.values()):
        run_dir = ledger.find_folder(name)
        if run_dir is None or name in pinned:
            continue
        home = homes.get(name, run_dir.with_name(name + SUPERSEDED_SUFFIX))
        if home.exists() or is_locked(run_dir / LOCK_FILE):
            continue
        home.parent.mkdir(parents=True, exist_ok=True)
        move(run_dir, home)


def write_round(study: ComposedStudy, ledger: Ledger, round_: Round, keys: Sequence[RunKey]) -> None:
    """Write the configs and Hydra settings of a round's runs, and then its plan."""
    folder = study.folder
    make_folder(array_folder(folder, round_.name))
    if not keys:
        write_plan(folder, round_.name, [])
        return
    copied_env = read_copied_env(array_folder(folder, keys[0].stage))
    runs = []
    jobs = []
    for index, key in enumerate(keys):
        run_dir = ledger.find_folder(ledger.names[key])  # another key may have started it
        config = study.build_config(key, run_dir.parent if run_dir else None)
        overrides = study.list_overrides(key)
        recipe = {"arm": key.arm, **dict(key.values)}
        runs.append(CandidateRun(recipe=recipe, seed=key.seed, overrides=overrides, config=config))
        job = HydraJob(
            config=config,
            settings=study.templates[key.stage, key.arm].hydra_settings,
            overrides=tuple(override.for_hydra for override in read_overrides(overrides).task),
            num=index,
            copied_env=copied_env,
        )
        jobs.append(job)
    planned_folder = array_folder(folder, round_.name) / "planned"
    make_folder(planned_folder)
    planned = write_configs(folder, planned_folder, runs)
    store_jobs(planned_folder, jobs)
    write_plan(folder, round_.name, planned)
