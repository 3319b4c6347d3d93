"""The order in which the local launcher starts the jobs that are ready, so that all of them end early.

The job with the longest chain of jobs waiting for it is first, such as a round of a study's search. Among equals, the
largest run is first, so that it does not train on one GPU at the end while the others are idle. These are the
critical-path and longest-processing-time rules of list scheduling. A chain is counted in jobs, because the runs of
later arrays are not chosen yet.
"""

from collections import Counter
from collections.abc import Sequence
from pathlib import Path

from llama_c4.config.errors import UserError
from llama_c4.config.stored import load_config
from llama_c4.launch.file_queue import list_planned_configs
from llama_c4.launch.job_arrays import JobArray, JobStatus
from llama_c4.launch.job_order import JobRef, read_predecessors
from llama_c4.launch.tasks import measure_size


class JobPriorities:
    """Sorts the jobs of a folder. It reads each run's config only once."""

    def __init__(self, folder: Path, arrays: Sequence[JobArray]) -> None:
        self._folder = folder
        self._array_chains = _measure_array_chains(arrays)
        self._costs: dict[Path, int] = {}

    def sort(self, jobs: Sequence[JobStatus]) -> list[JobStatus]:
        """Return the jobs in the order in which they should start. Equal jobs keep their order."""
        array_names = {job.array_name for job in jobs}
        config_files = {name: list_planned_configs(self._folder, name) for name in array_names}
        job_chains = {name: _measure_job_chains(self._folder, name) for name in array_names}

        def compute_priority(job: JobStatus) -> tuple[int, int]:
            chain = self._array_chains[job.array_name] + job_chains[job.array_name][job.index]
            files = config_files[job.array_name]
            cost = self._read_cost(files[job.index]) if job.index < len(files) else 0
            return chain, cost

        return sorted(jobs, key=compute_priority, reverse=True)

    def _read_cost(self, config_file: Path) -> int:
        """Return a run's tokens times its parameters, which is proportional to its FLOPs."""
        if config_file not in self._costs:
            try:
                tokens, parameters = measure_size(load_config(config_file))
            except UserError:  # the job reports its invalid config
                return 0
            self._costs[config_file] = tokens * parameters
        return self._costs[config_file]


def _measure_array_chains(arrays: Sequence[JobArray]) -> Counter[str]:
    """Map each array to the length of the longest chain of arrays that wait for it."""
    lengths = Counter[str]()
    for array in reversed(arrays):  # each array comes after its dependencies
        for name in array.after:
            lengths[name] = max(lengths[name], lengths[array.name] + 1)
    return lengths


def _measure_job_chains(folder: Path, array_name: str) -> Counter[int]:
    """Map each job to the length of the longest chain of its array's jobs that wait for it; see job_order.py."""
    own_folder = folder.resolve()
    predecessors = read_predecessors(folder, array_name)
    lengths = Counter[int]()
    for index in predecessors:
        job = JobRef(own_folder, index)
        for length in range(1, len(predecessors) + 1):  # bounded, in case a corrupt plan has a cycle
            predecessor = predecessors.get(job.index)
            if predecessor is None or predecessor.folder != own_folder:
                break
            job = predecessor
            lengths[job.index] = max(lengths[job.index], length)
    return lengths
