"""The cluster `debug`: every slot in this process, one after another, in the order of the stages.

For toys, and to see with a debugger what a job does.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from llama_c4.launch.file_queue import end_without_start, enqueue, statuses
from llama_c4.launch.job import begin, perform
from llama_c4.launch.paths import SlotPlace
from llama_c4.launch.stages import SlotStatus, Stage, Tell, hindrance, is_ready, silent


class DebugCluster:
    """Runs slots while `wait` is called; see `llama_c4.launch.stages.Cluster`."""

    is_here = True

    def refusals(self, stages: Sequence[Stage]) -> list[str]:
        return []

    def submit(self, folder: Path, stages: Sequence[Stage]) -> None:
        enqueue(folder, stages, cluster="debug", is_alive=_is_alive)

    def statuses(self, folder: Path, stages: Sequence[Stage]) -> list[SlotStatus]:
        return statuses(folder, stages, is_alive=_is_alive)

    def find_active(self, folder: Path, stage: Stage) -> set[int]:
        return set()

    def cancel(self, folder: Path, stages: Sequence[Stage]) -> None:
        """Slots that wait are not started; one that runs is ended where it runs, with Ctrl-C."""
        for status in self.statuses(folder, stages):
            if status.state == "pending":
                end_without_start(folder, status, "cancelled", "cancelled")

    def leave(self, folder: Path) -> None:
        """Nothing can go on; no setting asks for it."""

    def wait(self, folder: Path, stages: Sequence[Stage], *, tell: Tell = silent) -> None:
        """Run what is ready.

        Raises:
            SystemExit: A signal stopped a run; the same command goes on.
        """
        for stage in stages:
            for status in self.statuses(folder, [stage]):
                if status.state != "pending":
                    continue
                now = self.statuses(folder, stages)
                hindered = hindrance(stage, now)
                if hindered:
                    end_without_start(folder, status, "cancelled", hindered)
                elif is_ready(stage, now):
                    tell(f"{stage.name} {status.slot} starts")
                    self._run(folder, status)

    def _run(self, folder: Path, status: SlotStatus) -> None:
        start = begin(folder, status.stage, status.slot, job=None)
        ending = perform(start)
        start.write(ending)
        if ending.state == "stopped":
            raise SystemExit(ending.code)


def _is_alive(place: SlotPlace) -> bool:
    return False  # what runs here has ended before anybody can ask
