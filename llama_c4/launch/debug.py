"""The `debug` launcher: run all jobs sequentially in this process, in stage order.

A stage is a job array, and a slot is a job's index in it. Use this launcher for toy runs, or to step through a job with
a debugger.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from llama_c4.launch.allocation import check_gpu_requests, list_visible_gpus
from llama_c4.launch.file_queue import end_pending_job, enqueue, read_statuses
from llama_c4.launch.job import begin, run_job_function
from llama_c4.launch.paths import SlotPaths
from llama_c4.launch.stages import SlotStatus, Stage, find_blocker, is_ready
from llama_c4.log import get_logger

logger = get_logger(__name__)


class DebugCluster:
    """A `Cluster` (launcher with a job queue) that runs its jobs inside `wait`."""

    is_local = True

    def check_stages(self, stages: Sequence[Stage]) -> list[str]:
        """Check the GPU requests. Without any GPU, the ranks of a job that requests some run on the CPU."""
        num_gpus = len(list_visible_gpus())
        return check_gpu_requests(stages, num_gpus) if num_gpus else []

    def submit(self, folder: Path, stages: Sequence[Stage]) -> None:
        enqueue(folder, stages, cluster="debug", is_alive=_is_alive)

    def read_statuses(self, folder: Path, stages: Sequence[Stage]) -> list[SlotStatus]:
        return read_statuses(folder, stages, is_alive=_is_alive)

    def find_active(self, folder: Path, stage: Stage) -> set[int]:
        return set()

    def cancel(self, folder: Path, stages: Sequence[Stage]) -> None:
        """Cancel the pending jobs. A running job must be stopped with Ctrl-C in the process that runs it."""
        for status in self.read_statuses(folder, stages):
            if status.state == "pending":
                end_pending_job(folder, status, "cancelled", "cancelled")

    def detach(self, folder: Path) -> None:
        """Do nothing: jobs cannot outlive this process, and this launcher has no `detach` setting."""

    def wait(self, folder: Path, stages: Sequence[Stage], *, log_prefix: str = "") -> None:
        """Run the jobs whose dependencies are satisfied.

        Raises:
            SystemExit: A signal stopped a run. The same command resumes it.
        """
        for stage in stages:
            for status in self.read_statuses(folder, [stage]):
                if status.state != "pending":
                    continue
                all_statuses = self.read_statuses(folder, stages)
                blocker = find_blocker(stage, all_statuses)  # why a failed dependency blocks the stage, if one does
                if blocker:
                    end_pending_job(folder, status, "cancelled", blocker)
                elif is_ready(stage, all_statuses):
                    logger.info(f"{log_prefix}starting {stage.name} {status.slot}")
                    self._run(folder, status)

    def _run(self, folder: Path, status: SlotStatus) -> None:
        attempt = begin(folder, status.stage, status.slot, job=None)
        result = run_job_function(attempt.paths, attempt.submission)
        attempt.write_result(result)
        if result.state == "stopped":
            raise SystemExit(result.exit_code)


def _is_alive(paths: SlotPaths) -> bool:
    return False  # jobs run synchronously, so none is running when this is called
