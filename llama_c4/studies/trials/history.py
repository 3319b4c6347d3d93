"""The file that remembers which changes were tried: `trials.json`, beside the folders of the runs.

Runs are known by their ids, so folders may be moved, renamed, or used again for other runs.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from llama_c4.config.errors import CheckpointError
from llama_c4.runtime.atomic_io import read_json, write_json
from llama_c4.runtime.folder_lock import FolderBusy, FolderLock
from llama_c4.stats.legacy_sequential_test import CHANGES, RISK, Rule, Verdict
from llama_c4.stats.sequential_test import SequentialRule

FILE = "trials.json"


@dataclass(frozen=True)
class Against:
    """What changes are compared with: a baseline as it was then.

    Attributes:
        runs: Ids of its runs.
        asked: The noise and its freedom, where they were given; None for an infinite one.
        limits: Of the true gain, nats per target: smaller ones are mostly missed with this rule, and with more runs.
    """

    baseline: str
    runs: list[str]
    asked: list[float | None]
    rule: Rule | SequentialRule
    limits: list[float]


@dataclass
class Tried:
    """A change.

    Attributes:
        against: Place in the list of what changes were compared with.
        losses: Id of a run → its final loss, in the order in which the runs count; None where it diverged.
    """

    change: str
    against: int
    losses: dict[str, float | None]
    verdict: Verdict


@dataclass
class Stream:
    """All that was tried beside one another."""

    against: list[Against] = field(default_factory=list)
    changes: list[Tried] = field(default_factory=list)

    def find(self, baseline: set[str], change: set[str]) -> Tried | None:
        """The change of these runs, if it was tried against this baseline. Either may have got more runs since."""
        for tried in self.changes:
            if baseline.issuperset(self.against[tried.against].runs) and change.issuperset(tried.losses):
                return tried
        return None

    def remaining(self) -> tuple[int, float]:
        """Return the number of changes and the family-wise error rate that are left for a new rule."""
        begun = [tried.against for tried in self.changes]
        spent = math.fsum(against.rule.spent(begun.count(index)) for index, against in enumerate(self.against))
        return CHANGES - len(begun), RISK - spent


@contextmanager
def opened(folder: Path) -> Iterator[Stream]:
    """The stream of a folder, for this process alone; what has changed is written when the block ends without an error.

    Raises:
        CheckpointError: The file was damaged, or the folder cannot be locked.
    """
    with _lock(folder):
        path = folder / FILE
        stream = _read(path) if path.exists() else Stream()
        before = _plain(stream)
        yield stream
        if (after := _plain(stream)) != before:
            write_json(path, after)


def _lock(folder: Path) -> FolderLock:
    while True:
        try:
            return FolderLock(folder, f".{FILE}.lock")
        except FolderBusy:  # by another trial, which takes seconds at most
            continue


def _plain(stream: Stream) -> dict[str, Any]:
    plain = asdict(stream)
    for one in plain["against"]:
        if math.isinf(one["rule"]["freedom"]):  # JSON has no infinity
            one["rule"]["freedom"] = None
    return plain


def _read(path: Path) -> Stream:
    found = read_json(path)
    try:
        against = [Against(**entry | {"rule": _read_rule(entry["rule"])}) for entry in found["against"]]
        return Stream(against, [Tried(**one) for one in found["changes"]])
    except (KeyError, TypeError) as error:
        raise CheckpointError(f"{path}: was edited ({error}); put it back as it was, or move it away") from error


def _read_rule(fields: dict[str, Any]) -> Rule | SequentialRule:
    rule_type = Rule if "factor" in fields else SequentialRule
    return rule_type(**fields | {"freedom": fields["freedom"] or math.inf})
