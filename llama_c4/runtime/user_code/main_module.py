"""Extract a class that a script or notebook defines, with the definitions that it uses, as a module of its own.

The rest of the script is left out, so editing the lines that compose, train or plot is not a code change. Its
settings are recorded by value, and the state that its classes modify by its statements.
"""

import ast
import hashlib
import math
import re
import symtable
import sys
import threading
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import cache
from pathlib import Path
from types import ModuleType
from typing import Any

from llama_c4.config.errors import ConfigError
from llama_c4.log import get_logger, log_once
from llama_c4.runtime.user_code.lazy_imports import resolve_lazy_name
from llama_c4.runtime.user_code.literals import (
    describe_attributes,
    describe_defaults,
    has_attributes_of,
    has_defaults_of,
)
from llama_c4.runtime.user_code.running_source import (
    describe_bytecode,
    has_same_functions,
    is_compiled_from,
    is_defined_in,
    list_function_code,
)
from llama_c4.runtime.user_code.syntax import hash_source, is_main_guard, parse_source, walk_scope

logger = get_logger(__name__)

MAIN = "__main__"
MAX_ITEMS = 10_000
"""Size limit of a container that is recorded by value. Larger ones are data, and are recorded by their statements."""
_MUTATORS = {"append", "extend", "insert", "remove", "pop", "popitem", "clear", "update", "setdefault", "sort"}
_MAPPINGS = (dict, frozendict)
_DEFINITIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)
_EXECUTING_MAGICS = ("time", "capture", "prun")
"""IPython's magics that run their text in the notebook's namespace."""


def extract_definition(name: str, *, legacy: bool = False) -> bytes | None:
    """Return the source of a global name of `__main__` and of everything it uses; None if there is no such name.

    Numbers, strings and containers of them are given by their current values, since they may come from the command line
    or a loop. Those that training may modify are given by their statements instead.

    Args:
        legacy: Hash a definition without source by its bytecode alone, as versions before 0.13 did.
    Raises:
        ConfigError: The definitions were edited after the script started.
    """
    namespace = vars(sys.modules[MAIN])
    if name not in namespace:
        return None
    statements = list(_list_statements(namespace))

    # A constant that turns out to be state is replaced by its statements, which may use further state.
    state: set[str] = set()
    while True:
        nodes, constants, seen = _select_definitions(name, namespace, statements, state, legacy=legacy)
        modified_constants = constants.keys() & set(_list_state(nodes, statements))
        new_state = modified_constants - state
        if not new_state:
            break
        state |= new_state

    script = _find_script(namespace)
    if script and not has_same_functions((namespace[used] for used in seen), script, _read_script(script)):
        raise ConfigError(
            f"{script}: {name} was edited after the script started, so it cannot be recorded. Restart it."
        )

    header = []
    for statement in statements:
        if isinstance(statement, ast.ImportFrom) and statement.module == "__future__":
            header.append(ast.unparse(statement))
    for key in sorted(constants):
        value = _drop_unread_keys(key, constants[key], nodes)
        header.append(f"{key} = {value!a}")
    lines = list(dict.fromkeys(header))  # notebook cells may repeat an import
    lines += [ast.unparse(node) for node in nodes]
    return "".join(f"{line}\n" for line in lines).encode()


def _select_definitions(
    name: str, namespace: Mapping[str, Any], statements: Sequence[ast.stmt], state: set[str], *, legacy: bool
) -> tuple[list[ast.stmt], dict[str, Any], set[str]]:
    """Return the statements and the constants that define a global name, and all global names that they involve.

    A name with a literal value becomes a constant, unless it is in `state`, the names that training may modify. Other
    names contribute their statements, whose global names are followed in turn.
    """
    bindings: dict[str, list[int]] = {}  # global name → the indices of the statements that give it its value
    for index, statement in enumerate(statements):
        for bound, is_replaced in _list_bindings(statement):
            if is_replaced:
                bindings[bound] = []
            bindings.setdefault(bound, []).append(index)

    selected: set[int] = set()
    constants = {}
    seen: set[str] = set()
    pending = [name]
    while pending:
        current = pending.pop()
        if current in seen or current not in namespace or current.startswith("__"):
            continue
        seen.add(current)
        resolve_lazy_name(sys.modules[MAIN], current)  # otherwise its first use would change the digest
        value = namespace[current]
        if current not in state and _is_literal(value):
            constants[current] = value
            continue

        indices = bindings.get(current, [])
        if indices and "_ih" in namespace and _is_outdated(current, namespace, statements, indices):
            log_once(
                logger.warning,
                f"the notebook's history lacks the source of {current} as it is defined now, as happens under %%time, "
                "so only a hash of it is recorded. To record its source, define it in a cell without a magic.",
            )
            indices = []
        if not indices and not legacy and is_defined_in(value, MAIN):  # an interactive prompt keeps no source
            constants[current] = _hash_definition(current, namespace, statements)
        elif not indices and (code := list(list_function_code([value]))):
            bytecode = describe_bytecode(tuple(code))
            constants[current] = hashlib.sha256(bytecode.encode()).hexdigest()
        else:
            selected.update(indices)
            for index in indices:
                pending += _list_global_names(statements[index])
    return [statements[index] for index in sorted(selected)], constants, seen


