"""Resolve a config's interpolations key by key, so that every failure can be reported; define `${calc:…}`."""

import ast
import math
import operator
import os
import re
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any

import omegaconf
from omegaconf import MISSING, DictConfig, ListConfig, OmegaConf
from omegaconf.errors import InterpolationToMissingValueError, MissingMandatoryValue, OmegaConfBaseException
from omegaconf.resolvers import oc

from llama_c4.config.dotted_keys import flatten_keys, get_dotted
from llama_c4.config.environment_text import ENVIRONMENT_ERROR, fill_path, fill_references, list_variables, read_masked
from llama_c4.config.fields import coerce_value, is_text_key, leaves, list_tagged

_OPERATIONS: dict[object, Callable[..., Any]] = {
    ast.Add: operator.add, ast.Sub: operator.sub, ast.Mult: operator.mul, ast.Div: operator.truediv,
    ast.FloorDiv: operator.floordiv, ast.Mod: operator.mod, ast.Pow: operator.pow, ast.USub: operator.neg,
    "min": min, "max": max, "int": int, "round": lambda x: round(x), "sqrt": math.sqrt,
}  # fmt: skip
_MAX_EXPRESSION_LENGTH = 400
_MAX_MAGNITUDE = 1e30
_MAX_EXPONENT = 100
_TARGET_NAMES = ("_target_", "class_path")


def register_resolver() -> None:
    """Make `${calc:EXPRESSION}` available, unless the application has its own resolver of that name."""
    if not OmegaConf.has_resolver("calc"):
        _register("calc", lambda expression: calculate(str(expression)))


def _register(name: str, resolver: Callable[..., Any]) -> None:
    # OmegaConf 2.4 deprecates `register_new_resolver`, but in 2.3 `register_resolver` is an older, deprecated API.
    is_old = omegaconf.__version__.startswith("2.3.")
    register: Any = OmegaConf.register_new_resolver if is_old else OmegaConf.register_resolver
    register(name, resolver, replace=True)


def calculate(expression: str) -> float:
    """Evaluate an arithmetic expression in Python's syntax, without running code and in bounded time.

    Raises:
        ValueError: The expression has anything but numbers and `_OPERATIONS`, is too large, or has no real value.
    """

    def evaluate(node: ast.expr) -> Any:
        value: Any = None
        match node:
            case ast.Constant():
                value = node.value
            case ast.UnaryOp(op, operand) if type(op) in _OPERATIONS:
                value = _OPERATIONS[type(op)](evaluate(operand))
            case ast.BinOp(left, op, right) if type(op) in _OPERATIONS:
                a, b = evaluate(left), evaluate(right)
                is_too_large = isinstance(op, ast.Pow) and b > _MAX_EXPONENT
                if not is_too_large:
                    value = _OPERATIONS[type(op)](a, b)
            case ast.Call(ast.Name(name), arguments, []) if name in _OPERATIONS:
                value = _OPERATIONS[name](*map(evaluate, arguments))
        if type(value) not in (int, float) or not abs(value) <= _MAX_MAGNITUDE:
            raise ValueError(f"{ast.unparse(node)} is not a number of magnitude at most {_MAX_MAGNITUDE:g}")
        return value

    try:
        if len(expression) > _MAX_EXPRESSION_LENGTH:
            raise ValueError(f"longer than {_MAX_EXPRESSION_LENGTH} characters")
        return evaluate(ast.parse(expression.strip(), mode="eval").body)
    except (ValueError, SyntaxError, ArithmeticError, TypeError, RecursionError) as error:
        raise ValueError(
            f"cannot calculate {expression[:80]!r} ({error}). Use numbers, + - * / // % **, min, max, int, round, sqrt"
        ) from None


