"""Store the baselines and changes that `llama-c4 trial` has tested.

The history is `trials.json`, in the parent folder of the baseline and the changes. Runs are identified by id, so
folders may be moved, renamed or reused.
"""

import math
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Any

from pydantic import BeforeValidator, TypeAdapter, ValidationError, with_config

from llama_c4.config.errors import CheckpointError
from llama_c4.results.json_keys import json_key, to_json
from llama_c4.results.stats.legacy_sequential_test import FAMILY_WISE_ALPHA, MAX_CHANGES, LegacyRule, Verdict
from llama_c4.results.stats.sequential_test import SequentialRule
from llama_c4.runtime.atomic_io import read_json, write_json
from llama_c4.runtime.file_lookup import exists
from llama_c4.runtime.folder_lock import FolderBusyError, FolderLock

HISTORY_FILE = "trials.json"


def _restore_infinity(rule: Any) -> Any:
    """Convert a stored rule's `"freedom": null` to infinite degrees of freedom, which JSON cannot represent."""
    if isinstance(rule, dict) and "freedom" in rule and rule["freedom"] is None:
        return rule | {"freedom": math.inf}
    return rule


@dataclass(frozen=True)
class BaselineRecord:
    """A snapshot of a baseline and its decision rule, taken when the first change was tested against it.

    Attributes:
        given_sd_and_df: The standard deviation across seeds and its degrees of freedom, as passed to `trial`. Each is
            None if it was not given or is infinite.
        rule: The sequential test that decides whether to keep a change.
        detectable_gains: The loss improvement that is detected with about 50% power, in nats per token, as [with
            `rule`, with more runs].
    """

    folder: str = field(metadata=json_key("baseline"))
    run_ids: list[str] = field(metadata=json_key("runs"))
    given_sd_and_df: list[float | None] = field(metadata=json_key("asked"))
    rule: Annotated[LegacyRule | SequentialRule, BeforeValidator(_restore_infinity)]
    detectable_gains: list[float] = field(metadata=json_key("limits"))


@dataclass
class ChangeRecord:
    """A tested change.

    Attributes:
        baseline_index: Index of its baseline in `TrialHistory.baselines`.
        losses: Run id → final loss, in the order of analysis; None if the run diverged.
    """

    folder: str = field(metadata=json_key("change"))
    baseline_index: int = field(metadata=json_key("against"))
    losses: dict[str, float | None]
    verdict: Verdict


@with_config({"extra": "forbid"})  # also distinguishes the two rule types by their fields
@dataclass
class TrialHistory:
    """All baselines and changes that were tested in one folder."""

    baselines: list[BaselineRecord] = field(metadata=json_key("against"))
    changes: list[ChangeRecord]

    def find(self, baseline_run_ids: set[str], change_run_ids: set[str]) -> ChangeRecord | None:
        """Find the record of a change by its run ids and its baseline's. Runs added since then are allowed."""
        for record in self.changes:
            baseline = self.baselines[record.baseline_index]
            if baseline_run_ids.issuperset(baseline.run_ids) and change_run_ids.issuperset(record.losses):
                return record
        return None

    def remaining_budget(self) -> tuple[int, float]:
        """Return how many more changes may be tested, and how much of the family-wise error rate is unspent."""
        baseline_indices = [record.baseline_index for record in self.changes]
        spent_risks = []
        for index, baseline in enumerate(self.baselines):
            num_changes = baseline_indices.count(index)
            spent_risks.append(baseline.rule.risk_spent(num_changes))
        return MAX_CHANGES - len(self.changes), FAMILY_WISE_ALPHA - math.fsum(spent_risks)


@contextmanager
def open_history(folder: Path) -> Iterator[TrialHistory]:
    """Lock and read a folder's history. Save it if it was modified and the `with` body raised no error.

    Raises:
        CheckpointError: The file is corrupt, or the folder cannot be locked.
    """
    with _wait_for_lock(folder):
        path = folder / HISTORY_FILE
        history = _read_history(path) if exists(path) else TrialHistory(baselines=[], changes=[])
        original = _history_to_json(history)
        yield history
        if (updated := _history_to_json(history)) != original:
            write_json(path, updated)


def _wait_for_lock(folder: Path) -> FolderLock:
    while True:
        try:
            return FolderLock(folder, f".{HISTORY_FILE}.lock")
        except FolderBusyError:  # another `trial` call holds the lock, for a few seconds at most
            continue


def _history_to_json(history: TrialHistory) -> dict[str, Any]:
    record = to_json(history)
    for baseline in record["against"]:
        if math.isinf(baseline["rule"]["freedom"]):  # JSON has no infinity
            baseline["rule"]["freedom"] = None
    return record


def _read_history(path: Path) -> TrialHistory:
    try:
        return TypeAdapter(TrialHistory).validate_python(read_json(path))
    except ValidationError as error:
        first = error.errors()[0]
        location = ".".join(map(str, first["loc"])) or "top level"
        problem = f"{location}: {first['msg']}"
        raise CheckpointError(
            f"{path}: invalid trial history ({problem}). Restore the file or move it away."
        ) from error
