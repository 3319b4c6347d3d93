"""Name a study's sizes for readers. Folders, JSON and campaign files use the names of the stages instead."""

import math
import re

from llama_c4.config.conf_files import SHAPE_FIELDS
from llama_c4.config.formatting import format_compact
from llama_c4.config.identity import parse_choices
from llama_c4.tuning.storage import ComposedStudy

_UNITS = {"k": 1e3, "m": 1e6, "b": 1e9}
_COUNT_TOLERANCE = 0.1


def is_numbered(size: str) -> bool:
    """Check whether a size's stage has a name such as `size-2`, which only reflects its position."""
    return re.fullmatch(r"size-\d+", size) is not None


def name_size(study: ComposedStudy, stage: str) -> str:
    """Name a stage's model size: by the user's name for it, such as `20m`, or else by its parameters, as `38.5k`."""
    tuning = study.tuning
    size = tuning.definition.find_size(stage)
    parameters = tuning.stages[size].parameters
    others = [other for other in tuning.ladder if other != size]

    name = _find_given_name(study, size)
    is_taken = is_numbered(size) and any(name == _find_given_name(study, other) for other in others)
    if name and not is_taken and not _misstates_count(name, parameters):
        return name
    rounded = format_compact(parameters)
    is_ambiguous = any(format_compact(tuning.stages[other].parameters) == rounded for other in others)
    return str(parameters) if is_ambiguous else rounded


def describe_size(study: ComposedStudy, stage: str) -> str:
    """Name a size in a sentence or legend: `38.5k parameters`, or `size 20m`, because a user's name is not a count."""
    name = name_size(study, stage)
    return f"{name} parameters" if is_named_by_count(study, stage) else f"size {name}"


def is_named_by_count(study: ComposedStudy, stage: str) -> bool:
    """Check whether a size's name is its number of parameters."""
    parameters = study.tuning.stages[stage].parameters
    return name_size(study, stage) in (format_compact(parameters), str(parameters))


def name_stage(study: ComposedStudy, stage: str) -> str:
    """Name a stage by its size and any larger token budget, as in `20m with 1.6B tokens`."""
    size = name_size(study, stage)
    if stage in study.tuning.ladder:
        return size
    return f"{size} with {format_compact(study.tuning.stages[stage].tokens)} tokens"


def _misstates_count(name: str, parameters: int) -> bool:
    """Check whether a name such as `20m` reads as another parameter count, as it does with a larger vocabulary."""
    match = re.fullmatch(r"(\d+(?:\.\d+)?)([kmb])", name.lower())
    if match is None:
        return False
    stated = float(match[1]) * _UNITS[match[2]]
    return not math.isclose(stated, parameters, rel_tol=_COUNT_TOLERANCE)


def _find_given_name(study: ComposedStudy, size: str) -> str | None:
    """Find the stage's name, or else the config file of the baseline's model, unless overrides have reshaped it."""
    if not is_numbered(size):
        return size
    run = study.templates[size, study.tuning.baseline].start.run
    choices = parse_choices(run.choices)
    is_reshaped = any(f"model.{field}" in run.overrides for field in SHAPE_FIELDS)
    if "model" not in choices or is_reshaped:
        return None
    name, _ = choices["model"]
    return name
