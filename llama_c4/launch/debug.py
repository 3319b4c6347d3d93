"""The `debug` launcher: run all jobs in order in this process, for toy runs or under a debugger."""

from collections.abc import Sequence
from contextlib import nullcontext
from pathlib import Path

from llama_c4.launch.allocation import check_gpu_requests, list_visible_gpus
from llama_c4.launch.file_queue import FileQueueCluster, enqueue, record_as_withdrawn
from llama_c4.launch.job_arrays import JobArray, JobStatus, StatusObserver, find_blocker, is_ready
from llama_c4.launch.paths import JobPaths, jobs_folder
from llama_c4.log import get_logger
from llama_c4.runtime.folder_lock import try_lock
from llama_c4.runtime.outcome import JobOutcome
from llama_c4.runtime.stop_signals import exit_on_stop_signal
lazy from llama_c4.launch.job import begin, import_launch_code, run_job_function

logger = get_logger(__name__)


class DebugCluster(FileQueueCluster):
    """A `Cluster` that runs its jobs inside `wait`."""

    starts_processes = False

    def check_arrays(self, arrays: Sequence[JobArray]) -> list[str]:
        """Check the GPU requests. Without any GPU, the ranks of a job that requests some run on the CPU."""
        num_gpus = len(list_visible_gpus())
        return check_gpu_requests(arrays, num_gpus) if num_gpus else []

    def submit(self, folder: Path, arrays: Sequence[JobArray]) -> None:
        enqueue(folder, arrays, launcher="debug")

    def find_active(self, folder: Path, array: JobArray) -> set[int]:
        return set()

    def cancel(self, folder: Path, arrays: Sequence[JobArray]) -> None:
        """Cancel the pending jobs. A running job stops when the process that runs it gets a signal."""
        pending = [status for status in self.read_statuses(folder, arrays) if status.state == "pending"]
        record_as_withdrawn(folder, pending, JobOutcome("cancelled", "cancelled"))

    def detach(self, folder: Path) -> None:
        """Do nothing: jobs cannot outlive this process, and this launcher has no `detach` setting."""

    @exit_on_stop_signal()
    def wait(self, folder: Path, arrays: Sequence[JobArray], *, observer: StatusObserver | None = None) -> None:
        """Run the jobs whose dependencies are satisfied.

        Raises:
            SystemExit: A signal stopped the jobs. The same command resumes them.
        """
        with try_lock(jobs_folder(folder)) or nullcontext():  # shows `status` that the pending jobs will start
            for array in arrays:
                for status in self.read_statuses(folder, [array]):
                    if status.state != "pending":
                        continue
                    all_statuses = self.read_statuses(folder, arrays)
                    if blocker := find_blocker(array, all_statuses):
                        record_as_withdrawn(folder, [status], JobOutcome("cancelled", blocker))
                    elif is_ready(array, all_statuses):
                        if observer is None:
                            logger.info(f"starting {status.label}")
                        else:
                            observer(all_statuses)
                        self._run(folder, status)
        if observer is not None:
            observer(self.read_statuses(folder, arrays))

    def _run(self, folder: Path, status: JobStatus) -> None:
        paths = JobPaths(folder, status.array_name, status.index)
        if (lock := try_lock(paths.lock.parent, paths.lock.name)) is None:
            return  # another command has just started this job
        with lock:
            import_launch_code()
            attempt = begin(folder, status.array_name, status.index, job=None)
            result = run_job_function(paths, attempt.submission)
            attempt.write_result(result)
        if result.state == "stopped":
            raise SystemExit(result.exit_code)