def resolve_settings(
    config: DictConfig, names: Iterable[str] | None = None, prefix: str = ""
) -> tuple[dict[str, Any], dict[str, str]]:
    """Convert a config to nested dictionaries. An observer's arguments only refer to text from the environment.

    Args:
        config: The config, or one of its sections.
        names: The top-level keys to convert; None for all.
        prefix: The config's own dotted key, with a trailing dot.

    Returns:
        The resolved settings, and dotted key → reason for each setting that could not be resolved.
    """
    tree, unresolved = _resolve_section(config, names, prefix)
    callback_names = [name for name in tree if tree[name] and f"{prefix}{name}".partition(".")[0] == "callbacks"]
    if callback_names:
        _insert_references(tree, _resolve_masked(config, callback_names, prefix))
    return tree, unresolved


def _resolve_masked(config: DictConfig, names: Iterable[str], prefix: str) -> Any:
    """Resolve some top-level keys with references in place of the text of variables."""
    _register("oc.env", read_masked)
    try:
        masked, _ = _resolve_section(config, names, prefix)
    finally:
        _register("oc.env", oc.env)
    return map_text(masked, fill_path)


def _insert_references(values: dict[str, Any], masked: Mapping[str, Any]) -> None:
    """Replace values by their masked forms, except in a training callback, whose recipe needs the values."""
    if _convert_interpolated("affects_training", values.get("affects_training")):
        return
    for name in masked.keys() & values.keys():
        if isinstance(values[name], dict) and isinstance(masked[name], dict):
            _insert_references(values[name], masked[name])
        elif not name.endswith(_TARGET_NAMES) and map_text(masked[name], fill_references) == values[name]:
            values[name] = masked[name]


def list_environment_errors(config: DictConfig, tree: Mapping[str, Any]) -> list[str]:
    """List an error for each argument of a class that has text from the environment in the resolved `tree`."""
    if "oc.env" not in str(config):
        return []
    masked = flatten_keys(_resolve_masked(config, tree, ""))
    values = flatten_keys(map_text(tree, str))  # with lists for tuples, like `masked`
    sections = tuple(key.rpartition(".")[0] + "." for key in values if key.endswith(_TARGET_NAMES) and values[key])
    # `masked` also has indirect references, but none within a path that exists.
    folder_texts = [(masked.get(key), select_unresolved(config, key)) for key in ("run.name", "run.output_dir")]
    stored_variables = re.findall(r"oc\.env:(\w+)", str(folder_texts))
    errors = []
    for key, value in masked.items():  # `oc.decode` may have turned one of these keys into a section of `values`
        is_argument = key.startswith(sections) and key not in leaves() and not key.endswith(_TARGET_NAMES)
        variables = set(list_variables(value))
        is_stored = bool(variables) and variables.issubset(stored_variables)
        if is_argument and values.get(key) != value and not is_stored:
            written = select_unresolved(config, key)  # None below an interpolated section
            errors.append(f"{key}={written or '${…}'}: {ENVIRONMENT_ERROR}")
    return errors


def _resolve_section(
    config: DictConfig, names: Iterable[str] | None, prefix: str
) -> tuple[dict[str, Any], dict[str, str]]:
    tree: dict[str, Any] = {}
    unresolved: dict[str, str] = {}
    raw_values = dict(config.items_ex(resolve=False))
    if names is None:
        names = map(str, raw_values)
    for name in names:
        key = f"{prefix}{name}"
        value = raw_values.get(name, MISSING)
        if isinstance(value, int | float | str | None) and value != MISSING and "${" not in str(value):
            # Fast path for plain values: OmegaConf's lookup would dominate the time to plan a sweep.
            tree[name] = coerce_value(key, value)
            continue
        try:
            is_interpolation = name in raw_values and OmegaConf.is_interpolation(config, name)
            value = config[name]
            if isinstance(value, DictConfig):
                tree[name], nested_unresolved = _resolve_section(value, None, f"{key}.")
                unresolved |= nested_unresolved
            elif value is None and is_interpolation and (source := _find_null_source(config, name, key)):
                unresolved[key] = f"it interpolates {source}, which is null. Set {source}=VALUE."
            else:
                plain_value = OmegaConf.to_container(value, resolve=True) if isinstance(value, ListConfig) else value
                if is_interpolation and key in leaves():
                    plain_value = _convert_interpolated(key, plain_value)
                tree[name] = coerce_value(key, plain_value)
        except OmegaConfBaseException as error:
            unresolved[key] = explain_unresolved(key, error)
    return tree, unresolved


