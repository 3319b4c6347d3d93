"""Schema introspection: the kind, type, documentation and variants of every dotted key.

A *section* is a key that contains other keys, such as `optim`. A *leaf* is a key that holds a value, such as
`optim.lr`. A *variant* is one of the dataclasses between which a section's `name` selects, such as `AdamWConfig`.
"""

import ast
import dataclasses
import inspect
import sys
import types
from collections.abc import Collection, Iterable, Iterator
from functools import cache, lru_cache
from itertools import pairwise
from typing import Annotated, Any, Literal, Union, get_args, get_origin

from pydantic.fields import FieldInfo

from llama_c4.config.schema import CallbackConfig, CustomClass, ParamGroupConfig, RunConfig, Tag

CUSTOM_GROUPS = ("model", "optim", "lr_schedule", "data")
"""The config groups whose `custom` variant names a class or function with `_target_`."""
RULE_KEY = "topology.rule"
"""The section that names a custom rule of decentralized training with `_target_`, or is null."""
LLAMA_SUBCLASS = "llama_subclass"
"""The variant that a custom model becomes if its class takes the settings of a Llama."""
CUSTOM_VARIANTS = ("custom", LLAMA_SUBCLASS)
ENTRY_SCHEMAS: dict[str, type] = {
    "optim.groups": ParamGroupConfig,
    "aux_losses": CustomClass,
    "callbacks": CallbackConfig,
}
"""Settings that map names of the user's choice to entries, each with the entries' dataclass."""

# Descriptions of the schemas' regular expressions, for error messages.
PATTERN_DESCRIPTIONS = {
    r"^\w+(\.\w+)+$": "such as torch.optim.Adagrad",
    r"^[^/\x00]+$": "without a slash",
    r"^[0-9a-f]{40}$": "of 40 hexadecimal digits (a commit hash)",
    r"^[0-9]+[KMGT]?$": "such as 16G",
    r"^([0-9]+-)?[0-9]+(:[0-9]+){0,2}$": "such as 90 (minutes), 12:00:00 or 1-12:00:00",
}
BOUND_DESCRIPTIONS = {
    "gt": "> {}",
    "ge": ">= {}",
    "lt": "< {}",
    "le": "<= {}",
    "min_length": "that is not empty",
    "pattern": "that matches {}",
    "multiple_of": "divisible by {}",
}


@dataclasses.dataclass(frozen=True)
class Leaf:
    """One setting of one variant.

    Attributes:
        key: Dotted key, such as `optim.lr`.
        variants: The `name` values that select this variant; empty in a section without variants.
        kind: `recipe` (affects the results), `machine` (hardware and speed) or `observation` (logging, evaluation and
            checkpoints).
        info: Pydantic's description of the field.
        types: The members of the field's union type: one for `int`, two for `int | None`.
        owner: The dataclass that has the field.
        legacy_default: The value that reproduces the behavior of versions without this setting; `...` if the setting
            has always existed.
        selects: For a data setting, `corpus`, `order` (of the training tokens) or `nothing`.
        tags: The field's own tags, without those of its section.
    """

    key: str
    variants: tuple[str, ...]
    kind: str
    info: FieldInfo
    types: tuple[Any, ...]
    owner: type
    legacy_default: Any
    selects: str
    tags: Collection[Tag]

    @property
    def doc(self) -> str:
        """The docstring under the field, in its class or the nearest base class."""
        name = self.key.rpartition(".")[2]
        for base in self.owner.__mro__:
            if dataclasses.is_dataclass(base):
                docstring = _read_docstrings(base.__module__).get((base.__name__, name))
                if docstring:
                    return docstring
        return ""

    @property
    def rule(self) -> str:
        """A description of the valid values, such as `an integer > 0`."""
        return _describe_type(self.info.annotation, self.info.metadata)

    @property
    def is_text(self) -> bool:
        """True for a string or a list of strings, whose values must not be parsed as numbers."""
        non_null_types = [t for t in self.types if t is not type(None)]
        return all(t is str or (get_origin(t) is tuple and get_args(t)[0] is str) for t in non_null_types)

    @property
    def is_list(self) -> bool:
        """True if every non-null value is a list."""
        return {get_origin(t) for t in self.types if t is not type(None)} == {tuple}

    @property
    def is_per_worker(self) -> bool:
        """True if the setting takes a single value or a list with one entry per decentralized worker."""
        return not self.is_list and any(get_origin(t) is tuple for t in self.types)

    def coerce(self, value: Any) -> Any:
        """Convert integral floats such as 1e9, also in a list, if the setting takes integers but not floats."""
        if isinstance(value, list):
            return [self.coerce(entry) for entry in value]
        # Above 2^53 a float may differ from the integer that was written.
        if not isinstance(value, float) or not value.is_integer() or abs(value) >= 2**53:
            return value
        return int(value) if _find_number_types(self.info.annotation) == {int} else value

    @property
    def choices(self) -> list[str]:
        """The enumerable values: literals, booleans, and null if it is allowed."""
        values: list[str] = []
        for t in self.types:
            if get_origin(t) is Literal:
                values += [str(value) for value in get_args(t)]
            elif t is bool:
                values += ["true", "false"]
            elif t is type(None):
                values.append("null")
        return values