def _hash_definition(name: str, namespace: Mapping[str, Any], statements: Sequence[ast.stmt]) -> str:
    """Hash a class or function by its bytecode and literals, and by its text if a magic has defined it."""
    value = namespace[name]
    bytecode = describe_bytecode(tuple(list_function_code([value])))
    parts = [bytecode, describe_defaults(value), describe_attributes(value, namespace)]
    in_magic = _find_definition_in_magic(name, statements)
    if in_magic and is_compiled_from(value, name, [in_magic]) and has_defaults_of(value, name, [in_magic]):
        parts.append(hash_source(ast.unparse(in_magic).encode()))
    return hashlib.sha256(ascii(parts).encode()).hexdigest()


def _is_outdated(
    name: str, namespace: Mapping[str, Any], statements: Sequence[ast.stmt], indices: Sequence[int]
) -> bool:
    """Check whether a notebook's global name has another definition than the statements at `indices`.

    IPython's history has the text of a magic only as a string, lacks what `%run` and `exec` define, and includes the
    cells that failed.
    """
    value = namespace[name]
    if isinstance(value, ModuleType):
        return False
    recorded = [statements[index] for index in indices]
    later = statements[indices[0] + 1 :]
    in_magic = _find_definition_in_magic(name, later)
    if in_magic and ast.unparse(in_magic) != ast.unparse(recorded[0]):  # the text also shows another base class
        return True
    if not is_defined_in(value, MAIN):
        return False
    if not is_compiled_from(value, name, recorded) or not has_defaults_of(value, name, recorded):
        return True
    # Any code may set an attribute, so another value suggests another definition only after a hidden statement.
    return any(map(_runs_hidden_code, later)) and not has_attributes_of(value, recorded, namespace)


def _runs_hidden_code(statement: ast.stmt) -> bool:
    """Check whether a statement calls `%run` or `exec`, whose code the history lacks."""
    for node in ast.walk(statement):
        match node:
            case ast.Call(ast.Name("exec")) | ast.Call(ast.Attribute(attr="run_line_magic"), [ast.Constant("run"), *_]):
                return True
            case ast.Constant(str(text)) if "%run " in text:  # under another magic, such as %%capture
                return True
    return any(map(_runs_hidden_code, _parse_magic(statement)))


def _find_definition_in_magic(name: str, statements: Sequence[ast.stmt]) -> ast.stmt | None:
    """Find the last statement that defines a global name within the text of a magic."""
    definitions = []
    for statement in statements:
        definitions += [inner for inner in _parse_magic(statement) if (name, True) in _list_bindings(inner)]
    return definitions[-1] if definitions else None


def _parse_magic(statement: ast.stmt) -> Iterator[ast.stmt]:
    """Yield the statements in the text of a magic, as in `get_ipython().run_cell_magic("time", "", TEXT)`."""
    match statement:
        case ast.Expr(ast.Call(ast.Attribute(attr="run_cell_magic" | "run_line_magic"), arguments)):
            texts = [argument.value for argument in arguments if isinstance(argument, ast.Constant)]
        case _:
            return
    if not texts or texts[0] not in _EXECUTING_MAGICS:
        return

    # The text may use IPython's syntax itself, as in `!nvidia-smi`.
    source = re.sub(r"(?m)^(\s*)[!%][A-Za-z%].*$", r"\1pass", str(texts[-1]))
    tree = parse_source(str(texts[-1])) or parse_source(source)
    for inner in tree.body if tree else ():
        yield from _split_import(inner)