def _convert_interpolated(key: str, value: Any) -> Any:
    """Cast an interpolated value to the setting's type: `${oc.env:...}` gives strings, and a job number is an int."""
    if is_text_key(key):
        return str(value) if type(value) in (int, float) else value
    if isinstance(value, str):
        text = value.lower()
        if text in ("true", "false"):
            return text == "true"
        for convert in (int, float):
            with suppress(ValueError):
                return convert(text)
    return value


def read_unresolved(config: DictConfig, name: str) -> Any:
    """Return a value of a config without resolving its interpolations."""
    return dict(config.items_ex(resolve=False, keys=[name])).get(name)


def select_unresolved(config: DictConfig, key: str) -> Any:
    """Return the unresolved value of a dotted key as plain data, or None if the key does not exist."""
    node: Any = config
    for name in key.split("."):
        node = read_unresolved(node, name) if OmegaConf.is_dict(node) else None
    return OmegaConf.to_container(node) if OmegaConf.is_config(node) else node


def _find_null_source(config: DictConfig, name: str, key: str) -> str | None:
    """Return the key that a null-valued setting interpolates, for the error message.

    Return None if null is acceptable: the setting is nullable and the value comes from a user-defined variable.

    Args:
        config: The section that contains the setting.
        name: The setting's name within that section.
        key: The setting's full dotted key.
    """
    source = str(read_unresolved(config, name)).strip("${}")
    is_nullable = key not in leaves() or any(type(None) in leaf.types for leaf in leaves()[key])
    if is_nullable and source not in leaves() and not source.startswith(("preset.", "hydra:")):
        return None
    return "hydra.run.dir" if source == "hydra:runtime.output_dir" else source


def explain_unresolved(key: str, error: OmegaConfBaseException) -> str:
    """Explain why a key has no value, and how to give it one."""
    reason = str(error).splitlines()[0]
    if reason.endswith("interpolation type env"):
        return f"{reason}. Write ${{oc.env:NAME}} instead of ${{env:NAME}}."
    if reason.endswith("interpolation type eval"):
        return f"{reason}. For arithmetic, write ${{calc:EXPRESSION}}."
    if variable := re.search(r"Environment variable '(.*)' not found", reason):
        return (
            f"the environment variable {variable[1]} is not set. Variables are read when you run or submit the "
            f"command, not in its jobs. Export {variable[1]} first, or set {key}=VALUE."
        )
    if "preset.model." in reason:
        return f"{reason}. A custom model can read the settings of the selected size, such as preset.model.hidden_size."
    if "preset." in reason:
        return f"the selected model has no default hyperparameters. Select model=SIZE, or set {key}=VALUE."
    if isinstance(error, InterpolationToMissingValueError):
        source = reason.split()[-1]
        return f"it interpolates {source}, which is missing. Set {source}=VALUE."
    if isinstance(error, MissingMandatoryValue):
        return f"the YAML file marks it as mandatory (???). Set {key}=VALUE."
    return f"{reason}. Set {key}=VALUE."


def escape_interpolations(value: Any) -> Any:
    """Escape `${` in all strings of a nested value, so that OmegaConf treats them as text."""
    return map_text(value, partial(re.sub, r"(\\*)\$\{", r"\1\1\\${"))


def map_text(value: Any, convert: Callable[[str], str]) -> Any:
    """Convert all strings of a nested value. Mappings become dictionaries, and tuples become lists."""
    if isinstance(value, Mapping):
        return {key: map_text(item, convert) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [map_text(item, convert) for item in value]
    return convert(value) if isinstance(value, str) else value


def expand_home(tree: dict[str, Any]) -> None:
    """Expand a leading `~` in path settings, in place. The shell does not expand it after `=`."""
    for key in list_tagged("path"):
        parent, _, name = key.rpartition(".")
        value = get_dotted(tree, key)
        if isinstance(value, str) and value.startswith("~"):
            get_dotted(tree, parent)[name] = os.path.expanduser(value)  # noqa: PTH111 - Path raises for an unknown user
