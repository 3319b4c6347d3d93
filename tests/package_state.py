"""Set the edits of the package that runs record, so that no test depends on the state of this checkout."""

from pathlib import Path

import pytest

from llama_c4.config import patch_record
from llama_c4.config.shipped_files import DIGESTS_VARIABLE, read_digests
from llama_c4.run.checks import llama_patches
from llama_c4.runtime.user_code import new_files, package_files
from llama_c4.runtime.user_code.package_files import TRACKED_PATHS, read_package_sources

EDITED_FILE = "llama_c4/optim/muon.py"


def hide_edits(monkeypatch: pytest.MonkeyPatch, folder: Path) -> None:
    """Let this process and all that it starts take the checkout's files as the originals."""
    if new_files.list_new_files() or any(map(package_files.read_edited_sources, TRACKED_PATHS)):
        digests = folder / "digests.yaml"
        digests.write_text(package_files.format_digests())
        monkeypatch.setenv(DIGESTS_VARIABLE, str(digests))
        read_digests.cache_clear()
        new_files.list_new_files.cache_clear()
        package_files._is_edited.cache_clear()


def forget_served_runs() -> None:
    """Make this process look like a new one to the check for patches of Llama's files."""
    patch_record.imported_targets.clear()
    patch_record._early_patches.clear()
    llama_patches._served_code.clear()


def edit_package(monkeypatch: pytest.MonkeyPatch, line: str, file: str = EDITED_FILE) -> None:
    """Append a line to the source that runs record for a file, instead of any earlier edit. The line does not run."""

    def read_sources(key: str) -> dict[str, bytes]:
        sources = read_package_sources(key)
        if package_files.is_tracked(file, key):
            sources[file] = sources[file] + f"{line}\n".encode()
        return sources

    monkeypatch.setattr(package_files, "read_package_sources", read_sources)
