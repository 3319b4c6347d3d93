"""Store a configured study, and submit the jobs that it lacks. Jobs that are still useful stay in the queue."""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from llama_c4.config.errors import ConfigError
from llama_c4.config.formatting import quote_path
from llama_c4.launch.campaign.plans import read_plan, write_plan
from llama_c4.launch.campaign.queued_jobs import lock_campaign, wait_for_cancelled_jobs
from llama_c4.launch.copied_env import ENV_FILE, write_copied_env
from llama_c4.launch.job_arrays import DONE_STATES, JobArray, load_cluster
from llama_c4.launch.paths import JOB_MANIFEST_FILE, JobPaths, array_folder, jobs_folder, make_folders, read_record
from llama_c4.launch.submitted_code import check_queued_code, store_code
from llama_c4.launch.sweeps.cost_forecast import Forecast, set_default_minutes
from llama_c4.run.code_changes import collect_code
from llama_c4.run.state import prepare_folder
from llama_c4.runtime.atomic_io import make_folder, move_aside
from llama_c4.runtime.file_lookup import exists
from llama_c4.runtime.folder_lock import LOCK_FILE, is_locked
from llama_c4.storage.checkpoint.run_folder import OLD_LABEL
from llama_c4.tuning.changes.reuse import Reuse
from llama_c4.tuning.configure import ConfiguredStudy, read_stored_definition
from llama_c4.tuning.ledger import derive_plan, read_ledger, recover_runs, write_ledger
from llama_c4.tuning.presentation.report import store_results
from llama_c4.tuning.results import collect_results
from llama_c4.tuning.rounds import (
    REPORT_GROUP,
    Queue,
    Round,
    add_rounds,
    build_arrays,
    read_assignments,
    read_queue,
    write_queue,
)
from llama_c4.tuning.step import advance, write_round
from llama_c4.tuning.storage import ComposedStudy, format_corrections, read_study, write_study


def submit_study(
    configured: ConfiguredStudy, reuse: Reuse, forecasts: Sequence[Forecast], *, accepts_code: bool
) -> list[JobArray]:
    """Store a study, take its first step and submit its jobs. The same command completes one that was killed.

    Args:
        forecasts: The cost of the remaining runs, which determines the jobs' default time limits.
    Returns:
        The study's job arrays.
    Raises:
        UserError: Active jobs or another command conflict with this one. Nothing was changed.
        TrainingError: The scheduler rejected a submission.
    """
    study = configured.study
    folder = study.folder
    code = collect_code(template.start for (_, arm), template in study.templates.items() if arm in reuse.arms)
    queue = Queue(launcher=configured.launcher, folder=folder.resolve(), hydra_overrides=configured.hydra_overrides)
    wait_for_cancelled_jobs(folder)
    with lock_campaign(folder):
        _check_study_is_unchanged(configured)
        old_queue = read_queue(configured.stored) if configured.stored else queue
        active_jobs = check_active_jobs(configured, reuse)
        if code and not accepts_code:
            for round_ in old_queue.rounds:
                indices = [job.index for job in active_jobs if job.array_name == round_.name]
                check_queued_code(folder, round_.name, indices, code)

        ledger = read_ledger(configured.stored or study)
        for state in reuse.states:
            prepare_folder(state)
        reuse.apply(ledger)
        write_ledger(configured.stored or study, ledger, is_kept=configured.keeps_run)
        if old_queue.launcher == queue.launcher and old_queue.belongs_to(folder):
            queue = replace(queue, rounds=old_queue.rounds)
        elif exists(folder / JOB_MANIFEST_FILE):  # its jobs are not this study's any more
            move_aside(folder / JOB_MANIFEST_FILE, label=OLD_LABEL)
        write_queue(folder, queue)
        write_study(study)
        ledger = read_ledger(study)
        recover_runs(study, ledger)
        reuse.apply(ledger)
        write_ledger(study, ledger)

        stored_definition = configured.stored.tuning.definition if configured.stored else None
        is_changed = study.tuning.definition != stored_definition or accepts_code
        queue = _update_rounds(study, queue, active_jobs, is_changed=is_changed)
        _store_copied_env(configured)
        _rewrite_configs(study, queue.rounds)
        advance(study)
        if configured.stored is not None:  # its report must not outlive the runs that it was derived from
            store_results(collect_results(study))
        arrays = set_default_minutes(build_arrays(study, queue), forecasts)
        if not arrays:
            return []
        store_code(folder, arrays, load_cluster(queue.launcher), code)
        load_cluster(queue.launcher).submit(folder, arrays)
        return arrays


def _check_study_is_unchanged(configured: ConfiguredStudy) -> None:
    folder = configured.study.folder
    is_unchanged = read_stored_definition(folder) == configured.file_definition
    if is_unchanged and configured.stored is not None:  # a corrected config file leaves the definition as it is
        is_unchanged = read_study(folder, allows_edits=True).corrections == configured.stored.corrections
    if not is_unchanged:
        raise ConfigError(f"{folder}: another command has just changed this study. Repeat this command.")


