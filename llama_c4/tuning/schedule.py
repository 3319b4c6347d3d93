"""A study as `status`, `cancel` and `resume` see it."""

import os
import re
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path

from llama_c4.config.errors import ConfigError
from llama_c4.config.formatting import escape_control_characters, quote_path
from llama_c4.launch.campaign.paths import COMPARISON_FILE, REPORT_FILE
from llama_c4.launch.job_arrays import JobStatus, load_cluster
from llama_c4.launch.job_folder import TRUST_HINT, JobFolder
from llama_c4.launch.paths import JobPaths, jobs_folder
from llama_c4.launch.slurm.job_states import TOP_UP_LOCK
from llama_c4.launch.tasks import ACTIVE_STATES, UNWRITTEN_REPORT, Task
from llama_c4.log import get_logger
from llama_c4.run.stored_targets import check_stored_targets
from llama_c4.runtime.file_lookup import exists
from llama_c4.runtime.folder_lock import is_locked
from llama_c4.storage.metrics.records import read_json
lazy from llama_c4.launch.campaign.commands import check_owner
lazy from llama_c4.launch.submitted_code import pin_latest_code
lazy from llama_c4.tuning.changes.file_edits import describe_edits
lazy from llama_c4.tuning.command import continue_study
lazy from llama_c4.tuning.configure import ConfiguredStudy
lazy from llama_c4.tuning.forecast import Preview
lazy from llama_c4.tuning.progress import StudyProgress
lazy from llama_c4.tuning.rounds import build_arrays, read_assignments, read_queue
lazy from llama_c4.tuning.storage import read_study

logger = get_logger(__name__)


class StudyFolder(JobFolder):
    """The `Schedule` of a study. Its tasks are its runs, including those that its searches have yet to choose."""

    def __init__(self, folder: Path, *, is_named: bool = False) -> None:
        """Open a study. `is_named` means that the user passed this folder, and not one that contains it."""
        self._is_named = is_named
        self._study = read_study(folder, allows_edits=True)
        self._queue = read_queue(self._study)
        self.progress = StudyProgress(self._study)
        self._assignments = read_assignments(folder, self._queue.rounds)
        self.folder = folder
        self.launcher = self._queue.launcher
        self.arrays = build_arrays(self._study, self._queue)

    def _find_run(self, status: JobStatus) -> str | None:
        return self._assignments.get(JobPaths(self.folder, status.array_name, status.index))

    def read_tasks(self) -> list[Task]:
        job_states = {status: state for status, state in self.state_names.items() if state != "skipped"}
        run_states = {self._find_run(status): state for status, state in job_states.items()}
        is_active = any(state in ACTIVE_STATES for state in job_states.values())
        # Running local jobs outlive their command, but only a command starts the others.
        can_start_jobs = not load_cluster(self.launcher).is_local or self.is_attended()
        tasks = self.progress.list_tasks(run_states, "queued" if is_active and can_start_jobs else "not started")
        failures = {self._find_run(status): status.failure for status in job_states}
        jobs = {name: job for job, name in self._assignments.items()}
        tasks = [replace(task, failure=failures.get(task.name, ""), job=jobs.get(task.name)) for task in tasks]
        if self.progress.plan.next_runs:
            return tasks
        if is_active:
            return [*tasks, Task("report", "running")]
        comparison = read_json(self.folder / COMPARISON_FILE, [])  # written after the report
        has_report = comparison.get("finished") and exists(self.folder / REPORT_FILE)
        return tasks if has_report else [*tasks, UNWRITTEN_REPORT]

    def describe(self) -> str:
        """Format one row per size and arm, and then what needs the user's action."""
        lines = self.progress.describe_failures(self.statuses, self._assignments)
        is_deferred = any(status.state == "deferred" for status in self.statuses)
        if is_deferred and not is_locked(jobs_folder(self.folder) / TOP_UP_LOCK):
            command = f"llama-c4 resume {quote_path(self.folder)}"
            lines.append(f"SLURM's submit limit holds back later runs. To submit them, keep `{command}` running.")
        if self._study.edits:
            lines.append(describe_edits(self.folder, self._study.edits))
        return "\n\n".join(filter(None, [self.progress.format_table(), "\n".join(lines)]))

    def _check_foreign_configs(self) -> None:
        """Check the stored configs' targets, unless this user has submitted the study in this folder."""
        if self._queue.belongs_to(self.folder) and self.folder.stat().st_uid == os.getuid():
            return
        for template in self._study.templates.values():
            check_stored_targets(template.start, hint=TRUST_HINT)
            for name, change in template.changes.items():
                if re.search("class_path|_target_", str(change.settings)):
                    check_stored_targets(template.build_config([name], self.folder), hint=TRUST_HINT)

    def resume(self, *, accept: bool, trust_code: bool) -> int:
        """Continue the study from its stored configs, and return the exit code of `continue_study`."""
        if not self._is_named:
            check_owner(self.folder)
        if self._study.edits:
            raise ConfigError(describe_edits(self.folder, self._study.edits))
        if not trust_code:
            self._check_foreign_configs()
        arms = {self._study.tuning.baseline}
        plan = self.progress.plan
        ledger = self.progress.ledger
        for key in plan.runs:
            name = ledger.names[key]
            has_ended = key not in plan.next_runs and ledger.outcomes[name].state != "failed"
            if accept or not has_ended or ledger.find_folder(name) is None:
                arms.add(key.arm)
        configured = ConfiguredStudy(
            study=self._study,
            stored=self._study,
            launcher=self.launcher,
            arms=arms,
            hydra_overrides=self._queue.hydra_overrides,
            file_definition=self._study.tuning.definition,
        )
        with pin_latest_code(self.folder) if trust_code else nullcontext():
            preview = Preview(configured, "accept" if accept else "refuse", is_resumed=True)
            if errors := preview.list_errors():
                raise ConfigError(*errors)
            workload = preview.describe_workload(self.folder)
            workload.require_valid()
            for warning in preview.list_warnings():
                logger.warning(escape_control_characters(warning))
            return continue_study(configured, preview, workload.forecast(), accepts_code=accept)
