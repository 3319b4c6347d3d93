"""Find out which arm, size and role a run has in a study of `llama-c4 tune`, from the study's files."""

from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path

from llama_c4.runtime.file_lookup import exists
from llama_c4.storage.checkpoint.paths import LOSSES_FILE, find_tuning_folder
from llama_c4.storage.study_losses import RunEntry, read_run_entries

STUDY_COLUMNS = ("arm", "size", "role")
CONFIRM = "confirm"
LONG = "long"
TUNING = "tuning"
_ROLES = (CONFIRM, LONG, TUNING)
"""In order of precedence: the baseline's longer run may also confirm a larger token budget."""


@dataclass(frozen=True)
class StudyRole:
    """What a study has planned a run for.

    Attributes:
        study: The study's folder.
        arm: The arm's name. If several arms share the run, their names are joined by slashes.
        size: The name of the model size and token budget, as in `confirm/SIZE`.
        role: `tuning` for the search, `confirm` for the new seeds, and `long` for the baseline's longer run.
    """

    study: Path
    arm: str
    size: str
    role: str

    @property
    def columns(self) -> dict[str, str]:
        """The values that tables, data frames and W&B show."""
        return {name: getattr(self, name) for name in STUDY_COLUMNS}


def read_study_role(run_dir: Path) -> StudyRole | None:
    """Read a run's role, or return None if no study has planned the run.

    Raises:
        CheckpointError: A file of the study is corrupt.
    """
    study = find_tuning_folder(run_dir)
    if study is None:
        return None
    entries = _index_entries(study, _read_stamp(study / LOSSES_FILE)).get(run_dir.name, [])
    roles = [StudyRole(study, entry.arm, entry.stage, entry.role) for entry in entries]
    if not roles:
        return None
    first = min(roles, key=lambda candidate: _ROLES.index(candidate.role))
    arms = dict.fromkeys(other.arm for other in roles if (other.size, other.role) == (first.size, first.role))
    return StudyRole(study, "/".join(arms), first.size, first.role)


def _read_stamp(path: Path) -> object:
    """Identify a version of a file that is replaced atomically. A missing file equals no other version."""
    if not exists(path):
        return object()
    status = path.stat()
    return status.st_ino, status.st_ctime_ns, status.st_size


@lru_cache(maxsize=4)  # otherwise reading n runs would parse n² entries
def _index_entries(study: Path, _stamp: object) -> dict[str, list[RunEntry]]:
    entries_by_name: dict[str, list[RunEntry]] = {}
    for entry in read_run_entries(study):
        entries_by_name.setdefault(entry.name, []).append(entry)
    return entries_by_name


def suggest_confirmation_folder(study: Path) -> Path:
    """Return an existing `confirm/SIZE` folder for a message, or that placeholder if the study has none yet."""
    folders = [path for path in (study / CONFIRM).glob("*") if path.is_dir()]
    return max(folders, default=study / CONFIRM / "SIZE")
