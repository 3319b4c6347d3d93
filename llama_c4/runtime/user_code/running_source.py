"""Read the source that this process runs, which differs from the file if that was edited after its import."""

import __future__

import ast
import inspect
import marshal
import os
import sys
import warnings
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import cache
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import CodeType, FunctionType, ModuleType
from typing import Any
from zipimport import zipimporter

from llama_c4.config.errors import ConfigError
from llama_c4.log import get_logger
from llama_c4.runtime.user_code.pinned import PinnedLoader, get_pinned_modules
from llama_c4.runtime.user_code.syntax import hash_source

logger = get_logger(__name__)

_imported: dict[Path, tuple[object, bytes, list[CodeType]]] = {}
"""File → the spec of the module that was imported from it, its source, and the code of its functions.

`importlib.reload` replaces the spec. IPython's autoreload may keep it, and replace only the code of edited functions.
"""


def read_running_source(name: str, file: Path) -> bytes:
    """Return the source that a module was imported from, or the file's content if it is not imported yet.

    Raises:
        ConfigError: The file was edited or removed before the imported source could be read.
    """
    module = sys.modules.get(name)
    spec = getattr(module, "__spec__", None)
    loader = getattr(spec, "loader", None)
    if isinstance(loader, PinnedLoader):
        return loader.source

    known_spec, known_source, known_code = _imported.get(file, (None, b"", []))
    is_known = spec is not None and spec is known_spec  # an earlier call has read the source of this import
    try:
        source = read_module_file(name, file)
    except OSError as error:
        if is_known:
            return known_source
        raise ConfigError(f"{file} cannot be read ({error.strerror}), so it cannot be recorded. Restore it.") from error
    if module is None:
        return source

    definitions = [value for value in vars(module).values() if is_defined_in(value, name)]
    code = list(list_function_code(definitions))
    if is_known and hash_source(source) == hash_source(known_source):
        _imported[file] = spec, source, code
        return source
    if is_known and code == known_code:
        # The file was edited, but the module was not reloaded.
        _warn_about_edit(file, name, hash_source(source))
        return known_source

    # Look for an edit since the import. Other loaders are not checked, because an import hook may rewrite the code.
    is_edited = False
    if type(loader) is SourceFileLoader:
        if not has_same_functions(definitions, file, source):
            is_edited = True
        elif not is_known:
            is_edited = _has_other_bytecode(module, file, source)
    if is_edited:
        raise ConfigError(
            f"{file} was edited after this process imported it, so the code that would run cannot be recorded. Call "
            f"importlib.reload({name}), or restart Python."
        )
    _imported[file] = spec, source, code
    return source


def is_defined_in(value: Any, module_name: str) -> bool:
    """Check whether a value is a class or a function of a module."""
    return issubclass(type(value), type | FunctionType) and value.__module__ == module_name


def read_module_file(name: str, file: Path) -> bytes:
    """Read a module's pinned source or else its file, which may be inside a zip archive on `sys.path`."""
    pinned = get_pinned_modules().get(name)
    if pinned and pinned.source is not None and pinned.file == str(file):
        return pinned.source
    try:
        return file.read_bytes()
    except NotADirectoryError:
        return zipimporter(str(file.parent)).get_data(str(file))


@cache  # warn once per edit instead of once per job
def _warn_about_edit(file: Path, name: str, source_hash: str) -> None:
    logger.warning(
        f"{file} was edited after this process imported it. The imported version runs and is recorded; to use the "
        f"edit, call importlib.reload({name}) or restart Python."
    )


def has_same_functions(values: Iterable[Any], file: Path, source: bytes) -> bool:
    """Check that `source` compiles to the functions and methods among `values` that were defined in `file`.

    Functions that `source` lacks are ignored, because reloading a module does not remove them.
    """
    compiled = _compile(source)
    if compiled is None:
        return False
    expected: dict[str, set[str]] = {}
    for code in walk_code(compiled):
        expected.setdefault(code.co_qualname, set()).add(describe_bytecode(code))

    for code in list_function_code(values):
        is_comparable = code.co_qualname in expected and Path(code.co_filename).absolute() == file
        if is_comparable and describe_bytecode(code) not in expected[code.co_qualname]:
            return False
    return True


def is_compiled_from(value: Any, name: str, statements: Iterable[ast.stmt]) -> bool:
    """Check that the function or the methods called `name` in `__main__` come from some statements of a notebook."""
    if not is_defined_in(value, "__main__"):
        return True
    expected: set[str] = set()
    for statement in statements:
        # IPython compiles each statement separately, with the `__future__` imports of all earlier cells.
        module = ast.fix_missing_locations(ast.Module([statement], type_ignores=[]))
        for flags in (0, __future__.annotations.compiler_flag):
            compiled = _compile(module, flags | ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
            if compiled is not None:
                expected.update(map(describe_bytecode, walk_code(compiled)))

    own_code = [code for code in list_function_code([value]) if code.co_qualname.partition(".")[0] == name]
    return all(describe_bytecode(code) in expected for code in own_code)


def _has_other_bytecode(module: ModuleType, file: Path, source: bytes) -> bool:
    """Check whether the file's last import cached other code. This also detects edits of constants and defaults."""
    with suppress(OSError, ValueError, EOFError, TypeError):
        cached = Path(getattr(module.__spec__, "cached", None) or "")
        if not sys.dont_write_bytecode and os.access(cached.parent, os.W_OK):  # otherwise imports do not update it
            imported = marshal.loads(cached.read_bytes()[16:])  # after the header; see PEP 552
            return describe_bytecode(imported) != describe_bytecode(_compile(source))
    return False


def _compile(source: bytes | ast.Module, flags: int = 0) -> CodeType | None:
    with warnings.catch_warnings(action="ignore"), suppress(SyntaxError, ValueError):
        return compile(source, "<source>", "exec", flags, dont_inherit=True)
    return None


def walk_code(code: CodeType) -> Iterator[CodeType]:
    """Yield a code object and those of the functions and classes inside it."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from walk_code(constant)


def describe_bytecode(value: Any) -> str:
    """Describe a code object or one of its constants, without file names and line numbers."""
    if isinstance(value, CodeType):
        return f"{value.co_code.hex()} {value.co_names} {describe_bytecode(value.co_consts)}"
    if isinstance(value, tuple | frozenset):
        items = [describe_bytecode(item) for item in value]
        if isinstance(value, frozenset):
            items.sort()
        return f"({','.join(items)})"
    return f"{value:#x}" if type(value) is int else ascii(value)


def list_function_code(values: Iterable[Any]) -> Iterator[CodeType]:
    """Yield the code of `list_functions`."""
    return (function.__code__ for function in list_functions(values))


def list_functions(values: Iterable[Any]) -> Iterator[FunctionType]:
    """Yield the functions among `values`, and the methods of the classes among them, without their decorators."""
    for value in list(values):
        is_class = issubclass(type(value), type)
        members = list(vars(value).values()) if is_class else [value]
        for member in members:
            if type(member) in (FunctionType, staticmethod, classmethod):
                function = inspect.unwrap(member)
                if isinstance(function, FunctionType):
                    yield function