def check_active_jobs(configured: ConfiguredStudy, reuse: Reuse) -> set[JobPaths]:
    """Return the stored study's jobs that are running or will start. Raises ConfigError if they preclude a command."""
    stored = configured.stored
    if stored is None:
        return set()
    folder = stored.folder
    queue = read_queue(stored)
    cancel = f"`llama-c4 cancel {quote_path(folder)}`"
    if queue.launcher == "debug" and is_locked(jobs_folder(folder) / LOCK_FILE):
        raise ConfigError(f"{folder}: another command is training this study. Let it finish, or stop it with Ctrl-C.")
    cluster = load_cluster(queue.launcher)
    active_jobs: set[JobPaths] = set()
    for array in build_arrays(stored, queue):
        active_jobs.update(JobPaths(folder, array.name, index) for index in cluster.find_active(folder, array))
    if active_jobs and configured.launcher != queue.launcher:
        raise ConfigError(
            f"{folder} has active jobs on the {queue.launcher} launcher, but this command selects "
            f"{configured.launcher}. Let them finish, or run {cancel} first."
        )
    if active_jobs and configured.new_corrections:
        first, *_ = format_corrections(configured.new_corrections)
        raise ConfigError(f"{first}: {folder} has active jobs of the unchanged study. Run {cancel} first.")
    if active_jobs and _has_removed_runs(configured, stored, {job.array_name for job in active_jobs}):
        raise ConfigError(f"{folder}: runs were removed from campaign.yaml while jobs are active. Run {cancel} first.")
    if active_jobs and reuse.needs_idle_study:
        raise ConfigError(
            f"run.code_change=restart: {folder} has active jobs, which may still run llama_c4 without your edit. Run "
            f"{cancel} first."
        )
    return active_jobs


def _has_removed_runs(configured: ConfiguredStudy, stored: ComposedStudy, round_names: set[str]) -> bool:
    """Check whether the plan of any of these rounds has a run that is no longer part of the study."""
    known_names = {name for key, name in read_ledger(stored).names.items() if configured.keeps_run(key)}
    for round_name in round_names:
        runs = read_plan(stored.folder, round_name) or ()
        if any(run.label not in known_names for run in runs):
            return True
    return False


def _update_rounds(study: ComposedStudy, queue: Queue, active_jobs: set[JobPaths], *, is_changed: bool) -> Queue:
    """Withdraw the jobs that are of no use, and add new rounds unless the queued ones finish the study."""
    folder = study.folder
    ledger = read_ledger(study)
    plan = derive_plan(study, ledger, with_retried=False)
    next_names = {ledger.names[key] for key in plan.next_runs}
    assignments = read_assignments(folder, queue.rounds)

    # Keep the active jobs that train a run which is still needed, or that write the report.
    kept_jobs = {job for job in active_jobs if assignments.get(job) in next_names}
    report_jobs = _list_jobs(folder, [round_ for round_ in queue.rounds if round_.role is None])
    kept_jobs.update(active_jobs.intersection(report_jobs))

    open_rounds = [round_ for round_ in queue.rounds if round_.is_open(folder)]
    open_jobs = _list_jobs(folder, open_rounds)
    next_runs_have_jobs = next_names <= {assignments.get(job) for job in kept_jobs}
    searching_stages = {stage for stage, _ in plan.waiting}
    open_tuning_stages = {round_.stage for round_ in open_rounds if round_.role == "tuning"}
    searches_have_rounds = searching_stages <= open_tuning_stages
    rounds_are_queued = bool(open_rounds) and active_jobs.issuperset(open_jobs)

    # The open rounds are either all kept or all replaced.
    is_sufficient = rounds_are_queued and next_runs_have_jobs and searches_have_rounds and not is_changed
    if is_sufficient:
        kept_jobs.update(open_jobs)
    else:
        for round_ in open_rounds:  # a job that escapes its withdrawal finds nothing to do
            make_folders(folder, round_.name)
            write_plan(folder, round_.name, [])
        if plan.next_runs and study.tuning.definition.select_resources:  # a new report job follows the new rounds
            kept_jobs = {job for job in kept_jobs if not job.array_name.startswith(REPORT_GROUP)}

    unneeded = []
    for job in _list_jobs(folder, queue.rounds):
        record = read_record(job)
        is_done = record is not None and record.state in DONE_STATES and assignments.get(job) not in next_names
        if job not in kept_jobs and not is_done:
            unneeded.append(job)
    if unneeded:
        load_cluster(queue.launcher).withdraw(folder, unneeded)

    # A job that is running a superseded run stays listed, so that `status` and `cancel` see it.
    kept_names = {job.array_name for job in kept_jobs | (active_jobs & assignments.keys())}
    rounds = [round_ for round_ in queue.rounds if round_.name in kept_names]
    if not is_sufficient:
        rounds = add_rounds(study, plan, rounds)
    queue = replace(queue, rounds=rounds)
    write_queue(folder, queue)
    return queue


def _list_jobs(folder: Path, rounds: Sequence[Round]) -> list[JobPaths]:
    jobs = []
    for round_ in rounds:
        jobs += [JobPaths(folder, round_.name, index) for index in range(round_.num_jobs)]
    return jobs


def _store_copied_env(configured: ConfiguredStudy) -> None:
    for stage, copied_env in configured.copied_env.items():
        stage_folder = array_folder(configured.study.folder, stage)
        if copied_env:
            make_folder(stage_folder)
            write_copied_env(stage_folder, copied_env)
        else:
            (stage_folder / ENV_FILE).unlink(missing_ok=True)


def _rewrite_configs(study: ComposedStudy, rounds: Sequence[Round]) -> None:
    """Give the queued runs the current machine and observation settings."""
    ledger = read_ledger(study)
    keys = {(key.stage, key.role, name): key for key, name in ledger.names.items()}
    for round_ in rounds:
        runs = read_plan(study.folder, round_.name)
        if runs and round_.stage and round_.role:
            write_round(study, ledger, round_, [keys[round_.stage, round_.role, run.label] for run in runs])
