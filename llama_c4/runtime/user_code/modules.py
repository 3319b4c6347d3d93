"""Locate modules without importing them, and distinguish the user's modules from installed libraries."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from importlib import metadata
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path

from llama_c4.runtime.code_version import PACKAGE_DIR

_STANDARD_DIR = Path(json.__file__).parents[1]
_SITE_FOLDERS = {"site-packages", "dist-packages"}


@dataclass(frozen=True)
class Module:
    """The location of a module.

    Attributes:
        file: None for a built-in module or a namespace package.
        folders: The folders of a package's submodules; None if the module is not a package.
    """

    name: str
    file: Path | None
    folders: tuple[str, ...] | None

    @property
    def package(self) -> str:
        """The package that the module's relative imports start from."""
        return self.name if self.folders is not None else self.name.rpartition(".")[0]

    @property
    def relative_path(self) -> str:
        """The file's path below the import root, such as `models/__init__.py`."""
        assert self.file is not None
        return self.name.replace(".", "/") + ("" if self.folders is None else "/__init__") + self.file.suffix

    @property
    def is_standard(self) -> bool:
        """True for a module of the standard library."""
        if self.file is None:
            return self.folders is None
        return self.file.is_relative_to(_STANDARD_DIR) and self.name.partition(".")[0] in sys.stdlib_module_names

    @property
    def library(self) -> tuple[str, str] | None:
        """The name and version of the installed distribution that contains the module, if any."""
        if self.file is None:
            return None
        root = self.file.parents[self.name.count(".") + (self.folders is not None) :][:1]
        return _find_library(root[0], self.file.relative_to(root[0]).as_posix()) if root else None

    @property
    def is_user_code(self) -> bool:
        """True unless the module belongs to the standard library, to llama_c4 or to an installed library."""
        return not (self.file is None or self.is_standard or self.file.is_relative_to(PACKAGE_DIR) or self.library)


def find_modules(path: str) -> Iterator[Module]:
    """Yield the modules that importing a dotted path would run, outermost first. Nothing is imported.

    The search stops at the first name that is not a module. Like `config.instantiate`, it also looks in the working
    directory.
    """
    parent: Module | None = None
    parts = path.split(".")
    for depth in range(1, len(parts) + 1):
        name = ".".join(parts[:depth])
        if not parts[depth - 1] or (parent is not None and parent.folders is None):
            return
        spec = getattr(sys.modules.get(name), "__dict__", {}).get("__spec__") or _find_spec(name, parent)
        if spec is None:
            return
        file = Path(spec.origin).absolute() if spec.origin and spec.has_location else None
        locations = getattr(sys.modules.get(name), "__dict__", {}).get("__path__", spec.submodule_search_locations)
        parent = Module(name, file, None if locations is None else tuple(locations))
        yield parent


def _find_spec(name: str, parent: Module | None) -> ModuleSpec | None:
    if parent is not None:  # by its last name, because a namespace package's spec would look up the imported parent
        return PathFinder.find_spec(name.rpartition(".")[2], list(parent.folders or ()))
    for finder in sys.meta_path:
        with suppress(ImportError, AttributeError):
            if finder is PathFinder:
                spec = PathFinder.find_spec(name, [*sys.path, ""])
            elif name not in sys.stdlib_module_names or isinstance(
                finder, type
            ):  # setuptools' finder imports distutils
                spec = finder.find_spec(name, None)
            else:
                continue
            if spec is not None:
                return spec
    return None


@cache
def _find_library(root: Path, file: str) -> tuple[str, str] | None:
    """Find the distribution that installed a file below an import root.

    Editable installations list no source files, so they count as user code. So does a project that was installed from a
    local folder, because its version does not change with each edit.
    """
    top_level = file.partition("/")[0].partition(".")[0]
    for folder in sorted(_list_metadata(root), key=lambda path: not path.name.lower().startswith(top_level.lower())):
        distribution = metadata.PathDistribution(folder)
        files = distribution.read_text("RECORD")
        if files is None:  # installed by a system package manager
            names = (distribution.read_text("top_level.txt") or folder.name.partition("-")[0]).split()
            is_owner = root.name in _SITE_FOLDERS and top_level in names
        else:
            is_owner = f"\n{file}," in f"\n{files}"
        if not is_owner:
            continue
        origin = {}
        with suppress(ValueError):
            origin = json.loads(distribution.read_text("direct_url.json") or "{}")
        # Conda packages name the local folder in which they were built.
        if "dir_info" in origin and top_level != "torch" and "conda" not in (distribution.read_text("INSTALLER") or ""):
            return None
        commit = origin.get("vcs_info", {}).get("commit_id")
        return distribution.name, distribution.version + (f" ({commit[:12]})" if commit else "")
    return None


def _list_metadata(root: Path) -> Sequence[Path]:
    return sorted((*root.glob("*.dist-info"), *root.glob("*.egg-info")))
