"""The `llama-c4 jobs` command: show or cancel the jobs of a folder, for any launcher."""

from __future__ import annotations

from pathlib import Path

from llama_c4.config.errors import CheckpointError
from llama_c4.config.formatting import format_count
from llama_c4.launch.clusters import load_cluster
from llama_c4.launch.manifest import list_submitted_stages, read_manifest
from llama_c4.launch.monitor import summarize_states
from llama_c4.launch.paths import JOB_MANIFEST_FILE, SlotPaths
from llama_c4.launch.stages import Cluster, Stage


def show_all(outputs: Path) -> int:
    """Print one summary line per job folder below `outputs`, with the most recently submitted last."""
    manifests = _find_manifests(outputs)
    if not manifests:
        print(f"no job folders in {outputs}")
    for manifest in manifests:
        cluster, stages = _load_job_folder(manifest.parent)
        print(f"{manifest.parent}\t{summarize_states(cluster.read_statuses(manifest.parent, stages))}", flush=True)
    return 0


def show_jobs(folder: Path) -> int:
    """Print one line per job and a summary. If `folder` only contains job folders, summarize each of them instead."""
    if not (folder / JOB_MANIFEST_FILE).exists() and _find_manifests(folder):
        return show_all(folder)
    cluster, stages = _load_job_folder(folder)
    statuses = cluster.read_statuses(folder, stages)
    for status in statuses:
        log_path = SlotPaths(folder, status.stage, status.slot).log
        columns = [
            f"{status.stage} {status.slot}",  # the job array and the job's index in it
            status.job or "-",
            status.state,
            format_count(status.starts, "attempt"),
        ]
        print("\t".join([*columns, str(log_path), status.reason.partition("\n")[0]]))
    print(summarize_states(statuses))
    return 0


def cancel_jobs(folder: Path) -> int:
    """Cancel all pending and running jobs."""
    cluster, stages = _load_job_folder(folder)
    cluster.cancel(folder, stages)
    statuses = cluster.read_statuses(folder, stages)
    is_busy = any(status.state == "running" for status in statuses)
    print(f"{summarize_states(statuses)}{'; running jobs were asked to save a checkpoint and exit' if is_busy else ''}")
    return 0


def _find_manifests(directory: Path) -> list[Path]:
    """List the submission log of each job folder below a directory once, oldest first."""
    manifests: dict[Path, Path] = {}
    # `**` does not follow links, such as an outputs/sweeps that points to another disk.
    for pattern in ("**", "*/*"):
        for path in directory.glob(f"{pattern}/{JOB_MANIFEST_FILE}"):
            if path.parent != directory and (path.parent / "stages").is_dir():
                manifests.setdefault(path.resolve(), path)
    return sorted(manifests.values(), key=lambda path: path.stat().st_mtime)


def _load_job_folder(folder: Path) -> tuple[Cluster, list[Stage]]:
    submissions = read_manifest(folder)
    if not submissions:
        raise CheckpointError(
            f"{folder} has no jobs ({JOB_MANIFEST_FILE} is missing or empty). "
            f"List job folders with `llama-c4 jobs [DIR]`."
        )
    return load_cluster(submissions[-1].cluster), list_submitted_stages(submissions)
