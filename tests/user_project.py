"""A user's project folder whose modules can be edited and imported afresh, as in a new process."""

import importlib
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from textwrap import dedent

import pytest


class Project:
    """The working directory of a test."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def write(self, name: str, source: str) -> Path:
        """Write a file without changing what is imported."""
        file = self.path / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(dedent(source))
        for cached in file.parent.glob(f"__pycache__/{file.stem}.*"):  # Python misses edits within the same second
            cached.unlink()
        importlib.invalidate_caches()
        return file

    def edit(self, name: str, old: str, new: str) -> None:
        """Replace text in a file, and forget the project's modules."""
        source = (self.path / name).read_text()
        assert old in source
        self.write(name, source.replace(old, new))
        self.forget()

    def forget(self) -> None:
        """Remove the project's modules from `sys.modules`."""
        names = {path.stem for path in self.path.iterdir()}
        for name, module in list(sys.modules.items()):
            spec = getattr(module, "__spec__", None)
            is_top_level = getattr(spec, "origin", None) == f"{self.path}/{name}.py"  # even if it was deleted
            if is_top_level or (name.partition(".")[0] in names and str(self.path) in str(spec)):
                del sys.modules[name]


@contextmanager
def open_project(path: Path) -> Iterator[Project]:
    """Work in a folder that is on `sys.path`, and restore the import system afterwards."""
    path.mkdir(exist_ok=True)
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(path)
        patch.setattr(sys, "path", [*sys.path, str(path)])
        patch.setattr(sys, "meta_path", [*sys.meta_path])
        project = Project(path)
        try:
            yield project
        finally:
            project.forget()
