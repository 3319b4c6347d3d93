"""The schema read as data: every dotted key with its kind, its type in words and the variants that have it."""

from __future__ import annotations

import ast
import dataclasses
import inspect
import sys
import types
from collections.abc import Iterable, Iterator
from functools import cache, lru_cache
from itertools import pairwise
from typing import Annotated, Any, Literal, Union, get_args, get_origin

from pydantic.fields import FieldInfo

from llama_c4.config.schema import RunConfig

# What a pattern of the schema asks for, in words.
PATTERNS = {
    r"^\w+(\.\w+)+$": "such as torch.optim.Adagrad",
    r"^[^/\x00]+$": "has no slash",
    r"^[0-9a-f]{40}$": "of 40 hexadecimal digits (a commit)",
    r"^[0-9]+[KMGT]?$": "such as 16G",
    r"^([0-9]+-)?[0-9]+(:[0-9]+){0,2}$": "such as 90 (minutes), 12:00:00 or 1-12:00:00",
}
BOUNDS = {
    "gt": "above {}",
    "ge": "of at least {}",
    "lt": "below {}",
    "le": "of at most {}",
    "min_length": "that is not empty",
    "pattern": "that matches {}",
    "multiple_of": "that is a multiple of {}",
}


@dataclasses.dataclass(frozen=True)
class Leaf:
    """One setting of one variant.

    Attributes:
        key: Dotted key, such as `optim.lr`.
        variants: The names of the variant that has it; empty in a group without variants.
        kind: recipe, machine or observation.
        types: Members of its type; a plain type has one, `int | None` has two.
        owner: The dataclass that has the field.
        before: The value that means what runs did before the setting was added; `...` where it has always been there.
    """

    key: str
    variants: tuple[str, ...]
    kind: str
    info: FieldInfo
    types: tuple[Any, ...]
    owner: type
    before: Any

    @property
    def doc(self) -> str:
        """The docstring under the field, in its class or the nearest base class."""
        name = self.key.rpartition(".")[2]
        bases = [base for base in self.owner.__mro__ if dataclasses.is_dataclass(base)]
        return next(filter(None, (_read_docstrings(base.__module__).get((base.__name__, name)) for base in bases)), "")

    @property
    def rule(self) -> str:
        """What a valid value is, in words."""
        return _in_words(self.info.annotation, self.info.metadata)

    @property
    def is_text(self) -> bool:
        """Whether the value is free text (or a list of it), so that a number-like word must stay as it was typed."""
        plain = [t for t in self.types if t is not type(None)]
        return all(t is str or (get_origin(t) is tuple and get_args(t)[0] is str) for t in plain)

    @property
    def is_list(self) -> bool:
        """Whether the value is a list, or null."""
        return {get_origin(t) for t in self.types if t is not type(None)} == {tuple}

    @property
    def is_per_worker(self) -> bool:
        """Whether the value may be a list in place of a single one: an entry for each worker of a packed run."""
        return not self.is_list and any(get_origin(t) is tuple for t in self.types)

    def coerce(self, value: Any) -> Any:
        """Convert integral floats such as 1e9, also in a list, if the setting takes integers but not floats."""
        if isinstance(value, list):
            return [self.coerce(entry) for entry in value]
        # Above 2^53 a float may differ from the integer that was written.
        if not isinstance(value, float) or not value.is_integer() or abs(value) >= 2**53:
            return value
        return int(value) if _number_types(self.info.annotation) == {int} else value

    @property
    def choices(self) -> list[str]:
        """The values that can be listed: of literals, of switches, and null where it is allowed."""
        words: list[str] = []
        for t in self.types:
            if get_origin(t) is Literal:
                words += [str(value) for value in get_args(t)]
            elif t is bool:
                words += ["true", "false"]
            elif t is type(None):
                words.append("null")
        return words


@cache
def _read_docstrings(module: str) -> dict[tuple[str, str], str]:
    """Map (class name, field name) to the docstring under the field.

    Pydantic's `use_attribute_docstrings` would parse the source at import, in every command; only reports need it.
    """
    docstrings = {}
    tree = ast.parse(inspect.getsource(sys.modules[module]))
    for cls in (node for node in tree.body if isinstance(node, ast.ClassDef)):
        for statements in pairwise(cls.body):
            match statements:
                case ast.AnnAssign(target=ast.Name(id=name)), ast.Expr(value=ast.Constant(value=str(text))):
                    docstrings[cls.name, name] = inspect.cleandoc(text)
    return docstrings


def _number_types(annotation: Any) -> set[type]:
    if annotation is int or annotation is float:
        return {annotation}
    return {number for argument in get_args(annotation) for number in _number_types(argument)}


def coerce_value(key: str, value: Any) -> Any:
    """Apply `Leaf.coerce` to the value of a dotted key; values of unknown keys are returned unchanged."""
    return leaves()[key][0].coerce(value) if key in leaves() else value


def members(annotation: Any) -> tuple[Any, ...]:
    """The members of a union, or the type alone."""
    return get_args(annotation) if get_origin(annotation) in (Union, types.UnionType) else (annotation,)


def fields_of(cls: Any) -> dict[str, FieldInfo]:
    """Fields of a dataclass of the schema, with annotations resolved."""
    return cls.__pydantic_fields__


