"""Import the user's modules as they were at an earlier time, whatever has happened to their files since.

A pinned module keeps its name, `__file__` and `__path__`. Pickles and the run's code record are therefore the same as
without pinning, and data files next to the module are found.
"""

import io
import linecache
import sys
from collections import ChainMap
from collections.abc import Mapping
from dataclasses import dataclass
from importlib.machinery import ModuleSpec, SourceFileLoader
from importlib.util import decode_source, spec_from_file_location
from types import CodeType


@dataclass(frozen=True, kw_only=True)
class PinnedModule:
    """One of the user's modules, as a snapshot found it.

    Attributes:
        file: The absolute path of the original; None for a namespace package.
        folders: The folders of a package's submodules; None if the module is not a package.
        computed_imports: The modules that its imports by a computed name could load. Files added later do not count.
        source: None imports the original file.
    """

    file: str | None
    folders: list[str] | None
    computed_imports: list[str]
    source: bytes | None = None


class PinnedLoader(SourceFileLoader):
    """A loader that compiles a given source, and neither reads the file nor uses its cached bytecode."""

    def __init__(self, name: str, file: str, source: bytes) -> None:
        super().__init__(name, file)
        self.source = source

    def get_code(self, fullname: str | None) -> CodeType:
        code = compile(self.source, self.path, "exec", dont_inherit=True)
        # Tracebacks and `inspect.getsource`, from which Triton and TorchScript compile, must not read the edited file.
        # An entry without a modification time is never refreshed.
        text = decode_source(self.source).removesuffix("\n") + "\n"
        lines = io.StringIO(text).readlines()
        linecache.cache[self.path] = len(self.source), None, lines, self.path
        return code


class PinnedCode:
    """A context manager in which imports load pinned modules. Modules that are already imported stay as they are."""

    def __init__(self, modules: Mapping[str, PinnedModule]) -> None:
        self.modules = dict(modules)

    def __enter__(self) -> None:
        sys.meta_path.insert(0, self)

    def __exit__(self, *error: object) -> None:
        sys.meta_path.remove(self)
        for module in self.modules.values():
            linecache.cache.pop(module.file or "", None)

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        return find_pinned_spec(name)


def get_pinned_modules() -> Mapping[str, PinnedModule]:
    """Return the modules that are currently pinned, by name."""
    finders = [finder for finder in sys.meta_path if isinstance(finder, PinnedCode)]
    return ChainMap(*(finder.modules for finder in finders))


def find_pinned_spec(name: str) -> ModuleSpec | None:
    """Return the spec of a pinned module; None for a module that is imported as usual."""
    if (module := get_pinned_modules().get(name)) is None:
        return None
    if module.file is None:
        spec = ModuleSpec(name, None, is_package=True)
        spec.submodule_search_locations = module.folders
        return spec
    if module.source is None:
        return None
    loader = PinnedLoader(name, module.file, module.source)
    return spec_from_file_location(name, module.file, loader=loader, submodule_search_locations=module.folders)  # type: ignore[arg-type]
