"""Read the literal defaults and class attributes of a running definition, which its bytecode lacks.

Only numbers, strings, None and tuples of them count, because training may fill a list or a dict.
"""

import ast
import dis
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import pairwise
from types import FunctionType
from typing import Any

from llama_c4.runtime.user_code.running_source import (
    describe_bytecode,
    is_defined_in,
    list_function_code,
    list_functions,
    walk_code,
)
from llama_c4.runtime.user_code.syntax import walk_scope


def describe_defaults(value: Any) -> list[list[str | None]]:
    """Describe the defaults of a function, or of each method of a class. None stands for one that is no literal."""
    return [_describe_function_defaults(function) for function in list_functions([value])]


def describe_attributes(value: Any, namespace: Mapping[str, Any]) -> dict[str, str]:
    """Describe a class's literal attributes, except those that training may modify, such as a counter."""
    if not isinstance(value, type):
        return {}
    state = set(_list_assigned_attributes(value, namespace))
    attributes = {}
    for name, attribute in sorted(vars(value).items()):
        text = _describe(attribute)
        if text is not None and not name.startswith("__") and name not in state:
            attributes[name] = text
    return attributes


def has_defaults_of(value: Any, name: str, statements: Iterable[ast.stmt]) -> bool:
    """Check that the function or the methods called `name` have the literal defaults that some statements give them."""
    arguments: dict[str, list[ast.arguments]] = {}
    for statement in statements:
        for node in ast.walk(statement):
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
                arguments.setdefault(node.name, []).append(node.args)

    for function in list_functions([value]):
        code = function.__code__
        candidates = arguments.get(code.co_name)
        is_comparable = code.co_qualname.partition(".")[0] == name
        if candidates and is_comparable and not any(_has_defaults(function, written) for written in candidates):
            return False
    return True


def has_attributes_of(value: Any, statements: Sequence[ast.stmt], namespace: Mapping[str, Any]) -> bool:
    """Check that a class has the literal attributes of the first statement, unless other code assigns to them."""
    definition = statements[0]
    if not isinstance(value, type) or not isinstance(definition, ast.ClassDef):
        return True
    ignored = set(_list_assigned_attributes(value, namespace))
    for node in walk_scope(statements[1:]):
        if isinstance(node, ast.Attribute) and not isinstance(node.ctx, ast.Load):
            ignored.add(node.attr)

    written = _read_attributes(definition, ignored)
    running = describe_attributes(value, namespace)
    for name, text in written.items():
        is_replaced = name in vars(value) and name not in running  # as by an enum or a named tuple
        if text is not None and not is_replaced and running.get(name) != text:
            return False
    added = running.keys() - written.keys() - ignored
    return all(name.startswith("_") for name in added)  # libraries add private attributes


def _read_attributes(definition: ast.ClassDef, ignored: Collection[str]) -> dict[str, str | None]:
    """Describe the attributes that a class body assigns. None stands for one that is no literal."""
    attributes: dict[str, str | None] = {}
    for statement in definition.body:
        for node in walk_scope([statement]):
            if isinstance(node, ast.Name) and not isinstance(node.ctx, ast.Load):
                attributes[node.id] = None
        match statement:
            case ast.Assign([ast.Name(name)], expression) | ast.AnnAssign(ast.Name(name), _, ast.expr() as expression):
                attributes[name] = _describe_expression(expression)
    return {name: text for name, text in attributes.items() if name not in ignored and not name.startswith("__")}


def _list_assigned_attributes(cls: type, namespace: Mapping[str, Any]) -> Iterator[str]:
    """Yield the attributes that a class, its bases or other code of `__main__` may set on a class."""
    definitions = [value for value in namespace.values() if is_defined_in(value, "__main__")]
    for function_code in list_function_code([*cls.__mro__, *definitions]):
        for code in walk_code(function_code):
            if "setattr" in code.co_names:
                yield from (constant for constant in code.co_consts if isinstance(constant, str))
            instructions = [item for item in dis.get_instructions(code) if item.opname != "EXTENDED_ARG"]
            owners = {}  # attribute → the variable whose attribute an augmented assignment reads
            for index, (previous, current) in enumerate(pairwise(instructions)):
                if current.opname == "LOAD_ATTR" and previous.opname == "COPY":
                    owners[current.argval] = _get_variable(instructions[index - 1])
                elif current.opname == "STORE_ATTR":
                    owner = owners.get(current.argval) if previous.opname == "SWAP" else _get_variable(previous)
                    if owner != "self":
                        yield current.argval


def _get_variable(instruction: dis.Instruction) -> Any:
    """Return the variable that an instruction loads last. One instruction may name two, as for `self.x = y`."""
    argument = instruction.argval
    return argument[-1] if "FAST" in instruction.opname and isinstance(argument, tuple) else argument


def _has_defaults(function: FunctionType, arguments: ast.arguments) -> bool:
    running = _describe_function_defaults(function)
    written = [_describe_expression(node) for node in (*arguments.defaults, *arguments.kw_defaults) if node]
    if len(running) != len(written):
        return False
    return all(text in (None, running_text) for text, running_text in zip(written, running, strict=True))


def _describe_function_defaults(function: FunctionType) -> list[str | None]:
    positional = function.__defaults__ or ()
    keyword_only = function.__kwdefaults__ or {}
    return [_describe(default) for default in (*positional, *keyword_only.values())]


def _describe_expression(node: ast.expr) -> str | None:
    with suppress(ValueError, TypeError):
        return _describe(ast.literal_eval(node))
    return None


def _describe(value: Any) -> str | None:
    if type(value) is tuple:
        is_literal = all(_describe(item) is not None for item in value)
    else:
        is_literal = type(value) in (bool, int, float, str, bytes, type(None))
    return describe_bytecode(value) if is_literal else None
