"""Copy a clone's package for its queued jobs, so that later edits, commits and upgrades do not reach them.

FOLDER/submitted/packages/HASH/llama_c4/         the package as in a wheel; one copy per distinct content
FOLDER/submitted/packages/HASH/submission.json   the commit of its latest submission
FOLDER/submitted/packages/HASH/__main__.py       `python HASH -u -m MODULE` runs a module with this copy
"""

import hashlib
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

from llama_c4.runtime.atomic_io import atomic_write, explain_write_errors, write_json
from llama_c4.runtime.code_version import (
    PACKAGE_DIR,
    SUBMISSION_FILE,
    is_clone,
    is_job_copy,
    read_git_state,
    read_package_files,
)
from llama_c4.runtime.process_state import undo_after_call
from llama_c4.storage.checkpoint.paths import PACKAGES_FOLDER

# Python puts the folder of this script first on sys.path. PYTHONPATH would not do, because `python -m` prefers the
# working directory, which is usually the clone.
_MAIN_SCRIPT = b"""import os, runpy, sys

sys.path.insert(1, os.getcwd())
del sys.argv[: sys.argv.index("-m") + 1]
runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
"""


class _Package(NamedTuple):
    """The content of a copy, and its path below a job folder."""

    path: Path
    files: dict[str, bytes]
    submission: dict[str, Any]


@cache  # all batches of a search get the same code
def _read_package() -> _Package:
    undo_after_call(_read_package.cache_clear)
    files = read_package_files() | {"__main__.py": _MAIN_SCRIPT}
    digest = hashlib.sha256()
    for name, content in files.items():
        digest.update(f"{name}\0{len(content)}\0".encode() + content)
    root = PACKAGE_DIR.parent
    submission = {"git": read_git_state(root)}
    return _Package(PACKAGES_FOLDER / digest.hexdigest()[:12], files, submission)


def locate_package_copy() -> str | None:
    """Return the path that a copy of this package has below a job folder. None for an installation, which gets none."""
    return str(_read_package().path) if is_clone() or is_job_copy() else None


def store_package_copy(folder: Path) -> None:
    """Write the copy, or repair what differs in an existing copy. Raises TrainingError if that fails."""
    package = _read_package()
    root = folder / package.path
    with explain_write_errors(root):
        for name, content in package.files.items():
            file = root / name
            if file.is_file() and file.read_bytes() == content:
                continue
            file.parent.mkdir(parents=True, exist_ok=True)
            # If a crash empties the modules, queued jobs fail. With an empty script, they would exit with 0.
            with atomic_write(file, durable=name == "__main__.py") as output:
                output.write(content)
    write_json(root / SUBMISSION_FILE, package.submission)
