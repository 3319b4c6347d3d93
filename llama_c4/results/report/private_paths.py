"""Remove absolute paths from a report, because they can identify its author."""

import os
from collections.abc import Callable, Sequence
from dataclasses import fields, is_dataclass, replace
from itertools import pairwise
from pathlib import Path
from typing import Any, cast

from llama_c4.config.private_data import USER_PARENTS, replace_paths
from llama_c4.results.document import Markup
from llama_c4.results.runs.run_summary import RunSummary


def hide_paths[Content](content: Content) -> Content:
    """Copy blocks, charts or text without absolute paths, except for finished markup.

    A path becomes relative to the working directory, or `.../NAME` with as many folders as tell it from the others.
    """
    paths: dict[Path, None] = {}

    def collect(path: Path) -> str:
        paths[path] = None
        return ""

    # The first pass only collects the paths, because each short form depends on the other paths.
    map_text(content, lambda text: replace_paths(text, collect))
    short_paths = _shorten_paths(list(paths))

    def shorten(path: Path) -> str:
        return short_paths.get(path, "...")

    return map_text(content, lambda text: replace_paths(text, shorten))


def map_text[Content](content: Content, change: Callable[[str], str]) -> Content:
    """Copy nested lists, tuples, dicts and dataclasses, applying `change` to every string in them."""
    if isinstance(content, (Markup, RunSummary, float, int)):
        return cast("Content", content)
    mapped: Any = content
    if isinstance(content, str):
        mapped = change(content)
    elif type(content) in (list, tuple):
        mapped = type(mapped)(map_text(item, change) for item in mapped)
    elif type(content) is dict:
        mapped = {map_text(key, change): map_text(value, change) for key, value in mapped.items()}
    elif is_dataclass(content):
        names = [field.name for field in fields(content) if field.init]
        values = {name: map_text(getattr(mapped, name), change) for name in names}
        mapped = replace(mapped, **values)
    return cast("Content", mapped)


def _shorten_paths(paths: Sequence[Path]) -> dict[Path, str]:
    """Give each path a distinct short form. Paths that differ only in a home folder or above it are numbered."""
    home = Path(os.path.expanduser("~"))  # noqa: PTH111 - Path raises for an unknown user
    working_dir = Path.cwd()
    short_paths = {}
    namesakes: dict[str, dict[Path, tuple[str, ...]]] = {}
    for path in paths:
        if path == home:
            short_paths[path] = "~"
        elif path.is_relative_to(working_dir) and working_dir not in home.parents:
            short_paths[path] = str(path.relative_to(working_dir))
        else:
            namesakes.setdefault(path.name, {})[path] = _list_public_names(path, home)

    # Among paths with the same last name, keep the fewest trailing names that distinguish each path from the others.
    for group in namesakes.values():
        for number, (path, names) in enumerate(group.items(), start=1):
            others = [other_names for other, other_names in group.items() if other != path]
            length = 1
            while length < len(names) and any(other[-length:] == names[-length:] for other in others):
                length += 1
            prefix = f"...{number}" if names in others else "..."
            short_paths[path] = "/".join([prefix, *names[-length:]])
    return short_paths


def _list_public_names(path: Path, home: Path) -> tuple[str, ...]:
    """List the names in a path that follow every folder that may be named after a user, or else only the last.

    For example, `/scratch/ada/runs/demo` gives `("runs", "demo")`.
    """
    start = 1
    for index, (parent, name) in enumerate(pairwise(path.parts[:-1]), start=1):
        if name == home.name or USER_PARENTS.fullmatch(parent):
            start = index + 1
    return path.parts[start:]