@cache
def _read_docstrings(module: str) -> dict[tuple[str, str], str]:
    """Map (class name, field name) to the docstring under the field.

    Pydantic's `use_attribute_docstrings` would parse the source at import, in every command; only reports need it.
    """
    docstrings = {}
    tree = ast.parse(inspect.getsource(sys.modules[module]))
    classes = [node for node in tree.body if isinstance(node, ast.ClassDef)]
    for cls in classes:
        for statements in pairwise(cls.body):
            match statements:
                case ast.AnnAssign(target=ast.Name(id=name)), ast.Expr(value=ast.Constant(value=str(text))):
                    docstrings[cls.name, name] = inspect.cleandoc(text)
    return docstrings


def _find_number_types(annotation: Any) -> set[type]:
    if annotation is int or annotation is float:
        return {annotation}
    number_types = set[type]()
    for argument in get_args(annotation):
        number_types |= _find_number_types(argument)
    return number_types


def coerce_value(key: str, value: Any) -> Any:
    """Apply `Leaf.coerce` to the value of a dotted key; values of unknown keys are returned unchanged."""
    return leaves()[key][0].coerce(value) if key in leaves() else value


def get_union_members(annotation: Any) -> tuple[Any, ...]:
    """Return the members of a union, or a 1-tuple of any other type."""
    return get_args(annotation) if get_origin(annotation) in (Union, types.UnionType) else (annotation,)


def get_fields(cls: Any) -> dict[str, FieldInfo]:
    """Return the fields of a schema dataclass, with resolved annotations."""
    return cls.__pydantic_fields__


def get_variants(info: FieldInfo) -> dict[str | None, Any]:
    """Map each variant name of a group to its dataclass.

    A group without a `name` field gives `{None: dataclass}`, and a plain setting gives `{}`. Algorithms that take the
    same keys share one dataclass, which then has several names.
    """
    variants: dict[str | None, Any] = {}
    for member in get_union_members(info.annotation):
        if dataclasses.is_dataclass(member):
            for name in _get_variant_names(member) or (None,):
                variants[name] = member
    return variants


def list_selectable_variants(info: FieldInfo) -> list[str]:
    """List the variant names that users select. A subclass of Llama is recognized by its class instead."""
    return [name for name in get_variants(info) if name is not None and name != LLAMA_SUBCLASS]


def _get_variant_names(cls: Any) -> tuple[str, ...]:
    name = get_fields(cls).get("name")
    if name is None or get_origin(name.annotation) is not Literal:
        return ()
    return get_args(name.annotation)


@lru_cache(maxsize=1)
def leaves() -> dict[str, tuple[Leaf, ...]]:
    """Map every dotted key of the schema to its leaves, one per variant."""
    table: dict[str, tuple[Leaf, ...]] = {}
    for leaf in list_leaves(RunConfig, ""):
        table[leaf.key] = (*table.get(leaf.key, ()), leaf)
    return table


