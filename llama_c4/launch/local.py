"""The `local` launcher: run jobs concurrently on this machine, each on separate devices.

A device is a group of GPUs or, without GPUs, a share of the CPU cores. Each job is a process in a separate session, so
it keeps running if the driver (the process that started it) dies. Pending jobs start only while a driver is alive:
running the same command again waits for the running jobs and starts the pending ones, as `JobPriorities` sorts them.
`python -m llama_c4.launch.local FOLDER` is the background driver of a sweep that was submitted with `detach`.
"""

import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from llama_c4.config.errors import ConfigError
from llama_c4.launch.allocation import (
    build_gpu_environment,
    build_job_environment,
    check_gpu_requests,
    find_temporary_cache_variables,
    limit_threads,
    list_visible_gpus,
    stops_jobs_on_signal,
)
from llama_c4.launch.file_queue import (
    FileQueueCluster,
    enqueue,
    is_pending,
    read_statuses,
    record_as_withdrawn,
    set_final_state,
)
from llama_c4.launch.job_arrays import JobArray, JobStatus, StatusObserver, find_blocker, is_ready
from llama_c4.launch.job_order import JobRef, find_last_array, read_predecessors
from llama_c4.launch.job_priority import JobPriorities
from llama_c4.launch.manifest import find_latest_submission, list_submitted_arrays, read_manifest
from llama_c4.launch.monitor import StatusLogger
from llama_c4.launch.paths import JobPaths, jobs_folder, locate_submitit_folder, make_submitit_folder, read_record
from llama_c4.launch.queue_watch import POLL_SECONDS, QueueWatch
from llama_c4.launch.submitted_code import list_python_arguments
from llama_c4.log import get_logger
from llama_c4.runtime.folder_lock import LOCK_FILE, STOP_SECONDS, FolderLock, is_held_by, is_locked, try_lock
from llama_c4.runtime.hardware.cgroup import count_usable_cores
from llama_c4.runtime.hardware.gpu_reservation import LOCAL_GPUS_VARIABLE
from llama_c4.runtime.machine_names import name_machine
from llama_c4.runtime.outcome import JobOutcome
from llama_c4.runtime.stop_signals import exit_on_stop_signal

logger = get_logger(__name__)


