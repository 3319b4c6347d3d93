"""Set the package's hash and uncommitted diff, so that no test depends on the state of this checkout."""

from __future__ import annotations

from unittest import mock

import pytest

from llama_c4.run import code_changes
from llama_c4.runtime import package_diff

EDITED_FILE = "llama_c4/optim/muon.py"


def hide_uncommitted_edits() -> None:
    """Let this process and its forks see a package without edits, by filling the cache of its diff."""
    package_diff.read_package_diff.cache_clear()
    with mock.patch.object(package_diff, "read_uncommitted_diff", return_value=""):
        package_diff.read_package_diff()


def format_diff(new_line: str, line_number: int = 1) -> str:
    header = f"diff --git a/{EDITED_FILE} b/{EDITED_FILE}\n--- a/{EDITED_FILE}\n+++ b/{EDITED_FILE}\n"
    return f"{header}@@ -{line_number} +{line_number} @@\n-original\n+{new_line}\n"


def set_package(monkeypatch: pytest.MonkeyPatch, modules_hash: str, diff: str | None) -> None:
    """Set the state that new runs record as their diff, and that stored runs are compared with."""
    monkeypatch.setattr(code_changes, "hash_package", lambda: modules_hash)
    for module in (code_changes, package_diff):
        monkeypatch.setattr(module, "read_package_diff", lambda: diff)
