"""Find the user's modules that a call such as `import_module(f"models.{kind}")` can import.

The result depends only on the files, not on a run's arguments or on what the process has imported. Every process and
every run of a sweep therefore gets the same digest for the same code.
"""

from __future__ import annotations

import ast
import re
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import lru_cache
from importlib.util import resolve_name
from pathlib import Path

from llama_c4.runtime.user_code.modules import find_modules
from llama_c4.runtime.user_code.syntax import is_main_guard, parse_source

_IMPORTERS = {"import_module", "__import__"}
_HYDRA_IMPORTERS = {"instantiate", "get_class", "get_method", "get_object"}
_FILE_LOADERS = {"spec_from_file_location", "run_path"}
_IMPORT_PATH = re.compile(r"\w+([.:]\w+)*")
_UNKNOWN = "*"


def list_computed_imports(source: bytes, package: str) -> tuple[list[str], bool]:
    """List the import paths that a module's calls can import, and whether the list is known to be complete.

    A name that starts with a literal package can be any of the user's modules with that prefix. For any other name, the
    best guess is the modules that the file's dotted strings name or, if there are none, those of its own package.

    Args:
        package: The package that relative imports start from; empty for a top-level module.
    """
    patterns, literals = _parse_calls(source, package)
    paths, is_bounded = list[str](), True
    for pattern in patterns:
        prefix, is_computed, _ = pattern.partition(_UNKNOWN)
        if is_computed and "." not in prefix:
            is_bounded = False
        else:
            paths += _list_modules(prefix) if is_computed else [prefix]
    if not is_bounded:
        paths += list(filter(None, map(find_user_module, literals))) or _list_modules(f"{package}.")
    return paths, is_bounded


def find_user_module(text: str) -> str | None:
    """Return the name of the user's module that a string such as `models.gate.Block` refers to, if any."""
    modules = list(find_modules(text.replace(":", "."))) if _IMPORT_PATH.fullmatch(text) else []
    return modules[-1].name if modules and modules[-1].is_user_code else None


def _list_modules(prefix: str) -> list[str]:
    """List the modules whose names start with a dotted prefix, unless they belong to a library."""
    modules = list(find_modules(prefix.rpartition(".")[0]))
    if not modules or (modules[-1].file is not None and not modules[-1].is_user_code):
        return []
    package = modules[-1]
    if package.folders is None:  # the computed part is an attribute
        return [package.name]
    files = (file.relative_to(folder) for folder in package.folders for file in Path(folder).rglob("*.py"))
    names = (".".join((package.name, *file.parent.parts, file.stem)).removesuffix(".__init__") for file in files)
    return sorted(name for name in names if name.startswith(prefix) and re.fullmatch(r"[\w.]+", name, re.ASCII))


@lru_cache(maxsize=4096)
def _parse_calls(source: bytes, package: str) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the absolute names that calls import, with `*` for computed parts, and the module's dotted strings."""
    tree = parse_source(source)
    statements = [] if tree is None else [statement for statement in tree.body if not is_main_guard(statement)]
    nodes = [node for statement in statements for node in ast.walk(statement)]
    stores = Counter(node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store))
    stores.update(node.arg for node in nodes if isinstance(node, ast.arg))
    variables: dict[str, ast.expr] = dict.fromkeys(("__name__", "__package__"), ast.Constant(package or _UNKNOWN))
    for node in nodes:
        match node:
            case ast.Assign(targets=[ast.Name(id=name)], value=value) if stores[name] == 1:
                variables[name] = value
    importers = _IMPORTERS | (_HYDRA_IMPORTERS if re.search(rb"\b(import|from) +hydra\b", source) else set())
    calls = (node for node in nodes if isinstance(node, ast.Call))
    patterns = {pattern for call in calls for pattern in _list_call_patterns(call, importers, variables)}
    strings = {node.value for node in nodes if isinstance(node, ast.Constant) and isinstance(node.value, str)}
    return tuple(sorted(patterns)), tuple(sorted(text for text in strings if "." in text))


def _list_call_patterns(call: ast.Call, importers: set[str], variables: Mapping[str, ast.expr]) -> Iterator[str]:
    function = call.func.attr if isinstance(call.func, ast.Attribute) else getattr(call.func, "id", None)
    if function in _FILE_LOADERS:
        yield _UNKNOWN
    if function not in importers:
        return
    keywords = sorted(call.keywords, key=lambda keyword: keyword.arg == "package")
    name, package, *_ = [*(_to_pattern(n, variables) for n in (*call.args, *(k.value for k in keywords))), "", ""]
    with suppress(ImportError):
        yield resolve_name(name, package or _UNKNOWN)


def _to_pattern(node: ast.expr, variables: Mapping[str, ast.expr]) -> str:
    """Evaluate a string expression as far as possible, with `*` for the rest."""
    match node:
        case ast.Constant(value=str(text)):
            return text
        case ast.Name(id=name) if name in variables:
            return _to_pattern(variables[name], {key: value for key, value in variables.items() if key != name})
        case ast.JoinedStr(values=parts):
            return "".join(_to_pattern(part, variables) for part in parts)
        case ast.FormattedValue(value=value):
            return _to_pattern(value, variables)
        case ast.BinOp(left=left, op=ast.Add(), right=right):
            return _to_pattern(left, variables) + _to_pattern(right, variables)
        case ast.BinOp(left=template, op=ast.Mod()) | ast.Call(func=ast.Attribute(value=template, attr="format")):
            return re.split("[%{]", _to_pattern(template, variables))[0] + _UNKNOWN
    return _UNKNOWN
