"""The command `llama-c4 jobs`: how the jobs of a folder stand, whatever cluster they are on, and their end."""

from __future__ import annotations

from pathlib import Path

from llama_c4.config.errors import CheckpointError
from llama_c4.config.formatting import counted
from llama_c4.launch.clusters import cluster_named
from llama_c4.launch.manifest import read_manifest, stages_of
from llama_c4.launch.monitor import summary
from llama_c4.launch.paths import MANIFEST, SlotPlace
from llama_c4.launch.stages import Cluster, Stage


def show_all(outputs: Path) -> int:
    """Print a line for every folder with jobs, those of the latest submission last."""
    manifests = _find_manifests(outputs)
    if not manifests:
        print(f"no folder in {outputs} has jobs")
    for manifest in manifests:
        cluster, stages = _of_folder(manifest.parent)
        print(f"{manifest.parent}\t{summary(cluster.statuses(manifest.parent, stages))}", flush=True)
    return 0


def show_jobs(folder: Path) -> int:
    """Print a line for every job, and a summary; for an output directory, list the job folders below it."""
    if not (folder / MANIFEST).exists() and _find_manifests(folder):
        return show_all(folder)
    cluster, stages = _of_folder(folder)
    found = cluster.statuses(folder, stages)
    for status in found:
        log = SlotPlace(folder, status.stage, status.slot).log
        words = [f"{status.stage} {status.slot}", status.job or "-", status.state, counted(status.starts, "start")]
        print("\t".join([*words, str(log), status.reason.partition("\n")[0]]))
    print(summary(found))
    return 0


def cancel_jobs(folder: Path) -> int:
    """End all jobs that have not ended."""
    cluster, stages = _of_folder(folder)
    cluster.cancel(folder, stages)
    found = cluster.statuses(folder, stages)
    is_busy = any(status.state == "running" for status in found)
    print(f"{summary(found)}{'; what runs was told to save its state and end' if is_busy else ''}")
    return 0


def _find_manifests(directory: Path) -> list[Path]:
    """List the manifest of each job folder below a directory once, oldest first."""
    found: dict[Path, Path] = {}
    # `**` does not follow links, such as an outputs/sweeps that points to another disk.
    for pattern in ("**", "*/*"):
        for path in directory.glob(f"{pattern}/{MANIFEST}"):
            if path.parent != directory and (path.parent / "stages").is_dir():
                found.setdefault(path.resolve(), path)
    return sorted(found.values(), key=lambda path: path.stat().st_mtime)


def _of_folder(folder: Path) -> tuple[Cluster, list[Stage]]:
    known = read_manifest(folder)
    if not known:
        raise CheckpointError(f"{folder} has no {MANIFEST} with jobs; `llama-c4 jobs [DIR]` lists the job folders")
    return cluster_named(known[-1].cluster), stages_of(known)
