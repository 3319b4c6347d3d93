"""Find out which arm, size and role a run has in a study of `llama-c4 tune`, from the study's files."""

from dataclasses import dataclass
from pathlib import Path

from llama_c4.storage.checkpoint.paths import find_tuning_folder
from llama_c4.storage.study_losses import read_run_entries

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
    entries = [entry for entry in read_run_entries(study) if entry.name == run_dir.name]
    roles = [StudyRole(study, entry.arm, entry.stage, entry.role) for entry in entries]
    if not roles:
        return None
    first = min(roles, key=lambda candidate: _ROLES.index(candidate.role))
    arms = dict.fromkeys(other.arm for other in roles if (other.size, other.role) == (first.size, first.role))
    return StudyRole(study, "/".join(arms), first.size, first.role)


def suggest_confirmation_folder(study: Path) -> Path:
    """Return an existing `confirm/SIZE` folder for a message, or that placeholder if the study has none yet."""
    folders = [path for path in (study / CONFIRM).glob("*") if path.is_dir()]
    return max(folders, default=study / CONFIRM / "SIZE")
