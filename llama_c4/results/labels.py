"""What tells runs apart, in a few words: the settings in which they differ."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from itertools import takewhile
from typing import Any

from llama_c4.config.conf_files import SHAPE, model_names
from llama_c4.config.fields import added_settings, leaves, setting_of
from llama_c4.metrics import formatting
from llama_c4.results.run_summary import DATA_SEED, SEED

Settings = Mapping[str, Any]

MAX_WORDS = 3
"""Settings of a label, where fewer would tell the runs apart; it has more only where they are needed."""
_LONGEST_VALUE = 24


def labels(runs: Sequence[Settings]) -> list[str]:
    """A label for each of some runs, such as `muon lr=0.02`, of recipe settings before others.

    Runs with the same settings get the same label, and it is empty where nothing differs.
    """
    named = [with_model_name(settings) for settings in runs]
    keys = _telling_keys(named, sorted(differing(named), key=place_of))
    ends = [key.rpartition(".")[2] for key in keys]
    words = {key: key if ends.count(end) > 1 else end for key, end in zip(keys, ends, strict=True)}
    return [_label(settings, words) for settings in named]


def differing(runs: Sequence[Settings]) -> list[str]:
    """Dotted keys that are not the same in all runs, but for `run.*`, in the order of the settings."""
    if len(runs) < 2:
        return []
    keys = [key for key in dict.fromkeys(key for settings in runs for key in settings) if not key.startswith("run.")]
    # Most settings are the same everywhere: comparing values is much cheaper than saying them.
    return [
        key
        for key in keys
        if any(_value(settings, key) != _value(runs[0], key) for settings in runs)
        and len({said(settings, key) for settings in runs}) > 1
    ]


def said(settings: Settings, key: str) -> str:
    value = _value(settings, key)
    return formatting.MISSING if value is ... else formatting.setting(value)


def _value(settings: Settings, key: str) -> Any:
    """Of a setting that was added later, an older run has what it did before."""
    return settings[key] if key in settings else added_settings().get(key, ...)


def with_model_name(settings: Settings) -> Settings:
    """The settings with the published name of their model, such as 20m, in the place of its shape."""
    shape = tuple(size for field in SHAPE if isinstance(size := settings.get(f"model.{field}"), int))
    name = model_names().get(shape)
    if name is None:
        return settings
    rest = {key: value for key, value in settings.items() if key.removeprefix("model.") not in SHAPE}
    return {"model.name": name} | {key: value for key, value in rest.items() if key != "model.name"}


def _telling_keys(runs: Sequence[Settings], keys: Sequence[str]) -> list[str]:
    """As few keys as tell all runs apart, and more of the recipe up to `MAX_WORDS`."""
    kept: list[str] = []
    for key in keys:
        if _num_kinds(runs, [*kept, key]) > _num_kinds(runs, kept):
            kept.append(key)
    for key in reversed(kept):
        others = [other for other in kept if other != key]
        if _num_kinds(runs, others) == _num_kinds(runs, kept):
            kept = others
    more = [key for key in keys if key not in kept and is_recipe(key)][: max(0, MAX_WORDS - len(kept))]
    return [key for key in keys if key in (*kept, *more)]


def _num_kinds(runs: Sequence[Settings], keys: Sequence[str]) -> int:
    return len({tuple(said(settings, key) for key in keys) for settings in runs})


def place_of(key: str) -> tuple[bool, bool, bool]:
    """Recipe settings stand first, among them the names of variants, then the seed."""
    return not is_recipe(key), key != SEED, not key.endswith(".name")


@cache
def is_recipe(key: str) -> bool:
    """Whether a setting decides numbers; one that this version does not know may do so."""
    known = leaves().get(setting_of(key))
    return key not in (SEED, DATA_SEED) and (known is None or known[0].kind == "recipe")


def _label(settings: Settings, words: Mapping[str, str]) -> str:
    """Names of variants stand alone; what a run does not have is left out, unless nothing else is left."""
    there = {key: word for key, word in words.items() if key in settings} or words
    parts = [(key, word, _short(said(settings, key))) for key, word in there.items()]
    return " ".join(value if key.endswith(".name") else f"{word}={value}" for key, word, value in parts)


def _short(value: str) -> str:
    """The end of a long value, which is where paths differ; lists for packed workers by their ends."""
    if value.startswith("[") and value.count(",") > 1:
        return f"[{value[1:].split(',')[0]},…,{value[:-1].rpartition(',')[2]}]"
    return value if len(value) <= _LONGEST_VALUE else f"…{value[1 - _LONGEST_VALUE :]}"


def apart(found: Sequence[str], more: Callable[[list[int]], Sequence[str]]) -> list[str]:
    """Labels with something else behind those that stand there twice, where that tells them apart.

    Args:
        more: Gets the places of equal ones, and gives a text for each.
    """
    places: dict[str, list[int]] = {}
    for place, label in enumerate(found):
        places.setdefault(label, []).append(place)
    told = list(found)
    for label, alike in places.items():
        others = more(alike) if len(alike) > 1 else [""]
        if len(set(others)) > 1:
            for place, other in zip(alike, others, strict=True):
                told[place] = f"{label} {other}".strip()
    return told


# --- names ------------------------------------------------------------------------------------------------------------

LONGEST_NAME = 76
_DIGITS = re.compile("[0-9a-f]{8}")


def without_digits(name: str) -> str:
    """The name of a run without the digits of its recipe identity."""
    head, _, end = name.rpartition("-")
    return head if head and _DIGITS.fullmatch(end) else name


def short_names(names: Sequence[str]) -> list[str]:
    """Names of runs without the digits of the recipe and without the words that all begin or end with, where what is
    left still tells them apart; of longer ones the middle is left out."""
    bare = [without_digits(name).split("-") for name in names]
    for shorter in (_without_common(bare), bare):
        found = ["-".join(own) for own in shorter]
        if all(found) and len(set(found)) == len(names) > 1:
            return [elided(name) for name in found]
    return [elided(name) for name in names]


def _without_common(words: Sequence[list[str]]) -> list[list[str]]:
    start = _num_common(words)
    rest = [own[start:] for own in words]
    end = _num_common([own[::-1] for own in rest])
    return [own[: len(own) - end] for own in rest]


def _num_common(words: Sequence[list[str]]) -> int:
    """How many words all begin with."""
    return sum(1 for _ in takewhile(lambda column: len(set(column)) == 1, zip(*words, strict=False)))


def elided(name: str, letters: int = LONGEST_NAME) -> str:
    """A name without its middle where it is longer than so many letters."""
    keep = (letters - 1) // 2
    return name if len(name) <= letters else f"{name[:keep]}…{name[-keep:]}"
