"""Run the `lazy` imports of the user's modules before a run records or follows these modules.

At its first use in training, such an import could load a file that was edited after it was recorded. It would also
change a global variable, which counts as a callback's memory.

An import that fails stays lazy: an optional library may be absent, and a use of the name reports the error.
"""

import sys
from collections.abc import Iterable
from contextlib import suppress
from importlib import import_module
from types import LazyImportType, ModuleType


def resolve_lazy_name(module: ModuleType, name: str) -> None:
    """Replace a global variable by the imported value, if it is lazy."""
    if type(vars(module).get(name)) is LazyImportType:
        with suppress(Exception, SystemExit):  # a user's module can raise anything
            getattr(module, name)


def resolve_lazy_imports(names: Iterable[str]) -> None:
    """Resolve the lazy names of some modules. A module that has no import yet, not even a lazy one, stays unloaded."""
    remaining = set(names)
    # `lazy import a.b` binds `a`, whose first use does not load `a.b`.
    while imported := [name for name in remaining if name in sys.modules or name in sys.lazy_modules]:
        remaining.difference_update(imported)
        for name in sorted(imported):
            with suppress(Exception, SystemExit):
                module = import_module(name)
                for variable in list(vars(module)):
                    resolve_lazy_name(module, variable)
