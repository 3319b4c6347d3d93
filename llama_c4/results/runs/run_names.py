"""Shorten the names of run folders for tables and legends."""

import re
from collections.abc import Sequence
from itertools import takewhile

MAX_NAME_CHARS = 76
GENERATED_SUFFIX = re.compile(r"-s(\d+(?:\.\.\d+)?(?:d\d+)?)-[0-9a-f]{8}$")
"""Matches the seeds and the recipe hash at the end of a generated run name."""
_RECIPE_HASH = re.compile("[0-9a-f]{8}")


def strip_recipe_hash(name: str) -> str:
    """Remove the recipe hash, 8 hex digits, from the end of a run name."""
    head, _, end = name.rpartition("-")
    return head if head and _RECIPE_HASH.fullmatch(end) else name


def shorten_names(names: Sequence[str]) -> list[str]:
    """Remove the recipe hash and any common prefix and suffix from run names, as long as they stay distinct.

    Names that are still too long are elided in the middle.
    """
    split_names = [strip_recipe_hash(name).split("-") for name in names]
    prefix_length = _count_common_prefix(split_names)
    without_prefix = [parts[prefix_length:] for parts in split_names]
    suffix_length = _count_common_prefix([parts[::-1] for parts in without_prefix])
    middles = [parts[: len(parts) - suffix_length] for parts in without_prefix]

    for candidates in (middles, split_names):
        joined = ["-".join(parts) for parts in candidates]
        are_distinct = len(set(joined)) == len(names)
        if len(names) > 1 and all(joined) and are_distinct:
            return [elide_middle(name) for name in joined]
    return [elide_middle(name) for name in names]


def _count_common_prefix(names: Sequence[list[str]]) -> int:
    """Count the leading parts that all names share."""
    columns = zip(*names, strict=False)
    shared = takewhile(lambda column: len(set(column)) == 1, columns)
    return len(list(shared))


def elide_middle(name: str, max_chars: int = MAX_NAME_CHARS) -> str:
    """Replace the middle of a name with `…` if it is longer than `max_chars`."""
    chars_per_side = (max_chars - 1) // 2
    return name if len(name) <= max_chars else f"{name[:chars_per_side]}…{name[-chars_per_side:]}"
