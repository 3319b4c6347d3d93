"""Find the settings of a study's arms that are worth tuning, and name them in sentences.

Only the study's stored configs and notes are read, because a report must not import the user's classes.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from typing import Any

from llama_c4.config.dotted_keys import flatten_elements
from llama_c4.config.identity import select_settings
from llama_c4.config.schema import RunConfig
from llama_c4.launch.tune.templates import Template
from llama_c4.studies.report.plotting.axis_names import name_setting
from llama_c4.studies.scaling.observations import LR_KEY
from llama_c4.studies.stats.optimum_fit import TIME_CONSTANT_SCALE, choose_scale

DECAY_KEY = "optim.weight_decay"
_DEFAULT_NOTE = re.compile(r"keeps its class's default (\w+)=(.+)")
_OWN_KEY = re.compile(r"optim\.\w+(\.\d+)?")
"""A setting of the main optimizer, or an element of it. A longer key belongs to some of the parameters."""


def read_class_defaults(template: Template) -> dict[str, Any]:
    """Return key → value for the betas or momentum that an arm leaves to its optimizer's class."""
    defaults = {}
    for note in template.notes:
        if match := _DEFAULT_NOTE.fullmatch(note):
            with suppress(SyntaxError, ValueError):  # a default need not be a literal
                value = ast.literal_eval(match[2])
                defaults[f"optim.{match[1]}"] = list(value) if isinstance(value, tuple) else value
    return defaults


def read_settings(config: RunConfig, template: Template) -> dict[str, Any]:
    """Return a run's recipe and its class's defaults, by the keys of overrides. A list gives its elements."""
    recipe = read_class_defaults(template)
    for key, value in select_settings(config, "recipe").items():
        recipe[key.replace(".init_args.", ".")] = value
    scalars = {key: value for key, value in recipe.items() if not isinstance(value, list) and value not in (None, {})}
    return scalars | flatten_elements(recipe)


def is_beta(key: str) -> bool:
    """Check whether a key is a beta or the momentum of an optimizer."""
    return key.startswith("optim.") and choose_scale(key, [0.5]) is TIME_CONSTANT_SCALE


def list_main_keys(settings: Collection[str]) -> list[str]:
    """List an arm's rate, and the betas or momentum and the weight decay of its main optimizer."""
    betas = [key for key in settings if _OWN_KEY.fullmatch(key) and is_beta(key)]
    return [key for key in (LR_KEY, *betas, DECAY_KEY) if key in settings]


def list_part_keys(settings: Collection[str]) -> list[str]:
    """List the betas and weight decays of only some parameters, such as Muon's `optim.embedding.beta1`."""
    nested = [key for key in settings if key.startswith("optim.") and not _OWN_KEY.fullmatch(key)]
    return [key for key in nested if is_beta(key) or key.endswith(".weight_decay")]


def name_kinds(keys: Iterable[str]) -> list[str]:
    """Name the kinds of some settings without repeats, such as `betas` for `optim.beta1` and `optim.betas.0`."""
    kinds = []
    for key in keys:
        if is_beta(key):
            kinds.append("momentum" if key.endswith("momentum") else "betas")
        else:
            kinds.append("weight decay" if key.endswith(".weight_decay") else name_setting(key))
    return list(dict.fromkeys(kinds))


def join_words(words: Sequence[str]) -> str:
    """Join words as in `a, b and c`."""
    if len(words) < 2:
        return "".join(words)
    return f"{', '.join(words[:-1])} and {words[-1]}"
