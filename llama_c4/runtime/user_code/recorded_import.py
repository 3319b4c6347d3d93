"""Import the code that a run has recorded, under a private package name, so that it shadows no module of the user."""

from __future__ import annotations

import builtins
import hashlib
import importlib
import sys
from collections.abc import Mapping, Sequence
from functools import partial
from importlib import import_module
from importlib.machinery import ModuleSpec
from importlib.util import resolve_name
from pathlib import Path
from types import ModuleType
from typing import Any


class _RecordedPackage:
    """The finder and loader of one private package. Its modules' imports of each other stay inside the package."""

    def __init__(self, name: str, sources: Mapping[str, tuple[Path, bytes]]) -> None:
        self.name = name
        self._sources = {
            path.removesuffix(".py").removesuffix("/__init__").replace("/", "."): source
            for path, source in sources.items()
        }
        self._packages = {""} | {".".join(parent.parts) for path in sources for parent in Path(path).parents}
        self._builtins = {**vars(builtins), "__import__": self._import}
        self._importlib = ModuleType("importlib")  # `import_module` does not call `__import__`
        vars(self._importlib).update(import_module=self._import_module, __getattr__=partial(getattr, importlib))

    def find_spec(self, fullname: str, path: object = None, target: object = None) -> ModuleSpec | None:
        package, _, name = fullname.partition(".")
        if package != self.name or not self._contains(name):
            return None
        return ModuleSpec(fullname, self, is_package=name in self._packages)  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        if entry := self._sources.get(module.__name__.partition(".")[2]):
            file, source = entry
            vars(module).update(__builtins__=self._builtins, __file__=str(file))
            exec(compile(source, file, "exec", dont_inherit=True), vars(module))

    def _contains(self, name: str) -> bool:
        return name in self._sources or name in self._packages

    def _import_module(self, name: str, package: str | None = None) -> ModuleType:
        name = resolve_name(name, package)
        return import_module(f"{self.name}.{name}" if self._contains(name) else name)

    def _import(
        self, name: str, globals: Any = None, locals: Any = None, fromlist: Sequence[str] = (), level: int = 0
    ) -> ModuleType:
        if level or not self._contains(name):
            module = __import__(name, globals, locals, fromlist, level)
            return self._importlib if module is importlib else module
        module = __import__(f"{self.name}.{name}", globals, locals, fromlist)
        return module if fromlist else import_module(f"{self.name}.{name.partition('.')[0]}")


def register_recorded_package(sources: Mapping[str, tuple[Path, bytes]]) -> str:
    """Make source files importable below a private package, and return its name. Nothing runs until it is imported.

    The package stays importable, because a model may import its other modules in a later forward pass.

    Args:
        sources: Path below the import root, such as `models/gpt.py` → the file that tracebacks show, and its content.
    """
    contents = sorted((path, source) for path, (_, source) in sources.items())
    name = f"_recorded_{hashlib.sha256(repr(contents).encode()).hexdigest()[:8]}"
    if not any(isinstance(finder, _RecordedPackage) and finder.name == name for finder in sys.meta_path):
        sys.meta_path.insert(0, _RecordedPackage(name, sources))
    return name