@lru_cache(maxsize=1)
def get_legacy_defaults() -> dict[str, Any]:
    """Map each setting or nullable section that older saved configurations may lack to its compatible value."""
    fields = (_build_leaf(*field) for field in _walk(RunConfig, ""))
    return {field.key: field.legacy_default for field in fields if field.legacy_default is not ...}


@cache
def list_tagged(tag: Tag) -> tuple[str, ...]:
    """List the dotted keys of the settings and sections that declare a tag, in any variant."""
    fields = (_build_leaf(*field) for field in _walk(RunConfig, ""))
    return tuple(dict.fromkeys(field.key for field in fields if tag in field.tags))


def has_tag(key: str, *tags: Tag) -> bool:
    """Check whether a dotted key, or a section that contains it, has any of the tags."""
    return any(f"{key}.".startswith(_list_tagged_prefixes(tag)) for tag in tags)


@cache
def _list_tagged_prefixes(tag: Tag) -> tuple[str, ...]:
    return tuple(f"{key}." for key in list_tagged(tag))


def list_leaves(cls: Any, prefix: str) -> list[Leaf]:
    """List all settings of a dataclass, with `prefix` before their keys. A key appears once per variant that has it."""
    settings = []
    for key, variants, owner, info in _walk(cls, prefix):
        is_section = bool(get_variants(info))
        if not is_section:
            settings.append(_build_leaf(key, variants, owner, info))
    return settings


@lru_cache(maxsize=1)
def get_sections() -> dict[str, bool]:
    """Map the dotted key of each section, such as `optim` or `training.rescue`, to whether it may be null."""
    sections = [(key, info) for key, _, _, info in _walk(RunConfig, "") if get_variants(info)]
    return {key: type(None) in get_union_members(info.annotation) for key, info in sections}


@lru_cache(maxsize=1)
def get_nullable_sections() -> frozenset[str]:
    """Return the dotted keys of the sections that may be null, such as `topology.adaptive_consensus`."""
    return frozenset(key for key, is_nullable in get_sections().items() if is_nullable)


def to_schema_key(key: str) -> str:
    """Map a key within a mapping to the setting that contains it; keep other keys unchanged.

    For example, `optim.init_args.betas` gives `optim.init_args`, and `optim.groups.head.lr` gives `optim.groups`.
    """
    for container in (*ENTRY_SCHEMAS, "model.param_roles"):
        if key.startswith(f"{container}."):
            return container
    if key.startswith(f"{RULE_KEY}.") and key not in leaves():  # as users write them, next to _target_
        return f"{RULE_KEY}.class_path" if key == f"{RULE_KEY}._target_" else f"{RULE_KEY}.init_args"
    head, arguments, _ = key.partition(".init_args.")
    return f"{head}.init_args" if arguments else key


def select_recipe_keys(keys: Iterable[str]) -> list[str]:
    """Sort the keys that may affect the results, which include config groups and the user's variables."""
    selected = []
    for key in set(keys):
        if key.startswith(("hydra.", "hydra/")):
            continue
        variants = leaves().get(to_schema_key(key))
        if variants is None or variants[0].kind == "recipe" or key.startswith("callbacks"):
            selected.append(key)
    return sorted(selected)


def to_stored_key(key: str, stored_keys: Collection[str]) -> str:
    """Map a key as users write it, such as `optim.betas` or `model._target_`, to its key in a validated config."""
    parts = key.split(".")
    candidates = [key, key.replace("._target_", ".class_path", 1)]
    candidates += [".".join((*parts[:i], "init_args", *parts[i:])) for i in range(1, len(parts))]
    for candidate in candidates:
        if candidate in stored_keys:
            return candidate
    return key


def find_leaf(key: str, variant: str | None) -> Leaf | None:
    """Return the leaf of a key in the given variant, or None if the variant has no such key."""
    for leaf in leaves().get(to_schema_key(key), ()):
        if not leaf.variants or variant in leaf.variants:
            return leaf
    return None


def has_field(key: str, variant: str | None) -> bool:
    """Check whether a variant has the setting or the section with this dotted key."""
    return any(not variants or variant in variants for variants in _list_owners().get(key, ()))


