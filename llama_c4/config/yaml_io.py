"""Resolved settings as YAML text and back, exactly: every number and every text comes back as it was.

Reading knows null, true, false, JSON-like numbers (`1e-05` too) and text, and nothing else of YAML's implicit types:
`on`, `007` and `2024-01-01` are text. Writing quotes whatever this reader or another one might take for a number.
"""

from __future__ import annotations

import re
from codecs import BOM_UTF16_BE, BOM_UTF16_LE
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar

import yaml

from llama_c4.config.errors import ConfigError
from llama_c4.config.formatting import odd_characters

if TYPE_CHECKING or yaml.__with_libyaml__:
    from yaml import CSafeDumper as SafeDumper
    from yaml import CSafeLoader as SafeLoader
else:  # some systems build PyYAML without it: the same values, several times slower
    from yaml import SafeDumper, SafeLoader

# What a plain word is: its tag, its form, and what it can begin with.
_WORDS = (
    ("null", r"(null|~|)$", ["n", "~", ""]),
    ("bool", r"(true|false|True|False)$", list("tfTF")),
    ("int", r"[-+]?(0|[1-9][0-9]*)$", list("-+0123456789")),
    (
        "float",
        r"([-+]?([0-9]+\.[0-9]*|\.[0-9]+)([eE][-+]?[0-9]+)?|[-+]?[0-9]+[eE][-+]?[0-9]+"
        r"|[-+]?\.(inf|Inf|INF)|\.(nan|NaN|NAN))$",
        list("-+.0123456789"),
    ),
)
_TAGS = {None, *(f"tag:yaml.org,2002:{tag}" for tag in ("null", "bool", "int", "float", "str", "seq", "map"))}


class _Reader(SafeLoader):
    """SafeLoader with the few types of a configuration; tags beyond them are errors."""

    yaml_implicit_resolvers: ClassVar[dict[str, Any]] = {}  # type: ignore[misc]
    yaml_constructors: ClassVar[dict[Any, Any]] = {
        tag: make for tag, make in yaml.SafeLoader.yaml_constructors.items() if tag in _TAGS
    }

    def construct_mapping(self, node: yaml.MappingNode, deep: bool = False) -> dict[Any, Any]:
        """A mapping whose keys are text and stand there once each: of two YAML would silently take the last."""
        names = [key.value for key, _ in node.value]
        twice = next((key for key, _ in node.value if names.count(key.value) > 1), None)
        if twice is not None:
            raise yaml.constructor.ConstructorError(None, None, f"{twice.value} stands there twice", twice.start_mark)
        return {str(key): value for key, value in super().construct_mapping(node, deep).items()}


class _Writer(SafeDumper):
    """SafeDumper that quotes every text which does not begin as a word or a path."""

    def ignore_aliases(self, data: Any) -> bool:
        return True


def _write_text(writer: SafeDumper, text: str) -> yaml.Node:
    style = None if re.fullmatch(r"[A-Za-z/][^\n]*", text) else '"'
    return writer.represent_scalar("tag:yaml.org,2002:str", text, style=style)


for _tag, _form, _first in _WORDS:
    _Reader.add_implicit_resolver(f"tag:yaml.org,2002:{_tag}", re.compile(_form), _first)
_Writer.add_representer(str, _write_text)


def write_tree(tree: dict[str, Any]) -> str:
    """YAML text of nested plain settings, in their order; lists stand on one line."""
    return yaml.dump(tree, Dumper=_Writer, sort_keys=False, allow_unicode=True, default_flow_style=None, width=10_000)


def read_text(path: Path) -> str:
    """The text of a YAML file, without the mark that some editors put first.

    Raises:
        ConfigError: It is no UTF-8, and no UTF-16 that says so.
        OSError: It cannot be read.
    """
    data = path.read_bytes()
    encoding = "utf-16" if data.startswith((BOM_UTF16_LE, BOM_UTF16_BE)) else "utf-8-sig"
    if b"\0" in data and encoding != "utf-16":
        raise ConfigError(f"{path}: is UTF-16 or no text at all; save the file as UTF-8")
    try:
        return data.decode(encoding)
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise ConfigError(
            f"{path}: line {line} is not {encoding.removesuffix('-sig').upper()}; save the file as UTF-8"
        ) from error


def reason_of(error: Exception, text: str) -> str:
    """Why text is no YAML, in one line, with a pasted space that YAML takes for a letter."""
    reason = " ".join(str(error).split())
    for number, line in enumerate(text.split("\n"), start=1):
        if odd := [name for char, name in odd_characters(line).items() if char.isspace() and char != "\r"]:
            return f"{reason}; line {number} has {odd[0]} in the place of a space"
    return reason


CONFIG = "take the config.yaml of a run folder"


def read_tree(path: Path, *, way: str = CONFIG) -> dict[str, Any]:
    """The nested settings of a YAML file.

    Args:
        way: What to do where it is none, for the message.
    Raises:
        ConfigError: No such file, not UTF-8, no YAML, or no mapping at its top.
    """
    try:
        text = read_text(path)
    except OSError as error:
        raise ConfigError(f"{path}: cannot be read ({error.strerror}); name a config.yaml or a run folder") from error
    return parse_tree(text, source=path, way=way)


def parse_tree(text: str, *, source: Path, way: str = CONFIG) -> dict[str, Any]:
    """The nested settings of YAML text; errors name the file that it comes from.

    Args:
        way: What to do where it is none, for the message.
    Raises:
        ConfigError: No YAML, or no mapping at its top.
    """
    try:
        tree = yaml.load(text, Loader=_Reader)
    except (yaml.YAMLError, RecursionError, ValueError, LookupError) as error:
        raise ConfigError(f"{source}: is no YAML of a configuration ({reason_of(error, text)}); {way}") from error
    if not isinstance(tree, dict):
        raise ConfigError(f"{source}: holds no settings; {way}")
    return tree