def variants_of(info: FieldInfo) -> dict[str | None, Any]:
    """`name` → dataclass for every variant of a group; {None: class} for a group without a name; {} for a value.

    A variant may have several names: the forms of one algorithm that take the same keys.
    """
    classes = [t for t in members(info.annotation) if dataclasses.is_dataclass(t)]
    return {name: cls for cls in classes for name in _names_of(cls) or (None,)}


def _names_of(cls: Any) -> tuple[str, ...]:
    name = fields_of(cls).get("name")
    return get_args(name.annotation) if name is not None and get_origin(name.annotation) is Literal else ()


@lru_cache(maxsize=1)
def leaves() -> dict[str, tuple[Leaf, ...]]:
    """Every dotted key of the schema with the leaves that bear it, one a variant."""
    table: dict[str, tuple[Leaf, ...]] = {}
    for leaf in leaves_of(RunConfig, ""):
        table[leaf.key] = (*table.get(leaf.key, ()), leaf)
    return table


@lru_cache(maxsize=1)
def added_settings() -> dict[str, Any]:
    """Dotted key → value for what a configuration saved by an older version lacks."""
    return {leaf.key: leaf.before for group in leaves().values() for leaf in group if leaf.before is not ...}


def leaves_of(cls: Any, prefix: str) -> list[Leaf]:
    """Every setting of a dataclass, a key more than once where several variants have it."""
    return [_leaf(*place) for place in _walk(cls, prefix) if not variants_of(place[-1])]


@lru_cache(maxsize=1)
def branches() -> dict[str, bool]:
    """Dotted keys that hold other keys, such as `optim` or `training.rescue` → whether they may be null as a whole."""
    found = [(key, info) for key, _, _, info in _walk(RunConfig, "") if variants_of(info)]
    return {key: type(None) in members(info.annotation) for key, info in found}


@lru_cache(maxsize=1)
def nullable_branches() -> frozenset[str]:
    """Dotted keys of branches that may be null as a whole, such as `topology.adaptive_consensus`."""
    return frozenset(key for key, is_nullable in branches().items() if is_nullable)


def setting_of(key: str) -> str:
    """The key in the schema, which of single arguments, such as `optim.init_args.betas`, has `optim.init_args`."""
    head, arguments, _ = key.partition(".init_args.")
    return f"{head}.init_args" if arguments else key


def leaf_of(key: str, variant: str | None) -> Leaf | None:
    """The leaf of a key in a variant of its group; None where that variant has no such key."""
    found = leaves().get(setting_of(key), ())
    return next((leaf for leaf in found if not leaf.variants or variant in leaf.variants), None)


def is_text_key(key: str) -> bool:
    """Whether every variant takes free text at this key."""
    return key in leaves() and all(leaf.is_text for leaf in leaves()[key])


def is_text_list(key: str) -> bool:
    """Whether a variant takes a list of texts at this key."""
    return any(get_origin(t) is tuple for leaf in leaves().get(key, ()) for t in leaf.types)


def _walk(
    cls: Any, prefix: str, variants: tuple[str, ...] = ()
) -> Iterator[tuple[str, tuple[str, ...], Any, FieldInfo]]:
    """Every field at any depth: its dotted key, the names of its variant, the dataclass that has it, and itself."""
    for name, info in fields_of(cls).items():
        yield prefix + name, variants, cls, info
        for branch in dict.fromkeys(variants_of(info).values()):
            yield from _walk(branch, f"{prefix}{name}.", _names_of(branch) or variants)


def _leaf(key: str, variants: tuple[str, ...], cls: Any, info: FieldInfo) -> Leaf:
    extra = info.json_schema_extra if isinstance(info.json_schema_extra, dict) else {}
    plain = tuple(get_args(t)[0] if get_origin(t) is Annotated else t for t in members(info.annotation))
    return Leaf(key, variants, str(extra.get("kind", "")), info, plain, cls, extra.get("before", ...))


def _in_words(t: Any, bounds: Iterable[Any] = ()) -> str:
    """What a valid value of a type is."""
    arguments = get_args(t)
    if get_origin(t) is Annotated:
        inner = [b for extra in arguments[1:] for b in (extra.metadata if isinstance(extra, FieldInfo) else [extra])]
        return _in_words(arguments[0], inner)
    if get_origin(t) is tuple:
        return f"a list with every entry {_in_words(arguments[0])}"
    if get_origin(t) is dict:
        example = "{x86_64:{NAME:VALUE}}" if get_origin(arguments[1]) is dict else "{NAME:VALUE}"
        return f"keys with values, such as {example}"
    if get_origin(t) is Literal:
        return f"{'one of ' if len(arguments) > 1 else ''}{', '.join(map(str, arguments))}"
    if len(members(t)) > 1:
        lists = [member for member in arguments if get_origin(member) is tuple]
        single = [member for member in arguments if member not in lists]
        words = " or ".join(_in_words(member, bounds) for member in single)
        if lists and set(members(get_args(lists[0])[0])) == set(single):
            return f"{words}, or a list with one for each worker"
        return ", or ".join([*map(_in_words, lists), words])
    if t in (bool, type(None)):
        return "null" if t is not bool else "true or false"
    known = [(name, getattr(b, name)) for b in bounds for name in BOUNDS if getattr(b, name, None) is not None]
    limits = " and ".join(PATTERNS.get(value) or BOUNDS[name].format(value) for name, value in known)
    return f"{ {int: 'a whole number', float: 'a finite number', str: 'text'}[t] } {limits}".strip()
