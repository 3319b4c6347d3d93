"""Find the names in Llama's files that this process has rebound, as with `llama.apply_rope = …`. Imports no torch."""

import linecache
import re
import sys
from types import ModuleType

_LLAMA_MODULES = ("initialization", "llama", "rope")
_originals: dict[str, dict[str, object]] = {}
"""Module name → `_read_names` right after its import."""
imported_targets: set[str] = set()
"""The import paths of the targets that this process has imported, for any of its runs."""
_early_patches: dict[str, object] = {}
"""The result of `find_llama_patches` before the first of those imports."""


class ModelPackage(ModuleType):
    """The class of `llama_c4.model`. Python assigns a submodule to its package before the importer can patch it."""

    def __setattr__(self, name: str, value: object) -> None:
        super().__setattr__(name, value)
        if name in _LLAMA_MODULES and isinstance(value, ModuleType):
            _originals[value.__name__] = _read_names(value)


def _read_names(module: ModuleType) -> dict[str, object]:
    names = dict(vars(module))
    for name, value in vars(module).items():
        if isinstance(value, type) and value.__module__ == module.__name__:
            names |= {f"{name}.{attribute}": member for attribute, member in vars(value).items()}
    return names


def _declares_global(module: ModuleType, name: str) -> bool:
    """Check whether an edited file assigns a variable itself, such as a cached mask."""
    source = "".join(linecache.getlines(module.__file__ or ""))
    return re.search(rf"^\s*global (\w+, *)*{re.escape(name)}\b", source, re.MULTILINE) is not None


def find_llama_patches() -> dict[str, object]:
    """Map each rebound name, such as `apply_rope` or `Block.forward`, to its present value.

    A new name counts only as a method, which may hide an inherited one. torch.compile adds globals of its own.
    """
    patches = {}
    for module_name, originals in _originals.items():
        module = sys.modules.get(module_name)
        if module is None or module.__spec__ is not originals["__spec__"]:  # a reload rebinds every name
            continue
        for name, value in _read_names(module).items():
            if name in originals:
                is_patched = value is not originals[name]
            else:
                is_patched = "." in name and (callable(value) or hasattr(value, "__get__"))
            if is_patched and not _declares_global(module, name):
                patches[name] = value
    return patches


def note_target_import(path: str) -> None:
    """Record that a target is about to be imported."""
    if not imported_targets:
        _early_patches.update(find_llama_patches())
    imported_targets.add(path)


def is_script_patch(name: str, value: object) -> bool:
    """Check whether a patch precedes all targets, and is not the code of a target that a script has imported itself."""
    if not imported_targets:
        return True
    module_name = getattr(value, "__module__", None)
    is_target_code = module_name != "__main__" and any(path.startswith(f"{module_name}.") for path in imported_targets)
    return name in _early_patches and _early_patches[name] is value and not is_target_code
