"""Compare the communication of decentralized runs with that of their synchronous baseline.

A synchronous run in one process sends nothing, and on several ranks its traffic depends on their number. Next to
decentralized runs, it therefore counts as data parallelism among as many workers as those runs have.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import chain
from statistics import fmean

from llama_c4.results.runs.run_summary import Metrics, RunSummary
from llama_c4.runtime.distributed.traffic import count_all_reduce_bytes
from llama_c4.storage.metrics.records import Record


@dataclass(frozen=True)
class ArmBytes:
    """The communication of the arms of a study.

    Attributes:
        bytes_sent: Arm → bytes per worker in a whole run, averaged over its finished runs. None if that is unknown.
        note: A sentence on how synchronous arms are counted, or "" if there are none.
    """

    bytes_sent: dict[str, float | None]
    note: str


def count_arm_bytes(arms: Mapping[str, Sequence[RunSummary]]) -> ArmBytes | None:
    """Count the bytes that each arm sends, from its runs at one model size. Return None if no arm's workers mix."""
    all_runs = list(chain.from_iterable(arms.values()))
    worker_counts = _list_worker_counts(all_runs)
    if not worker_counts:
        return None
    bytes_sent: dict[str, float | None] = {}
    for name, runs in arms.items():
        finished = [run for run in runs if run.result.get("status") == "finished"]
        totals = [_count_bytes(run, run.result, min(worker_counts)) for run in finished]
        known = [total for total in totals if total is not None]
        bytes_sent[name] = fmean(known) if known else None
    note = _describe_baseline(worker_counts) if any(map(_is_synchronous, all_runs)) else ""
    return ArmBytes(bytes_sent, note)


def add_baseline_bytes(runs: Sequence[RunSummary]) -> tuple[list[RunSummary], list[str]]:
    """Set `bytes_sent` in copies of the synchronous runs, if other runs mix. Also return the notes for a figure."""
    worker_counts = _list_worker_counts(runs)
    if not worker_counts or not any(map(_is_synchronous, runs)):
        return list(runs), []
    num_workers = min(worker_counts)
    counted = []
    for run in runs:
        if _is_synchronous(run):
            records = [{**record, "bytes_sent": _count_bytes(run, record, num_workers)} for record in run.records]
            run = replace(run, metrics=Metrics.from_records(records))
        counted.append(run)
    return counted, [_describe_baseline(worker_counts)]


def _is_synchronous(run: RunSummary) -> bool:
    return run.settings.get("topology.name") == "sync"


def _list_worker_counts(runs: Sequence[RunSummary]) -> set[int]:
    """List the numbers of workers of the runs that mix."""
    mixing = [run for run in runs if run.settings.get("topology.name") != "identity"]
    return {run.settings.get("topology.num_workers", 1) for run in mixing} - {1}


def _count_bytes(run: RunSummary, record: Record, num_workers: int) -> float | None:
    """Count the bytes that a worker has sent up to a record. Return None if the run lacks the numbers for that."""
    if run.settings.get("topology.name") == "identity":
        return 0
    if not _is_synchronous(run):
        return record.get("bytes_sent")
    num_updates: int | None = record.get("update")
    if run.num_parameters is None or num_updates is None:
        return None
    bytes_per_value = 8 if run.settings.get("runtime.precision") == "float64" else 4
    bytes_per_update = count_all_reduce_bytes(run.num_parameters * bytes_per_value, num_workers)
    return round(num_updates * run.passes_per_update * bytes_per_update)


def _describe_baseline(worker_counts: set[int]) -> str:
    note = (
        f"Synchronous training counts as one all-reduce of the gradient per update among {min(worker_counts)} workers"
    )
    if len(worker_counts) > 1:
        note += ", the fewest of the decentralized runs"
    return f"{note}."
