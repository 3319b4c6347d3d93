"""Distribute independent work units, such as analyses and evaluations of trained models, over the jobs of a launcher.

A unit is a function call with JSON arguments, so the function needs no knowledge of jobs. Units are grouped into job
arrays, which run in sequence, and the last array's output is printed. In addition to the files in paths.py:

    FOLDER/stages/NAME/plan.json         the units of every job
    FOLDER/stages/NAME/results/0007.txt  the output of unit 7; its presence marks the unit as done
"""

import hashlib
import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

from llama_c4.config.errors import ConfigError, TrainingError
from llama_c4.config.formatting import format_count
from llama_c4.config.removed_settings import drop_removed_overrides
from llama_c4.launch.job import read_submission, resolve_call
from llama_c4.launch.job_arrays import JobArray, load_cluster
from llama_c4.launch.monitor import reopen_jobs, report_jobs, submit_and_wait
from llama_c4.launch.paths import JobPaths, array_folder, make_folders, plan_file
from llama_c4.launch.settings.schema import LaunchConfig
from llama_c4.launch.settings.world_size import check_single_submitter, check_single_task
from llama_c4.launch.submitted_code import store_code
from llama_c4.log import get_logger
from llama_c4.runtime.atomic_io import make_folder, read_json, write_json, write_text
from llama_c4.runtime.code_version import compute_source_sha256
from llama_c4.runtime.file_lookup import exists
from llama_c4.runtime.machine_names import remove_machine
from llama_c4.runtime.outcome import JobState, run_job
from llama_c4.runtime.stop_signals import exit_on_stop_signal
from llama_c4.runtime.torch_import import fast_torch_import
from llama_c4.runtime.user_code.snapshot import Snapshot

logger = get_logger(__name__)

JOBS_DIR = Path("outputs", "jobs")
WORK_CALL = "llama_c4.launch.work:do_units"


@dataclass(frozen=True, kw_only=True)
class WorkUnit:
    """One function call to run in a job.

    Attributes:
        label: The unit's name in messages.
        call: `module:function`. The function returns its output as text, and must be safe to call again at any time.
        arguments: Keyword arguments of the function, as plain JSON values.
        reads: The checkpoint or run folder that the unit reads. If it is modified, the next command reruns the units.
        digest: Identifies its other input, such as the token cache. A change has the same effect.
        code: The user's code that it imports. The job runs this version, and an edit also reruns the units.
    """

    label: str
    call: str
    arguments: Mapping[str, Any]
    reads: Path
    digest: str
    code: Sequence[Snapshot] = ()

    @property
    def serialized(self) -> dict[str, Any]:
        """The unit as plain JSON values."""
        mtime_ns = self.reads.stat().st_mtime_ns if self.reads.exists() else None  # a Hub name is pinned to a commit
        return vars(self) | {"reads": [str(self.reads), mtime_ns], "code": [snapshot.digest for snapshot in self.code]}


def run_work(work: Mapping[str, Sequence[WorkUnit]], *, num_jobs: int, launcher: str, resources: LaunchConfig) -> int:
    """Distribute units over jobs and, unless `resources.detach` is set, wait for them and print the results.

    The job folder is named by a hash of the units and of llama_c4's source code. Running the same command again
    therefore resubmits the jobs whose output is missing, monitors the running ones, and starts nothing twice.

    Args:
        work: Array name → its units. An array starts when the previous array has ended, successfully or not.
        num_jobs: Maximum number of jobs in the first array. Each later array is a single job.
    Returns:
        0, 1 if a unit failed, or 75 if a job was stopped.
    Raises:
        ConfigError: The launcher's checks found that the jobs would be rejected.
        TrainingError: The scheduler rejected the jobs.
    """
    cluster = load_cluster(launcher)
    plans = {}
    arrays: list[JobArray] = []
    for name, units in work.items():
        max_jobs = 1 if arrays else num_jobs
        after = (arrays[-1].name,) if arrays else ()
        plans[name] = _distribute_units([unit.serialized for unit in units], max_jobs)
        arrays.append(JobArray(name=name, num_jobs=len(plans[name]), call=WORK_CALL, after=after, resources=resources))

    check_single_submitter("the same jobs")
    check_single_task(resources, "analysis and evaluation jobs")
    if errors := cluster.check_arrays(arrays):
        raise ConfigError(*errors)

    first, last = arrays[0], arrays[-1]
    digest = hashlib.sha256(json.dumps([plans, compute_source_sha256()]).encode()).hexdigest()
    folder = JOBS_DIR / f"{first.name}-{launcher}-{digest[:8]}"
    for name, plan in plans.items():
        make_folders(folder, name)
        make_folder(_locate_result(folder, name, 0).parent)
        write_json(plan_file(folder, name), {"runs": plan})
    num_units = len(work[first.name])
    logger.info(f"{first.name}: {format_count(num_units, 'work unit')} in {format_count(first.num_jobs, 'job')}")

    def has_output(name: str, index: int, state: JobState) -> bool:
        return all(exists(_locate_result(folder, name, unit["number"])) for unit in plans[name][index])

    for array in arrays:
        reopen_jobs(folder, array, cluster, partial(has_output, array.name))
    code: list[Snapshot] = []
    for units in work.values():
        for unit in units:
            code += unit.code
    store_code(folder, arrays, cluster, code)

    with exit_on_stop_signal():
        statuses = submit_and_wait(folder, arrays, launcher=launcher)
    if statuses:
        paths = [_locate_result(folder, last.name, number) for number in range(len(work[last.name]))]
        results = [path.read_text() for path in paths if exists(path)]
        print("\n".join(results), flush=True)
    return report_jobs(folder, statuses)


def do_units(folder: Path, stage: str, slot: int) -> int:
    """Run the unfinished units of job `slot` of the array `stage`. A failed unit does not stop the others.

    Returns:
        0, or the exit code of a stop by a signal.
    Raises:
        ConfigError: The job cannot enter the directory of its submission, where the units' paths start.
        TrainingError: Some units failed. The message lists each with its error.
    """

    def do_unit(unit: Mapping[str, Any], path: Path) -> None:
        with exit_on_stop_signal():
            with fast_torch_import():
                function = resolve_call(unit["call"], folder)
            arguments = dict(unit["arguments"])
            if "overrides" in arguments:
                arguments["overrides"] = drop_removed_overrides(arguments["overrides"])
            write_text(path, function(**arguments))

    submission = read_submission(JobPaths(folder, stage, slot))
    submission.enter_directory()
    errors = []
    for unit in read_json(plan_file(folder, stage))["runs"][slot]:
        path = _locate_result(folder, stage, unit["number"])
        if exists(path):
            continue
        logger.info(unit["label"])
        outcome = run_job(partial(do_unit, unit, path))
        if outcome.state == "stopped":
            return outcome.exit_code
        if outcome.exit_code:
            errors.append(f"{unit['label']}: {remove_machine(outcome.reason)}")  # the job names it once
    if errors:
        raise TrainingError("\n".join(errors))
    return 0


def _distribute_units(units: Sequence[Mapping[str, Any]], num_jobs: int) -> list[list[dict[str, Any]]]:
    """Split the units into consecutive groups of nearly equal size, one per job."""
    numbered = [{"number": number, **unit} for number, unit in enumerate(units)]
    num_groups = min(num_jobs, len(units))
    bounds = [len(units) * group // num_groups for group in range(num_groups + 1)]
    return [numbered[first:end] for first, end in pairwise(bounds)]


def _locate_result(folder: Path, array_name: str, number: int) -> Path:
    return array_folder(folder, array_name) / "results" / f"{number:04d}.txt"
