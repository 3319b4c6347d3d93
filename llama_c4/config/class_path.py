"""Classes that a configuration names by `class_path` and gives `init_args`, checked before they are called."""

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
from llama_c4.config.formatting import show
from llama_c4.config.schema import CustomDataConfig, CustomOptimConfig

WANTED = {"optim": "subclass of torch.optim.Optimizer", "data": "class with a method `texts`"}


def custom_class(
    config: CustomOptimConfig | CustomDataConfig, base: type, *, given: Mapping[str, str]
) -> Callable[..., Any]:
    """The class of a configuration with its `init_args` filled in; the module may lie in the working directory too.

    Args:
        base: What it must be a subclass of, in words in `WANTED`.
        given: Arguments that `init_args` cannot have, and what sets them.
    Raises:
        ConfigError: No such module or class, or arguments that its constructor does not take; with every fault.
    """
    group = "optim" if isinstance(config, CustomOptimConfig) else "data"
    cls = _load(group, config.class_path, base)
    parameters = _signature(cls).parameters.values()
    known = {p.name: p for p in parameters if p.kind in (p.POSITIONAL_OR_KEYWORD, p.KEYWORD_ONLY)}
    takes_any = any(p.kind is p.VAR_KEYWORD for p in parameters)
    key, faults, arguments = f"{group}.init_args", [], {}
    for name, value in config.init_args.items():
        text = f"{key}.{name}={show(value)}"
        if name in given:
            faults.append(f"{text}: {given[name]} sets it; leave it out")
        elif name in known:
            try:
                arguments[name] = _converted(value, known[name].annotation)
            except ValidationError:
                wanted = inspect.formatannotation(known[name].annotation)
                faults.append(f"{text} is not {wanted}; set {key}.{name} to such a value")
        elif takes_any:
            arguments[name] = value
        else:
            others = [other for other in known if other not in given]
            near = get_close_matches(name, others, n=1)
            way = f"did you mean {key}.{near[0]}?" if near else f"it has {', '.join(others) or 'none'}"
            faults.append(f"{text}: {cls.__name__} has no argument {name}; {way}")
    for name, p in known.items():
        if p.default is p.empty and name not in (*given, *config.init_args):
            faults.append(f"{key}.{name} has no value, and {cls.__name__} needs one; set {key}.{name}=VALUE")
    if faults:
        raise ConfigError(*faults)
    return partial(cls, **arguments)


def _load(group: str, class_path: str, base: type) -> type:
    place, _, name = class_path.rpartition(".")
    text = f"{group}.class_path={class_path}"
    if "" not in sys.path:
        sys.path.append("")  # kept for the class's lazy imports; the Python API removes it when its call ends
    try:
        module = import_module(place)
    except Exception as error:  # whatever is wrong in it
        reason = f"{type(error).__name__}: {error}"
        raise ConfigError(f"{text}: {place} cannot be imported ({reason}); mend it, or name another class") from error
    classes = {key: value for key, value in vars(module).items() if isinstance(value, type) and issubclass(value, base)}
    if name in classes:
        return classes[name]
    others = ", ".join(key for key, value in classes.items() if value is not base)
    raise ConfigError(f"{text}: {place} has no {WANTED[group]} of that name; it has {others or 'none'}")


def _signature(cls: type) -> inspect.Signature:
    """With its annotations where they can be had: some are there for type checkers alone."""
    try:
        return inspect.signature(cls, eval_str=True)
    except (NameError, AttributeError, TypeError):
        if sys.version_info >= (3, 14):  # unquoted annotations are deferred, and would raise the same error again
            from annotationlib import Format

            return inspect.signature(cls, annotation_format=Format.STRING)
        return inspect.signature(cls)


def _converted(value: Any, annotation: Any) -> Any:
    """A value of JSON as its annotation wants it, such as a list as a tuple; unchanged where that says nothing."""
    if annotation is inspect.Parameter.empty or isinstance(annotation, str):
        return value
    try:
        adapter = TypeAdapter(annotation, config=ConfigDict(strict=True, arbitrary_types_allowed=True))
    except PydanticUserError:
        return value
    return adapter.validate_json(json.dumps(value))
