"""The order of an array's jobs: an entry of plan.json may name, as `after`, one job that should end before it starts.

The order only saves work. A job starts when its predecessor has ended in any state, or is not queued at all.
"""

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from llama_c4.config.errors import CheckpointError
from llama_c4.launch.job_arrays import JobArray
from llama_c4.launch.manifest import read_manifest
from llama_c4.launch.paths import plan_file
from llama_c4.runtime.atomic_io import read_json


@dataclass(frozen=True)
class JobRef:
    """A job, given by its resolved job folder and its index in the array. Related arrays have the same name."""

    folder: Path
    index: int

    def to_json(self, own_folder: Path) -> dict[str, Any]:
        """Convert to the value of `after` in the plan.json of `own_folder`."""
        return {"folder": os.path.relpath(self.folder, own_folder.resolve()), "slot": self.index}


def read_predecessors(folder: Path, array_name: str) -> dict[int, JobRef]:
    """Map each job of an array to the job that it waits for, if any."""
    try:
        runs = read_json(plan_file(folder, array_name))["runs"]
        predecessors = {}
        for index, run in enumerate(runs):
            if isinstance(run, dict) and "after" in run:
                job_folder = (folder / run["after"]["folder"]).resolve()
                predecessors[index] = JobRef(job_folder, int(run["after"]["slot"]))
        return predecessors
    except CheckpointError, KeyError, TypeError, ValueError:  # the jobs report a missing or corrupt plan
        return {}


def find_last_array(folder: Path, name: str) -> JobArray | None:
    """Return an array of another job folder as it was last submitted, or None if the folder is gone or corrupt."""
    try:
        submissions = read_manifest(folder)
    except CheckpointError:
        return None
    for submission in reversed(submissions):
        if submission.array.name == name:
            return submission.array
    return None


def split_into_waves(
    folder: Path, indices: Sequence[int], predecessors: Mapping[int, JobRef], *, separate_last: bool = False
) -> list[list[int]]:
    """Group jobs so that each comes in a later group than its predecessor.

    If jobs 1 and 2 wait for job 0, and job 3 for job 1, the groups are `[[0], [1, 2], [3]]`.

    Args:
        separate_last: Give the jobs that nothing waits for groups of their own, so that they delay no other job.
    """
    own_folder = folder.resolve()
    awaited = set(predecessors.values())
    waves: dict[tuple[int, bool], list[int]] = {}
    for index in indices:
        job = JobRef(own_folder, index)
        is_last = separate_last and job not in awaited
        depth = 0  # bounded, in case a corrupt plan has a cycle
        while job.folder == own_folder and job.index in predecessors and depth <= len(predecessors):
            job = predecessors[job.index]
            depth += 1
        waves.setdefault((depth, is_last), []).append(index)
    return [waves[key] for key in sorted(waves)]
