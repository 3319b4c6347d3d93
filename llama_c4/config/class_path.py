"""Import a user's class from `class_path` and validate its `init_args` before it is instantiated."""

from __future__ import annotations

import inspect
import json
import sys
from collections.abc import Callable, Mapping
from difflib import get_close_matches
from functools import partial
from importlib import import_module
from typing import Any

from pydantic import ConfigDict, PydanticUserError, TypeAdapter, ValidationError

from llama_c4.config.errors import ConfigError
from llama_c4.config.formatting import format_value
from llama_c4.config.schema import CustomDataConfig, CustomOptimConfig

_EXPECTED_CLASS = {"optim": "subclass of torch.optim.Optimizer", "data": "class with a method `texts`"}


def load_custom_class(
    config: CustomOptimConfig | CustomDataConfig, base: type, *, reserved: Mapping[str, str]
) -> Callable[..., Any]:
    """Return the configured class with its `init_args` bound. Its module may be in the working directory.

    Args:
        config: The section that has `class_path` and `init_args`.
        base: The required base class.
        reserved: Constructor arguments that `init_args` may not set, each mapped to what sets it, for messages.

    Raises:
        ConfigError: The module or class does not exist, or the arguments do not match its constructor. Lists all
            errors.
    """
    group = "optim" if isinstance(config, CustomOptimConfig) else "data"
    cls = _import_class(group, config.class_path, base)
    parameters = _read_signature(cls).parameters.values()
    keyword_parameters = {
        parameter.name: parameter
        for parameter in parameters
        if parameter.kind in (parameter.POSITIONAL_OR_KEYWORD, parameter.KEYWORD_ONLY)
    }
    has_var_kwargs = any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters)
    key, errors, arguments = f"{group}.init_args", [], {}
    for name, value in config.init_args.items():
        assignment = f"{key}.{name}={format_value(value)}"
        if name in reserved:
            errors.append(f"{assignment}: this argument is set by {reserved[name]}. Remove it.")
        elif name in keyword_parameters:
            try:
                arguments[name] = _convert_argument(value, keyword_parameters[name].annotation)
            except ValidationError:
                expected = inspect.formatannotation(keyword_parameters[name].annotation)
                errors.append(f"{assignment}: expected {expected}.")
        elif has_var_kwargs:
            arguments[name] = value
        else:
            valid_names = [candidate for candidate in keyword_parameters if candidate not in reserved]
            similar = get_close_matches(name, valid_names, n=1)
            hint = (
                f"did you mean {key}.{similar[0]}?"
                if similar
                else f"valid arguments: {', '.join(valid_names) or 'none'}"
            )
            errors.append(f"{assignment}: {cls.__name__} has no argument {name}; {hint}")
    for name, parameter in keyword_parameters.items():
        if parameter.default is parameter.empty and name not in (*reserved, *config.init_args):
            errors.append(f"{key}.{name} has no value, but {cls.__name__} requires it. Set {key}.{name}=VALUE.")
    if errors:
        raise ConfigError(*errors)
    return partial(cls, **arguments)


def _import_class(group: str, class_path: str, base: type) -> type:
    module_name, _, name = class_path.rpartition(".")
    assignment = f"{group}.class_path={class_path}"
    if "" not in sys.path:
        sys.path.append("")  # kept for the class's lazy imports; the Python API removes it when its call ends
    try:
        module = import_module(module_name)
    except Exception as error:  # a user's module can raise anything
        reason = f"{type(error).__name__}: {error}"
        raise ConfigError(
            f"{assignment}: cannot import {module_name} ({reason}). Fix the module or choose another class."
        ) from error
    classes = {key: value for key, value in vars(module).items() if isinstance(value, type) and issubclass(value, base)}
    if name in classes:
        return classes[name]
    available = ", ".join(key for key, value in classes.items() if value is not base)
    raise ConfigError(
        f"{assignment}: {module_name} has no {_EXPECTED_CLASS[group]} with that name. Available: {available or 'none'}."
    )


def _read_signature(cls: type) -> inspect.Signature:
    """Return a class's signature. Annotations are evaluated, unless some use names that are undefined at run time."""
    try:
        return inspect.signature(cls, eval_str=True)
    except (NameError, AttributeError, TypeError):
        if sys.version_info >= (3, 14):  # unquoted annotations are deferred, and would raise the same error again
            from annotationlib import Format

            return inspect.signature(cls, annotation_format=Format.STRING)
        return inspect.signature(cls)


def _convert_argument(value: Any, annotation: Any) -> Any:
    """Convert a JSON value to its annotated type, such as a list to a tuple. Keep it if the type is unknown."""
    if annotation is inspect.Parameter.empty or isinstance(annotation, str):
        return value
    try:
        adapter = TypeAdapter(annotation, config=ConfigDict(strict=True, arbitrary_types_allowed=True))
    except PydanticUserError:
        return value
    return adapter.validate_json(json.dumps(value))
