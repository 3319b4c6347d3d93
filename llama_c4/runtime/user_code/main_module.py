"""Extract a class that a script or notebook defines, with the definitions that it uses, as a module of its own.

The rest of the script is left out, so editing the lines that compose, train or plot is not a code change.
"""

from __future__ import annotations

import ast
import hashlib
import math
import symtable
import sys
import threading
from collections.abc import Iterator, Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Any

from llama_c4.config.errors import ConfigError
from llama_c4.runtime.user_code.global_values import drop_unread_keys, find_root_name, is_literal, list_state
from llama_c4.runtime.user_code.running_source import describe_bytecode, has_same_functions, list_function_code
from llama_c4.runtime.user_code.syntax import is_main_guard, parse_source, walk_scope

MAIN = "__main__"
_DEFINITIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)


def extract_definition(name: str) -> bytes | None:
    """Return the source of a global name of `__main__` and of everything it uses; None if there is no such name.

    Numbers, strings and containers of them are given by their current values, since they may come from the command line
    or a loop. Those that training may modify are given by their statements instead.

    Raises:
        ConfigError: The definitions were edited after the script started.
    """
    namespace = vars(sys.modules[MAIN])
    if name not in namespace:
        return None
    statements = list(_list_statements(namespace))
    state = set[str]()
    while True:
        nodes, constants, seen = _select_definitions(name, namespace, statements, state)
        if not (new_state := constants.keys() & set(list_state(nodes, statements)) - state):
            break
        state |= new_state
    script = _find_script(namespace)
    if script and not has_same_functions((namespace[used] for used in seen), script, _read_script(script)):
        raise ConfigError(
            f"{script}: {name} was edited after the script started, so it cannot be recorded. Restart it."
        )
    lines = [ast.unparse(s) for s in statements if isinstance(s, ast.ImportFrom) and s.module == "__future__"]
    lines += [f"{key} = {drop_unread_keys(key, constants[key], nodes)!a}" for key in sorted(constants)]
    return "\n".join([*dict.fromkeys(lines), *map(ast.unparse, nodes), ""]).encode()


def _select_definitions(
    name: str, namespace: Mapping[str, Any], statements: Sequence[ast.stmt], state: set[str]
) -> tuple[list[ast.stmt], dict[str, Any], set[str]]:
    """Return the statements and the constants that define a global name, and all global names that they involve."""
    bindings: dict[str, list[int]] = {}
    for index, statement in enumerate(statements):
        for bound, is_replaced in _list_bindings(statement):
            bindings[bound] = [index] if is_replaced else [*bindings.get(bound, ()), index]
    selected, constants, seen, pending = set[int](), {}, set[str](), [name]
    while pending:
        if (current := pending.pop()) in seen or current not in namespace or current.startswith("__"):
            continue
        seen.add(current)
        value, indices = namespace[current], bindings.get(current, [])
        if current not in state and is_literal(value):
            constants[current] = value
        elif not indices and (code := list(list_function_code([value]))):  # an interactive prompt keeps no source
            constants[current] = hashlib.sha256(describe_bytecode(tuple(code)).encode()).hexdigest()
        else:
            selected.update(indices)
            pending += [used for index in indices for used in _list_global_names(statements[index])]
    return [statements[index] for index in sorted(selected)], constants, seen


def _find_script(namespace: dict[str, Any]) -> Path | None:
    file = namespace.get("__file__")
    return Path(file).absolute() if file and "_ih" not in namespace and _read_script(Path(file).absolute()) else None


@cache  # a script is never reloaded
def _read_script(file: Path) -> bytes:
    return file.read_bytes() if file.is_file() else b""


def _list_statements(namespace: dict[str, Any]) -> Iterator[ast.stmt]:
    """Yield the top-level statements that the script or IPython has started so far, with one name per import."""
    sources: list[Any] = list(namespace.get("_ih", ()))
    if script := _find_script(namespace):
        sources.append(_read_script(script))
    elif not sources and sys.argv[:1] == ["-c"]:  # IPython may itself have been started with -c
        sources.append(sys.orig_argv[-len(sys.argv)])
    for index, tree in enumerate(map(parse_source, sources), start=1):
        last_line = _find_running_line(namespace) if index == len(sources) else math.inf
        for outer in tree.body if tree else ():
            for statement in outer.body if isinstance(outer, ast.If) and is_main_guard(outer) else (outer,):
                if statement.lineno > last_line:
                    return
                if isinstance(statement, ast.Import):
                    yield from (ast.Import([alias]) for alias in statement.names)
                elif isinstance(statement, ast.ImportFrom):
                    yield from (ast.ImportFrom(statement.module, [alias], statement.level) for alias in statement.names)
                else:
                    yield statement


def _find_running_line(namespace: dict[str, Any]) -> float:
    """Return the line that the top level of the script or cell is running; infinite if it has ended."""
    frame, line = sys._current_frames().get(threading.main_thread().ident or 0), math.inf
    while frame is not None:
        if frame.f_globals is namespace and frame.f_code.co_name == "<module>":
            line = frame.f_lineno or math.inf
        frame = frame.f_back
    return line


def _list_bindings(statement: ast.stmt) -> Iterator[tuple[str, bool]]:
    """Yield each global name that a statement sets or modifies, and whether earlier statements no longer matter."""
    is_simple = isinstance(statement, (*_DEFINITIONS, ast.Assign, ast.AnnAssign, ast.Import, ast.ImportFrom))
    for node in walk_scope([statement]):
        if isinstance(node, _DEFINITIONS):
            yield node.name, is_simple
        elif isinstance(node, ast.ImportFrom) and node.names[0].name == "*":
            module = sys.modules.get(node.module or "")
            yield from ((name, is_simple) for name in getattr(module, "__dict__", ()) if not name.startswith("_"))
        elif isinstance(node, ast.alias):
            yield node.asname or node.name.partition(".")[0], is_simple and bool(node.asname or "." not in node.name)
        elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            yield node.id, is_simple
        elif isinstance(node, ast.Attribute | ast.Subscript) and isinstance(node.ctx, ast.Store):
            yield find_root_name(node), False


def _list_global_names(statement: ast.stmt) -> Iterator[str]:
    """Yield the global names that a statement reads, including those in its functions."""
    try:
        tables = [symtable.symtable(ast.unparse(statement), MAIN, "exec")]
    except SyntaxError:  # IPython allows `await` outside functions
        return
    while tables:
        tables += (table := tables.pop()).get_children()
        is_class = isinstance(table, symtable.Class)  # `width = width` in a class body reads the global
        yield from (s.get_name() for s in table.get_symbols() if s.is_referenced() and (is_class or s.is_global()))