def _find_script(namespace: dict[str, Any]) -> Path | None:
    file = namespace.get("__file__")
    if not file or "_ih" in namespace:  # IPython's input history
        return None
    script = Path(file).absolute()
    return script if _read_script(script) else None


@cache  # a script is never reloaded
def _read_script(file: Path) -> bytes:
    return file.read_bytes() if file.is_file() else b""


def _list_statements(namespace: dict[str, Any]) -> Iterator[ast.stmt]:
    """Yield the top-level statements that the script or IPython has started so far, with one name per import."""
    sources: list[Any] = list(namespace.get("_ih", ()))  # IPython's input history
    if script := _find_script(namespace):
        sources.append(_read_script(script))
    elif not sources and sys.argv[:1] == ["-c"]:  # IPython may itself have been started with -c
        sources.append(sys.orig_argv[-len(sys.argv)])

    for number, source in enumerate(sources, start=1):
        tree = parse_source(source)
        if tree is None:
            continue
        # Only the last source is still running.
        last_line = _find_running_line(namespace) if number == len(sources) else math.inf
        for outer in tree.body:
            statements = outer.body if isinstance(outer, ast.If) and is_main_guard(outer) else [outer]
            for statement in statements:
                if statement.lineno > last_line:
                    return
                yield from _split_import(statement)


def _split_import(statement: ast.stmt) -> list[ast.stmt]:
    """Split `import a, b` into `import a` and `import b`, and likewise a `from` import. Keep any other statement."""
    if isinstance(statement, ast.Import):
        return [ast.Import([alias], statement.is_lazy) for alias in statement.names]
    if isinstance(statement, ast.ImportFrom):
        return [
            ast.ImportFrom(statement.module, [alias], statement.level, statement.is_lazy) for alias in statement.names
        ]
    return [statement]


def _find_running_line(namespace: dict[str, Any]) -> float:
    """Return the line that the top level of the script or cell is running; infinite if it has ended."""
    frame = sys._current_frames().get(threading.main_thread().ident or 0)
    line = math.inf
    while frame is not None:
        if frame.f_globals is namespace and frame.f_code.co_name == "<module>":
            line = frame.f_lineno or math.inf
        frame = frame.f_back
    return line


def _list_bindings(statement: ast.stmt) -> Iterator[tuple[str, bool]]:
    """Yield each global name that a statement sets or modifies, and whether earlier statements no longer matter.

    `x = 1` gives ("x", True). `x += 1`, `x[0] = 1` and `if flag: x = 1` give ("x", False).
    """
    is_simple = isinstance(statement, (*_DEFINITIONS, ast.Assign, ast.AnnAssign, ast.Import, ast.ImportFrom))
    for node in walk_scope([statement]):
        if isinstance(node, _DEFINITIONS):
            yield node.name, is_simple
        elif isinstance(node, ast.ImportFrom) and node.names[0].name == "*":
            module = sys.modules.get(node.module or "")
            for name in getattr(module, "__dict__", ()):
                if not name.startswith("_"):
                    yield name, is_simple
        elif isinstance(node, ast.alias):
            name = node.asname or node.name.partition(".")[0]
            adds_submodule = not node.asname and "." in node.name  # `import a.b` does not undo `import a.c`
            yield name, is_simple and not adds_submodule
        elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            yield node.id, is_simple
        elif isinstance(node, ast.Attribute | ast.Subscript) and isinstance(node.ctx, ast.Store):
            yield _find_root_name(node), False


class _ScopeNormalizer(ast.NodeTransformer):
    """Rewrite code so that `symtable` finds the same names in every Python version, because digests depend on them.

    It omits the annotations of local variables, and merges a comprehension's variables into the enclosing scope.
    """

    def visit_AnnAssign(self, node: ast.AnnAssign) -> list[ast.stmt]:
        self.generic_visit(node)
        return [node, ast.Expr(node.annotation)]

    def visit_ListComp(self, node: ast.ListComp | ast.SetComp) -> ast.AST:
        return self.generic_visit(ast.GeneratorExp(node.elt, node.generators))

    visit_SetComp = visit_ListComp

    def visit_DictComp(self, node: ast.DictComp) -> ast.AST:
        parts = [node.key] if node.value is None else [node.key, node.value]  # `**mapping` has no value
        return self.generic_visit(ast.GeneratorExp(ast.Tuple(parts), node.generators))