class LocalCluster(FileQueueCluster):
    """A launcher whose jobs are local processes. Pending jobs start only while some process is in `wait`."""

    starts_processes = True

    def check_arrays(self, arrays: Sequence[JobArray]) -> list[str]:
        return check_gpu_requests(arrays, len(list_visible_gpus()))

    def submit(self, folder: Path, arrays: Sequence[JobArray]) -> None:
        for array in arrays:
            make_submitit_folder(folder, array.resources)
        enqueue(folder, arrays, launcher="local")

    def find_active(self, folder: Path, array: JobArray) -> set[int]:
        has_driver = is_locked(jobs_folder(folder) / LOCK_FILE)
        states = ("running", "pending") if has_driver else ("running",)
        return {status.index for status in self.read_statuses(folder, [array]) if status.state in states}

    def cancel(self, folder: Path, arrays: Sequence[JobArray]) -> None:
        """Cancel pending jobs, ask running jobs to save a checkpoint, and kill those that take too long.

        Raises:
            ConfigError: A job is running on another host; nothing was cancelled.
        """
        job_statuses = self.read_statuses(folder, arrays)
        running = _select_running(job_statuses)
        pids = [_read_local_pid(folder, status) for status in running]
        pending = [status for status in job_statuses if status.state == "pending"]
        record_as_withdrawn(folder, pending, JobOutcome("cancelled", "cancelled"))
        for pid in pids:
            _send_signal(pid, signal.SIGTERM)
        deadline = time.monotonic() + STOP_SECONDS
        for status in running:
            paths = JobPaths(folder, status.array_name, status.index)
            while is_locked(paths.lock) and time.monotonic() < deadline:
                time.sleep(POLL_SECONDS)
            if is_locked(paths.lock):
                _send_signal(_read_local_pid(folder, status), signal.SIGKILL)

        signalled_jobs = {(status.array_name, status.index) for status in running}
        for updated in self.read_statuses(folder, arrays):
            if (updated.array_name, updated.index) in signalled_jobs and updated.state in ("stopped", "failed"):
                set_final_state(folder, updated, "cancelled", "cancelled")

    def detach(self, folder: Path) -> None:
        """Start a background driver for the jobs, and wait until a driver holds the lock or the new driver exits.

        Raises:
            CheckpointError: The folder cannot be locked.
        """
        # Test the lock here, so that an error reaches the user instead of the driver's log.
        test_lock = try_lock(jobs_folder(folder))
        if test_lock is not None:  # None is fine: another driver holds the lock
            test_lock.release()

        with (jobs_folder(folder) / "driver.log").open("ab") as log_file:
            driver = subprocess.Popen(
                [sys.executable, "-u", "-m", "llama_c4.launch.local", str(folder.resolve())],
                stdin=subprocess.DEVNULL,
                stdout=log_file,
                stderr=log_file,
                start_new_session=True,
            )

        # The next command counts the pending jobs as queued only once a driver holds the lock.
        while driver.poll() is None:
            is_held = is_locked(jobs_folder(folder) / LOCK_FILE)
            supports_locks = is_held is not None
            if is_held or not supports_locks:
                return
            time.sleep(POLL_SECONDS / 4)

    def wait(self, folder: Path, arrays: Sequence[JobArray], *, observer: StatusObserver | None = None) -> None:
        """Start jobs as devices become free, until no job is running and none can start.

        If several processes wait on the same folder, only the one that holds its lock starts jobs. The others monitor
        them, and take over if that process dies. A job that was stopped by a signal is not restarted until the user
        runs the command again.

        Raises:
            SystemExit: This process is in a SLURM job and got SIGTERM or SIGUSR2. Its jobs have saved their work.
        """
        queue = _Queue(folder, arrays)
        observer = observer or StatusLogger("local: ").update
        driver_lock = jobs_folder(folder) / LOCK_FILE
        lock: FolderLock | None = None
        try:
            with _stop_jobs_with_allocation(queue):
                while True:
                    if lock is None and not is_locked(driver_lock):
                        lock = try_lock(jobs_folder(folder))
                    watch = QueueWatch(queue.list_awaited_arrays())
                    job_statuses = self.read_statuses(folder, arrays) if lock is None else queue.start_ready_jobs()
                    observer(job_statuses)
                    if not queue.is_busy(job_statuses) and not _can_progress(arrays, job_statuses):
                        return
                    held_locks = [JobPaths(folder, s.array_name, s.index).lock for s in _select_running(job_statuses)]
                    if lock is None:
                        held_locks.append(driver_lock)
                    watch.sleep(held_locks, queue.has_exited_child)
        finally:
            if lock is not None:
                lock.release()


@contextmanager
def _stop_jobs_with_allocation(queue: _Queue) -> Iterator[None]:
    """In a SLURM job, pass a stop signal on to the jobs, and exit only after them.

    SLURM kills all processes of a job as soon as its script ends, so they could not save a checkpoint otherwise.
    """
    if not stops_jobs_on_signal():
        yield
        return
    with exit_on_stop_signal():
        try:
            yield
        except SystemExit:
            logger.info("stopping the running jobs at a checkpoint; the same command resumes them")
            queue.stop_children()
            raise


