"""Find the uncommitted edits of llama_c4 that have trained a run, over all of its attempts. Does not import torch."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from itertools import combinations
from pathlib import Path
from typing import NamedTuple

from llama_c4.runtime.code_version import MODULES_HASH_KEY
from llama_c4.runtime.package_diff import DIFF_FILE, list_differing_files, read_recorded_diff
from llama_c4.storage.checkpoint.paths import ENVIRONMENT_FILE, LINEAGE_FILE
from llama_c4.storage.metrics.records import Record, read_json, read_lines

_DIFF_HASH_KEY = "diff_hash"


class PackageState(NamedTuple):
    """The package's hash, which is None if an earlier version did not record it, and its uncommitted diff."""

    modules_hash: str | None
    diff: str


def build_package_digests(modules_hash: str, diff: str) -> dict[str, str]:
    """Build the fields of lineage.jsonl that identify an attempt's state. The diff itself may be private."""
    return {MODULES_HASH_KEY: modules_hash, _DIFF_HASH_KEY: _hash_diff(diff)}


def list_differing_edits(states: Iterable[PackageState]) -> list[str]:
    """List the modules whose uncommitted edits differ between any two states.

    Committing an edit changes only the diff, and another commit or version changes only the hash. Neither counts.
    """
    names: set[str] = set()
    for first, second in combinations(set(states), 2):
        if first.modules_hash != second.modules_hash:
            names.update(list_differing_files(first.diff, second.diff))
    return sorted(names)


def read_package_states(run_dir: Path) -> list[PackageState]:
    """Read the known states of a run's latest attempt, and of the earlier attempts whose work it has kept."""
    states = [_read_earlier_state(run_dir, attempt) for attempt in _list_earlier_attempts(run_dir)]
    states.append(_read_latest_state(run_dir))
    return [state for state in dict.fromkeys(states) if state is not None]


def _list_earlier_attempts(run_dir: Path) -> list[Record]:
    """List the attempts before the latest, except those whose work a later attempt has repeated."""
    lineage = read_lines(run_dir / LINEAGE_FILE, [])
    attempts = [line for line in lineage if "code_version" in line and isinstance(line.get("sequences"), int)]
    kept = attempts[-1:]
    for attempt in reversed(attempts):
        if attempt["sequences"] < kept[0]["sequences"]:  # a checkpoint can also hold a part of an update
            kept.insert(0, attempt)
    return kept[:-1]


def _read_earlier_state(run_dir: Path, attempt: Record) -> PackageState | None:
    if _DIFF_HASH_KEY not in attempt:  # only whether there were edits is known
        return None if "changed" in str(attempt["code_version"]) else PackageState(None, "")
    for path in run_dir.glob(f"{DIFF_FILE}*"):
        diff = read_recorded_diff(run_dir, path.name)
        if diff is not None and _hash_diff(diff) == attempt[_DIFF_HASH_KEY]:
            return PackageState(str(attempt.get(MODULES_HASH_KEY)), diff)
    return None


def _read_latest_state(run_dir: Path) -> PackageState | None:
    environment = read_json(run_dir / ENVIRONMENT_FILE, [])
    if environment.get(MODULES_HASH_KEY) is None:
        return None
    diff = read_recorded_diff(run_dir)
    if diff is None:  # versions before 0.13 recorded only whether there were edits
        git = environment.get("git")
        if git and git.get("dirty") is not False:
            return None
    return PackageState(str(environment[MODULES_HASH_KEY]), diff or "")


def _hash_diff(diff: str) -> str:
    return hashlib.sha256(diff.encode()).hexdigest()[:12]
