"""Alternative spellings of overrides: aliases, `--key=value` flags and Python literals. Does not import Hydra."""

import ast
import re
from collections.abc import Iterable

from llama_c4.config.conf_files import group_choices
from llama_c4.config.formatting import to_hydra_value

ALIASES = {
    "optimizer": "optim",
    "schedule": "lr_schedule",
    "scheduler": "lr_schedule",
    "lr_scheduler": "lr_schedule",
    "dataset": "data",
    "parametrization": "model.parametrization",
    **{f"{group}.class_path": f"{group}._target_" for group in ("model", "optim", "lr_schedule", "data")},
    "training.tokens_per_parameters": "training.tokens_per_parameter",
}
"""Alternative names of a group, which also apply to its keys, or of a setting."""


def resolve_alias(key: str) -> str:
    """Return the standard name of a config group or dotted key."""
    root, dot, rest = key.partition(".")
    key = f"{ALIASES.get(root, root)}{dot}{rest}"
    return ALIASES.get(key, key)


def read_override_key(override: str) -> str:
    """Return an override's key as it is spelled, without the optional `+` or `++`. A deletion keeps its `~`."""
    return override.partition("=")[0].lstrip("+")


def translate_flags(arguments: Iterable[str]) -> list[str]:
    """Turn `--optim.lr=0.002`, the form that a W&B agent passes, into `optim.lr=0.002`; keep all other arguments."""
    translated = []
    for argument in arguments:
        if flag := re.fullmatch(r"--([+\w./@]+)=(.*)", argument, re.DOTALL):
            key, value = flag.groups()
            # A plain name, as in --resume=FOLDER, is a flag of the command unless it names a config group.
            if not key.isidentifier() or resolve_alias(key) in {*group_choices(), "run"}:
                argument = f"{key}={translate_python_value(value)}"
        translated.append(argument)
    return translated


def translate_python_value(text: str) -> str:
    """Rewrite Python's `str()` of None, a list or a dictionary in Hydra's grammar."""
    if text != "None" and not text.startswith(("[", "{")):
        return text
    try:
        value = ast.literal_eval(text)
    except ValueError, SyntaxError, TypeError, MemoryError, RecursionError:
        return text
    return text if isinstance(value, tuple) else to_hydra_value(value)  # a tuple is a sweep of lists