class _Queue:
    """Schedules the jobs of a folder, and tracks the processes that this driver started."""

    def __init__(self, folder: Path, arrays: Sequence[JobArray]) -> None:
        self._folder = folder
        self._arrays = arrays
        # (array name, job index) → (process, device)
        self._children: dict[tuple[str, int], tuple[subprocess.Popen[bytes], int]] = {}
        self._priorities = JobPriorities(folder, arrays)

        gpus = list_visible_gpus()
        gpus_per_job = max([array.resources.num_gpus or 1 for array in arrays], default=1)
        group_starts = range(0, len(gpus) - gpus_per_job + 1, gpus_per_job)  # leftover GPUs stay idle
        self._gpu_groups = [gpus[start : start + gpus_per_job] for start in group_starts]

        job_limits = [array.resources.slots for array in arrays if array.resources.slots is not None]
        self._num_devices = max(job_limits) if job_limits else max(1, len(self._gpu_groups))
        job_gib = max((array.resources.mem_gb or 0 for array in arrays), default=0)
        if job_gib:
            total_gib = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30
            self._num_devices = max(1, min(self._num_devices, int(total_gib / job_gib)))

    def is_busy(self, job_statuses: Sequence[JobStatus]) -> bool:
        """Check whether any job is running, including child processes that are still starting or not yet reaped."""
        return bool(self._children) or any(s.state == "running" for s in job_statuses)

    def has_exited_child(self) -> bool:
        return any(process.poll() is not None for process, _ in self._children.values())

    def stop_children(self) -> None:
        """Ask the jobs that this driver started to save a checkpoint, and wait until they have exited."""
        for process, _ in self._children.values():
            process.terminate()
        for process, _ in self._children.values():
            process.wait()

    def list_awaited_arrays(self) -> set[tuple[Path, str]]:
        """List the folder and name of each array, and of the other folders' arrays that its jobs wait for."""
        awaited = set()
        for array in self._arrays:
            awaited.add((self._folder, array.name))
            awaited.update((job.folder, array.name) for job in read_predecessors(self._folder, array.name).values())
        return awaited

    def start_ready_jobs(self) -> list[JobStatus]:
        """Assign free devices to the jobs whose dependencies are satisfied, and return the statuses before that."""
        self._reap_processes()
        job_statuses = self._cancel_blocked_jobs()
        free_devices = self._list_free_devices(job_statuses)
        if not free_devices:
            return job_statuses
        ready_jobs = self._list_ready_jobs(job_statuses)
        if self._num_devices > 1:  # on one device, every order takes the same time
            ready_jobs = self._priorities.sort(ready_jobs)
        arrays = {array.name: array for array in self._arrays}
        for job in ready_jobs:
            if not free_devices:
                break
            array = arrays[job.array_name]
            if not self._is_below_parallel_limit(array, job_statuses):
                continue
            if is_pending(JobPaths(self._folder, array.name, job.index)):  # unless it has just been withdrawn
                self._start(array, job.index, free_devices.pop(0))
        return job_statuses

    def _cancel_blocked_jobs(self) -> list[JobStatus]:
        """Cancel the jobs whose dependency has failed, and return the statuses of all jobs."""
        job_statuses = read_statuses(self._folder, self._arrays)
        for array in self._arrays:
            blocker = find_blocker(array, job_statuses)
            blocked_jobs = self._list_unstarted(array, job_statuses) if blocker else []
            for status in blocked_jobs:
                record_as_withdrawn(self._folder, [status], JobOutcome("cancelled", blocker))
            if blocked_jobs:
                job_statuses = read_statuses(self._folder, self._arrays)
        return job_statuses

    def _list_unstarted(self, array: JobArray, job_statuses: Sequence[JobStatus]) -> list[JobStatus]:
        pending_jobs = [s for s in job_statuses if s.array_name == array.name and s.state == "pending"]
        return [status for status in pending_jobs if (array.name, status.index) not in self._children]

    def _list_ready_jobs(self, job_statuses: Sequence[JobStatus]) -> list[JobStatus]:
        ready_jobs = []
        for array in self._arrays:
            unstarted_jobs = self._list_unstarted(array, job_statuses)
            if unstarted_jobs and is_ready(array, job_statuses):
                waiting = self._list_waiting(array, [s for s in job_statuses if s.array_name == array.name])
                ready_jobs += [status for status in unstarted_jobs if status.index not in waiting]
        return ready_jobs

    def _list_waiting(self, array: JobArray, array_statuses: Sequence[JobStatus]) -> set[int]:
        """List the jobs whose predecessor (see job_order.py) is running or will start."""
        predecessors = read_predecessors(self._folder, array.name)
        own_folder = self._folder.resolve()
        active = {JobRef(own_folder, s.index) for s in array_statuses if s.state in ("pending", "running")}
        other_folders = {job.folder for job in predecessors.values()} - {own_folder}
        for folder in other_folders:
            other_array = find_last_array(folder, array.name)
            if other_array is not None:
                active |= {JobRef(folder, index) for index in LocalCluster().find_active(folder, other_array)}
        return {index for index, job in predecessors.items() if job in active}

    def _reap_processes(self) -> None:
        """Reap exited processes. A job that died before writing a record is marked as failed, not restarted."""
        ended = {key: process for key, (process, _) in self._children.items() if process.poll() is not None}
        if not ended:
            return
        for status in read_statuses(self._folder, self._arrays):
            process = ended.get((status.array_name, status.index))
            if process is None:
                continue
            _, device = self._children.pop((status.array_name, status.index))
            paths = JobPaths(self._folder, status.array_name, status.index)
            record = read_record(paths)  # a job that began and was then resubmitted is also pending, so compare pids
            has_begun = record is not None and record.pid == process.pid
            if process.returncode and status.state == "pending" and not has_begun:
                gpus = ",".join(self._get_gpus(device))
                reason = name_machine(f"exit code {process.returncode} during startup", socket.gethostname(), gpus)
                record_as_withdrawn(self._folder, [status], JobOutcome("failed", f"{reason}; see {paths.log}"))

    def _get_gpus(self, device: int) -> list[str]:
        if not self._gpu_groups:
            return []
        return self._gpu_groups[device % len(self._gpu_groups)]

    def _is_below_parallel_limit(self, array: JobArray, job_statuses: Sequence[JobStatus]) -> bool:
        running = {status.index for status in _select_running(job_statuses) if status.array_name == array.name}
        running |= {index for name, index in self._children if name == array.name}
        return array.resources.parallel is None or len(running) < array.resources.parallel

    def _list_free_devices(self, job_statuses: Sequence[JobStatus]) -> list[int]:
        records = [read_record(JobPaths(self._folder, s.array_name, s.index)) for s in _select_running(job_statuses)]
        busy = {record.device for record in records if record is not None}
        busy |= {device for _, device in self._children.values()}
        return [device for device in range(self._num_devices) if device not in busy]

    def _start(self, array: JobArray, index: int, device: int) -> None:
        paths = JobPaths(self._folder, array.name, index)
        submission = find_latest_submission(read_manifest(self._folder), array.name, index)
        assert submission is not None
        python = [sys.executable, *list_python_arguments(self._folder, array.name, index)]
        command = [*python, "-u", "-m", "llama_c4.launch.entry", str(self._folder.resolve()), array.name]
        if array.resources.submitit_folder is not None:
            link_dir = locate_submitit_folder(self._folder, array.resources)
            streams = ["out"] if array.resources.stderr_to_stdout else ["out", "err"]
            for stream in streams:
                with suppress(FileExistsError):
                    (link_dir / f"{submission.name}_{index}_log.{stream}").symlink_to(paths.log.resolve())
        with paths.log.open("ab") as log_file:
            process = subprocess.Popen(
                [*command, str(index), "--device", str(device)],
                stdin=subprocess.DEVNULL,
                stdout=log_file,
                stderr=log_file,
                cwd=submission.cwd,
                env=self._build_environment(array, device),
                start_new_session=True,
            )
        self._children[array.name, index] = process, device

    def _build_environment(self, array: JobArray, device: int) -> dict[str, str]:
        temporary_caches = find_temporary_cache_variables(os.environ)
        environment = {name: value for name, value in os.environ.items() if name not in temporary_caches}
        environment |= build_job_environment(array.resources)
        if gpus := self._get_gpus(device):
            environment |= build_gpu_environment(gpus)
        environment[LOCAL_GPUS_VARIABLE] = str(array.resources.num_gpus or 0)
        job_cores = (array.resources.cpus or 0) * array.resources.num_tasks  # the ranks divide them
        limit_threads(job_cores or max(1, count_usable_cores() // self._num_devices), environment)
        return environment


def _select_running(job_statuses: Sequence[JobStatus]) -> list[JobStatus]:
    return [status for status in job_statuses if status.state == "running"]


def _can_progress(arrays: Sequence[JobArray], job_statuses: Sequence[JobStatus]) -> bool:
    """Check whether any pending job is ready to start, or to be cancelled because of a failed dependency."""
    pending_arrays = {s.array_name for s in job_statuses if s.state == "pending"}
    return any(
        array.name in pending_arrays and (is_ready(array, job_statuses) or find_blocker(array, job_statuses))
        for array in arrays
    )


def _read_local_pid(folder: Path, status: JobStatus) -> int | None:
    """Return the pid of a running job, or None if the job has not recorded it yet or it is not the job's.

    Raises:
        ConfigError: The job runs on another host, so its pid may belong to an unrelated process here.
    """
    paths = JobPaths(folder, status.array_name, status.index)
    record = read_record(paths)
    if record is None or record.state != "running":  # the pid of an earlier attempt may have been reused
        return None
    if record.host != socket.gethostname():
        raise ConfigError(
            f"{folder}: job {status.label} is running on host {record.host} "
            f"(pid {record.pid}), but this is {socket.gethostname()}. Run the same command on {record.host}."
        )
    return record.pid if is_held_by(paths.lock, record.pid) else None


def _send_signal(pid: int | None, signal_number: signal.Signals) -> None:
    if pid is not None:
        with suppress(ProcessLookupError):
            os.kill(pid, signal_number)


def main(argv: Sequence[str]) -> None:
    """Run the jobs of a folder to completion."""
    folder = Path(argv[0])
    LocalCluster().wait(folder, list_submitted_arrays(read_manifest(folder)))


if __name__ == "__main__":
    main(sys.argv[1:])
