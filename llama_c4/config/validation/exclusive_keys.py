"""Settings that displace others: of the ways to say one thing, such as the budget, exactly one has a value."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from operator import attrgetter
from typing import Any

from llama_c4.config.schema import RunConfig

ALTERNATIVES = {
    "the budget": ("training.tokens_per_parameter", "training.total_tokens", "training.total_updates"),
    "the epoch length": ("training.epoch_tokens_per_parameter", "training.epoch_tokens", "training.epoch_updates"),
    "the warm-up": ("lr_schedule.warmup_steps", "lr_schedule.warmup_fraction"),
}
"""What is set → the keys that can set it."""
TOKENIZER = "data.tokenizer"
REVISION = "data.tokenizer_revision"


def displaced(given: Mapping[str, Any]) -> list[str]:
    """The keys that lose their values to those that are given.

    Args:
        given: Dotted key → value. One that is null displaces nothing; two of one thing are left to `exactly_one`.
    """
    tokenizer = given.get(TOKENIZER)
    has_none = isinstance(tokenizer, str) and not is_on_hub(tokenizer.strip("'\""))
    return [REVISION] * (has_none and REVISION not in given) + [
        key
        for keys in ALTERNATIVES.values()
        if any(given.get(key) is not None for key in keys)
        for key in keys
        if key not in given
    ]


def is_on_hub(tokenizer: str) -> bool:
    """Whether `data.tokenizer` is a name on the hub, which has revisions."""
    return tokenizer != "train" and not is_local_tokenizer(tokenizer)


def is_local_tokenizer(tokenizer: str) -> bool:
    """Whether `data.tokenizer` is a path: it ends in .json or a slash, or begins as paths do."""
    return tokenizer.endswith((".json", "/")) or tokenizer.startswith(("/", "./", "../", "~"))


def exactly_one(config: RunConfig, typed: Collection[str]) -> Iterator[str]:
    """A message for each thing that no key sets, or several do."""
    for what, keys in ALTERNATIVES.items():
        values = {key: attrgetter(key)(config) for key in keys}
        given = [key for key in keys if values[key] is not None]
        if not given:
            found = " and ".join(f"{key}=null" for key in keys)
            yield f"{found}: exactly one of them sets {what}; set {' or '.join(f'{key}=NUMBER' for key in keys)}"
        elif len(given) > 1:
            found, both = " and ".join(f"{key}={values[key]}" for key in given), "both" if len(given) == 2 else "all"
            is_typed = sum(key in typed for key in given) > 1
            way = "leave out all but one" if is_typed else f"set {' or '.join(f'{key}=NUMBER' for key in given)} alone"
            yield f"{found} are {both} set: exactly one of them sets {what}; {way}"