def _list_global_names(statement: ast.stmt) -> Iterator[str]:
    """Yield the global names that a statement reads, including those in its functions."""
    try:
        tree = _ScopeNormalizer().visit(ast.parse(ast.unparse(statement)))
        tables = [symtable.symtable(ast.unparse(tree), MAIN, "exec")]
    except SyntaxError:  # IPython allows `await` outside functions
        return
    while tables:
        table = tables.pop()
        tables += table.get_children()
        is_class = isinstance(table, symtable.Class)  # `width = width` in a class body reads the global
        for symbol in table.get_symbols():
            if symbol.is_referenced() and (is_class or symbol.is_global()):
                yield symbol.get_name()


def _is_literal(value: Any) -> bool:
    """Check whether `ascii(value)` is source code for a number, a string, or a tuple, list or dict of such values."""
    items = [value]
    for item in items:  # the list grows as containers are opened
        if type(item) in (tuple, list, *_MAPPINGS):
            if len(items) + len(item) > MAX_ITEMS:  # also stops at a container that contains itself
                return False
            items += [*item, *item.values()] if type(item) in _MAPPINGS else item
        elif type(item) is float:
            if not math.isfinite(item):  # `inf` and `nan` would be undefined names
                return False
        elif type(item) not in (bool, int, str, bytes, type(None)):
            return False
    return True


def _drop_unread_keys(name: str, value: Any, statements: Sequence[ast.stmt]) -> Any:
    """Reduce a dict that the statements use only as `name["key"]` to those keys; others may hold a seed or a path."""
    if type(value) not in _MAPPINGS:
        return value
    num_uses = 0
    keys = []
    for statement in statements:
        for node in ast.walk(statement):
            match node:
                case ast.Name(id=used_name) if used_name == name:
                    num_uses += 1
                case ast.Subscript(value=ast.Name(id=used_name), slice=ast.Constant(value=key)) if used_name == name:
                    keys.append(key)
    if len(keys) < num_uses:
        return value
    return type(value)({key: value[key] for key in keys if key in value})


def _list_state(used: Iterable[ast.stmt], statements: Sequence[ast.stmt]) -> Iterator[str]:
    """Yield the global names that training may modify, such as a call counter, a cache or a history.

    Args:
        used: The statements that the target uses.
        statements: All top-level statements. Any class counts, because a callback may modify what the model reads.
    """
    empty: set[str] = set()
    for statement in statements:
        if isinstance(statement, ast.Assign | ast.AnnAssign) and _is_empty_container(statement.value):
            targets = statement.targets if isinstance(statement, ast.Assign) else [statement.target]
            empty.update(target.id for target in targets if isinstance(target, ast.Name))

    classes = [statement for statement in statements if isinstance(statement, ast.ClassDef)]
    nodes_in_functions: list[ast.AST] = []
    for root in (*used, *classes):
        for node in ast.walk(root):
            if isinstance(node, ast.FunctionDef | ast.Lambda):
                nodes_in_functions += ast.walk(node)

    for node in nodes_in_functions:
        match node:
            case ast.Global(names=names):
                yield from names
            case ast.Subscript(ctx=ast.Store() | ast.Del()):
                yield _find_root_name(node)
            case ast.Attribute(attr=method) if method in _MUTATORS:
                yield _find_root_name(node)
            case ast.Assign() | ast.AnnAssign() | ast.Call() | ast.keyword(arg=str()):
                # A container that starts empty and gets a second name is probably filled through that name.
                for child in ast.iter_child_nodes(node):
                    if isinstance(child, ast.Name) and child.id in empty:
                        yield child.id


def _find_root_name(node: ast.expr) -> str:
    """Return `a` for an expression such as `a.b[c]`; empty if it does not start with a name."""
    while isinstance(node, ast.Attribute | ast.Subscript):
        node = node.value
    return node.id if isinstance(node, ast.Name) else ""


def _is_empty_container(node: ast.expr | None) -> bool:
    return node is not None and ast.unparse(node) in ("[]", "{}", "list()", "dict()")