@cache
def _list_owners() -> dict[str, list[tuple[str, ...]]]:
    """Map each setting and section to the variant names of each class that has it; no names stand for all."""
    owners: dict[str, list[tuple[str, ...]]] = {}
    for key, variants, _, _ in _walk(RunConfig, ""):
        owners.setdefault(key, []).append(variants)
    return owners


def is_text_key(key: str) -> bool:
    """Check whether a key takes free text in every variant."""
    return key in leaves() and all(leaf.is_text for leaf in leaves()[key])


def is_text_list(key: str) -> bool:
    """Check whether a text key takes a list in any variant."""
    return any(get_origin(t) is tuple for leaf in leaves().get(key, ()) for t in leaf.types)


def _walk(
    cls: Any, prefix: str, variants: tuple[str, ...] = ()
) -> Iterator[tuple[str, tuple[str, ...], Any, FieldInfo]]:
    """Yield (dotted key, variant names, owning dataclass, field info) for every field, recursively."""
    for name, info in get_fields(cls).items():
        yield prefix + name, variants, cls, info
        for section_class in dict.fromkeys(get_variants(info).values()):
            yield from _walk(section_class, f"{prefix}{name}.", _get_variant_names(section_class) or variants)


def _build_leaf(key: str, variants: tuple[str, ...], cls: Any, info: FieldInfo) -> Leaf:
    schema_extra: Any = info.json_schema_extra if isinstance(info.json_schema_extra, dict) else {}
    member_types = tuple(
        get_args(t)[0] if get_origin(t) is Annotated else t for t in get_union_members(info.annotation)
    )
    return Leaf(
        key=key,
        variants=variants,
        kind=str(schema_extra.get("kind", "")),
        info=info,
        types=member_types,
        owner=cls,
        legacy_default=schema_extra.get("before", ...),
        selects=str(schema_extra.get("selects", "corpus")),
        tags=schema_extra.get("tags", ()),
    )


def _describe_type(annotation: Any, bounds: Iterable[Any] = ()) -> str:
    """Describe the valid values of a type and its constraints, for error messages.

    For example, `int | None` gives "an integer or null".
    """
    arguments = get_args(annotation)
    if get_origin(annotation) is Annotated:
        inner_bounds = []
        for extra in arguments[1:]:
            inner_bounds += extra.metadata if isinstance(extra, FieldInfo) else [extra]
        return _describe_type(arguments[0], inner_bounds)
    if get_origin(annotation) is tuple:
        return f"a list in which each entry is {_describe_type(arguments[0])}"
    if get_origin(annotation) is dict and dataclasses.is_dataclass(arguments[1]):
        return "a mapping from names to entries"
    if get_origin(annotation) is dict:
        example = "{x86_64:{NAME:VALUE}}" if get_origin(arguments[1]) is dict else "{NAME:VALUE}"
        return f"a mapping such as {example}"
    if get_origin(annotation) is Literal:
        values = ", ".join(map(str, arguments))
        return f"one of {values}" if len(arguments) > 1 else values

    if len(get_union_members(annotation)) > 1:
        return _describe_union(arguments, bounds)

    if annotation is bool:
        return "true or false"
    if annotation is type(None):
        return "null"
    constraints = []
    for bound in bounds:
        for name, template in BOUND_DESCRIPTIONS.items():
            value = getattr(bound, name, None)
            if value is not None:
                constraints.append(PATTERN_DESCRIPTIONS.get(value) or template.format(value))
    noun = {int: "an integer", float: "a finite number", str: "a string"}[annotation]
    return f"{noun} {' and '.join(constraints)}".strip()


def _describe_union(members: tuple[Any, ...], bounds: Iterable[Any]) -> str:
    """Describe a union: `str | tuple[str, ...]` gives "a string, or a list of such values"."""
    lists = [member for member in members if get_origin(member) is tuple]
    scalars = [member for member in members if member not in lists]
    description = " or ".join(_describe_type(member, bounds) for member in scalars)
    if not lists:
        return description

    entry = get_args(lists[0])[0]
    if entry in scalars and (entry is str or get_origin(entry) is Literal):
        return f"{description}, or a list of such values"
    if set(get_union_members(entry)) == set(scalars):
        return f"{description}, or a list with one per worker"
    return ", or ".join([*map(_describe_type, lists), description])
