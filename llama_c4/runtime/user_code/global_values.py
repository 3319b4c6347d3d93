"""Distinguish a script's settings, which are recorded by value, from the state that its classes modify."""

from __future__ import annotations

import ast
import math
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

MAX_ITEMS = 10_000
"""Size limit of a container that is recorded by value. Larger ones are data, and are recorded by their statements."""
_MUTATORS = {"append", "extend", "insert", "remove", "pop", "popitem", "clear", "update", "setdefault", "sort"}


def is_literal(value: Any) -> bool:
    """Check whether `ascii(value)` is source code for a number, a string, or a tuple, list or dict of such values."""
    items = [value]
    for item in items:
        if type(item) in (tuple, list, dict):
            if len(items) + len(item) > MAX_ITEMS:  # also stops at a container that contains itself
                return False
            items += [*item, *item.values()] if type(item) is dict else item
        elif type(item) not in (bool, int, str, bytes, type(None)) and not (
            type(item) is float and math.isfinite(item)
        ):
            return False
    return True


def drop_unread_keys(name: str, value: Any, statements: Sequence[ast.stmt]) -> Any:
    """Reduce a dict that the statements use only as `name["key"]` to those keys; others may hold a seed or a path."""
    if type(value) is not dict:
        return value
    nodes = [node for statement in statements for node in ast.walk(statement)]
    subscripts = (node for node in nodes if isinstance(node, ast.Subscript) and getattr(node.value, "id", None) == name)
    keys = [node.slice.value for node in subscripts if isinstance(node.slice, ast.Constant)]
    if len(keys) < sum(isinstance(node, ast.Name) and node.id == name for node in nodes):
        return value
    return {key: value[key] for key in keys if key in value}


def list_state(used: Iterable[ast.stmt], statements: Sequence[ast.stmt]) -> Iterator[str]:
    """Yield the global names that training may modify, such as a call counter, a cache or a history.

    Args:
        used: The statements that the target uses.
        statements: All top-level statements. Any class counts, because a callback may modify what the model reads.
    """
    empty = {
        target.id
        for statement in statements
        if isinstance(statement, ast.Assign | ast.AnnAssign) and _is_empty_container(statement.value)
        for target in (statement.targets if isinstance(statement, ast.Assign) else [statement.target])
        if isinstance(target, ast.Name)
    }
    roots = (*used, *(statement for statement in statements if isinstance(statement, ast.ClassDef)))
    functions = (node for root in roots for node in ast.walk(root) if isinstance(node, ast.FunctionDef | ast.Lambda))
    for node in (node for function in functions for node in ast.walk(function)):
        match node:
            case ast.Global(names=names):
                yield from names
            case ast.Subscript(ctx=ast.Store() | ast.Del()):
                yield find_root_name(node)
            case ast.Attribute(attr=method) if method in _MUTATORS:
                yield find_root_name(node)
            case ast.Assign() | ast.AnnAssign() | ast.Call() | ast.keyword(arg=str()):
                # A container that starts empty and gets a second name is probably filled through that name.
                yield from (n.id for n in ast.iter_child_nodes(node) if isinstance(n, ast.Name) and n.id in empty)


def find_root_name(node: ast.expr) -> str:
    """Return `a` for an expression such as `a.b[c]`; empty if it does not start with a name."""
    while isinstance(node, ast.Attribute | ast.Subscript):
        node = node.value
    return node.id if isinstance(node, ast.Name) else ""


def _is_empty_container(node: ast.expr | None) -> bool:
    return node is not None and ast.unparse(node) in ("[]", "{}", "list()", "dict()")
