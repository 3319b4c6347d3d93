"""Write and query the state of submitted jobs."""

from pathlib import Path

from llama_c4.launch.manifest import read_manifest
from llama_c4.launch.paths import JobPaths, JobRecord, write_record
from llama_c4.runtime.outcome import JobState
from tests.launch.slurm.cluster import TestCluster


def partition(slurm: TestCluster, folder: Path, number: int) -> str:
    job = read_manifest(folder)[number].job or ""
    return slurm.run("scontrol", "--oneliner", "show", "job", job).stdout.partition(" Partition=")[2].split()[0]


def record(folder: Path, array_name: str, index: int, state: JobState, *, host: str = "") -> None:
    """Write a job's record for its latest submission."""
    name = next(s.name for s in reversed(read_manifest(folder)) if index in s.indices and s.array.name == array_name)
    job_record = JobRecord(state=state, submission=name, attempts=1, job="1", host=host)
    write_record(JobPaths(folder, array_name, index), job_record)


def row(folder: Path, job: str, state: str, reason: str = "None", *, number: int = 0) -> str:
    return f"{job}|{state}|{reason}|{read_manifest(folder)[number].name}\n"
