"""Name a function that a callback has created during training, and find its code again in another process.

Its code is nested in that of a function which existed after `on_train_start`.
"""

import hashlib
import re
from collections.abc import Iterable, Mapping
from types import CodeType, FunctionType
from typing import Any

from torch.optim import swa_utils

from llama_c4.runtime.user_code.running_source import describe_bytecode, walk_code

Namespaces = dict[CodeType, dict[str, Any]]
"""Code → its global variables."""
_COMPREHENSION = re.compile(r"<(list|dict|set)comp>\.")
"""Checkpoints from Python 3.11 have these scopes in their names."""
AVERAGES = {name: getattr(swa_utils, name) for name in swa_utils.__all__ if name.endswith("_avg_fn")}


def describe_average(value: Any) -> dict[str, Any] | None:
    """Describe a result of one of `AVERAGES`, such as `get_ema_multi_avg_fn(0.9)`. Return None for any other value."""
    function = vars(value).get("__wrapped__") if isinstance(value, FunctionType) else None  # by `torch.no_grad`
    if not isinstance(function, FunctionType) or function.__globals__ is not vars(swa_utils):
        return None
    name = function.__qualname__.partition(".")[0]
    cells = [cell.cell_contents for cell in function.__closure__ or ()]
    has_only_numbers = all(type(cell) in (int, float) for cell in cells)
    return {"average": name, "arguments": cells} if name in AVERAGES and has_only_numbers else None


def describe_function(function: FunctionType) -> dict[str, Any]:
    """Identify a function by its name and content. Unlike its line number, these survive the edit of a comment."""
    code = function.__code__
    return {"code": [function.__module__, code.co_qualname, _hash_code(code)], "variables": list(code.co_freevars)}


def find_named_code(entry: Mapping[str, Any], objects: Iterable[Any]) -> Namespaces:
    """Find all code with a saved function's name within the functions among some objects."""
    module, saved_name, _ = entry["code"]
    name = _COMPREHENSION.sub("", saved_name)
    namespaces: Namespaces = {}
    for function in objects:
        if isinstance(function, FunctionType) and function.__module__ == module:
            namespaces |= {
                code: function.__globals__ for code in walk_code(function.__code__) if code.co_qualname == name
            }
    return namespaces


def select_same_code(entry: Mapping[str, Any], candidates: Iterable[CodeType]) -> CodeType | None:
    """Select the code that has a saved function's bytecode."""
    _, _, digest = entry["code"]
    return next((code for code in candidates if _hash_code(code) == digest), None)


def select_recompiled_code(entry: Mapping[str, Any], candidates: Iterable[CodeType]) -> CodeType | None:
    """Select the only code that fits a saved closure, whose bytecode an edit or another Python version has changed."""
    num_cells = sum(label.startswith("<cell ") for label in entry["labels"])
    fitting = [code for code in candidates if len(code.co_freevars) == num_cells]
    if len(fitting) != 1:
        return None
    # The cells are sorted by the variables' names, so renaming one could swap their values.
    variables = list(fitting[0].co_freevars)
    return fitting[0] if variables == entry.get("variables", variables) else None


def _hash_code(code: CodeType) -> str:
    constants = []
    for constant in code.co_consts:
        if type(constant) is int:
            constants.append(repr(constant))
        elif constant is not None:
            constants.append(describe_bytecode(constant))
    digest = hashlib.sha256(code.co_code + repr([code.co_names, constants]).encode())
    return digest.hexdigest()[:16]
