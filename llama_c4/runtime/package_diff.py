"""Record the uncommitted edits of llama_c4's own modules in a run folder. Does not import torch.

A diff can hold private text. It therefore covers only the package's Python files, and has a file of its own, which
exports, reports and loggers leave out.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from functools import cache
from pathlib import Path

from llama_c4._imported import find_stale_modules
from llama_c4.runtime.atomic_io import move_aside, write_text
from llama_c4.runtime.code_version import PACKAGE_DIR, run_git

DIFF_FILE = "package.diff"
"""The diff of a run's latest attempt. It is empty if there were no edits, and missing if that is unknown."""
_MODULES = f"{PACKAGE_DIR.name}/*.py"  # in a git pathspec, * also matches slashes
_FILE_HEADER = "diff --git "
_UNKNOWN_HEADER = "# edited after its import, so the version that ran is unknown: "  # `git apply` skips such lines


@cache  # like `hash_package`, because editing the files does not change the code that is already imported
def read_package_diff() -> str | None:
    """Return `read_uncommitted_diff` of the running package, without the edits that it has not imported."""
    diff = read_uncommitted_diff(PACKAGE_DIR.parent)
    if diff is None or not (PACKAGE_DIR.parent / ".git").exists():
        return diff
    return _mark_as_unknown(diff, find_stale_modules())


def _mark_as_unknown(diff: str, names: Collection[str]) -> str:
    """Replace some files' parts of a diff by a line each, which differs from every edit and from none."""
    parts = [f"{_UNKNOWN_HEADER}{name}\n" for name in names]
    for part in re.split(f"(?m)^(?={_FILE_HEADER})", diff):
        header = part.partition("\n")[0]
        if _parse_file_name(header) not in names:
            parts.append(part)
    return "".join(parts)


def _parse_file_name(header: str) -> str:
    return header.rpartition(" b/")[2]


def read_uncommitted_diff(folder: Path) -> str | None:
    """Return the patch from a checkout's commit to its package's modules, including new modules.

    Args:
        folder: The parent of the package.
    Returns:
        Input for `git apply`. It is empty outside a checkout. None if git cannot read the checkout.
    """
    if not (folder / ".git").exists():
        return ""
    # Unlike `git diff`, this ignores the user's diff settings, and does not lock the index.
    diff = run_git(folder, "diff-index", "--patch", "HEAD", "--", _MODULES)
    untracked = run_git(folder, "ls-files", "--others", "--exclude-standard", "-z", "--", _MODULES)
    if diff is None or untracked is None:
        return None

    for name in untracked.split("\0"):
        file = folder / name
        if file.is_file() and not file.is_symlink():
            diff += _format_new_file(name, file.read_bytes().decode(errors="replace"))
    return diff


def _format_new_file(name: str, source: str) -> str:
    lines = [f"{_FILE_HEADER}a/{name} b/{name}", "new file mode 100644"]
    if source:
        added = source.removesuffix("\n").split("\n")
        lines += ["--- /dev/null", f"+++ b/{name}", f"@@ -0,0 +1,{len(added)} @@"]
        lines += [f"+{line}" for line in added]
        if not source.endswith("\n"):
            lines.append("\\ No newline at end of file")
    return "\n".join(lines) + "\n"


def list_differing_files(first: str, second: str) -> list[str]:
    """List the files that two diffs edit differently. An edit that another commit has only moved is the same edit."""
    first_edits = _parse_edits(first)
    second_edits = _parse_edits(second)
    names = sorted(first_edits.keys() | second_edits.keys())
    return [name for name in names if first_edits.get(name) != second_edits.get(name)]


def _parse_edits(diff: str) -> dict[str, list[str]]:
    """Map each file of a diff to its added and removed lines."""
    edits: dict[str, list[str]] = {}
    changed_lines: list[str] = []
    for line in diff.split("\n"):
        if line.startswith(_FILE_HEADER):
            changed_lines = edits.setdefault(_parse_file_name(line), [])
        elif line.startswith(_UNKNOWN_HEADER):
            edits[line.removeprefix(_UNKNOWN_HEADER)] = [line]
        elif line.startswith(("+", "-")):
            changed_lines.append(line)
    return edits


def read_recorded_diff(run_dir: Path, name: str = DIFF_FILE) -> str | None:
    """Read a run's diff, or return None if it has none. A link is not followed, as the run may be someone else's."""
    path = run_dir / name
    if path.is_symlink() or not path.is_file():
        return None
    return path.read_bytes().decode(errors="replace")


def record_package_diff(run_dir: Path) -> None:
    """Write this attempt's diff, and keep another diff of an earlier attempt. Raises TrainingError if that fails."""
    diff = read_package_diff()
    recorded = read_recorded_diff(run_dir)
    if diff == recorded:
        return
    if recorded is not None:
        move_aside(run_dir / DIFF_FILE, label="old")
    if diff is not None:
        write_text(run_dir / DIFF_FILE, diff)
