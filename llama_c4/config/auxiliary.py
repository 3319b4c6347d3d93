"""Settings that are no part of a run: `HEAD.KEY=VALUE` words over a YAML, checked as strictly as those of a run."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Mapping, Sequence
from difflib import get_close_matches
from functools import cached_property
from typing import Any, Generic, TypeVar

from pydantic import TypeAdapter, ValidationError

from llama_c4.config.compose import read_values
from llama_c4.config.errors import ConfigError
from llama_c4.config.fields import Leaf, leaves_of
from llama_c4.config.formatting import show
from llama_c4.config.overrides.parser import Override, quote_text, split_top_level
from llama_c4.config.validation.validate import way_out

C = TypeVar("C")


@dataclasses.dataclass(frozen=True)
class SideGroup(Generic[C]):
    """One such group.

    Attributes:
        schema: Its frozen dataclass.
        head: Its name, which words begin with.
        noun: What it is the settings of, for messages.
        single: Why a word cannot have several values.
    """

    schema: type[C]
    head: str
    noun: str
    single: str

    @cached_property
    def leaves(self) -> Mapping[str, Leaf]:
        """Every setting by its name, without the head."""
        return {leaf.key.removeprefix(f"{self.head}."): leaf for leaf in leaves_of(self.schema, f"{self.head}.")}

    @cached_property
    def _adapter(self) -> TypeAdapter[C]:
        return TypeAdapter(self.schema)

    def split(self, overrides: Sequence[str]) -> tuple[list[str], list[str]]:
        """The words of this group, and the other ones."""
        words = [word for word in overrides if word.lstrip("+").startswith(f"{self.head}.")]
        return words, [word for word in overrides if word not in words]

    def of_words(self, words: Sequence[str], defaults: Mapping[str, Any]) -> C:
        """The settings as typed, over defaults.

        Args:
            defaults: Name → value.
        Raises:
            ConfigError: With every fault.
        """
        typed: dict[str, Override] = {}
        faults: list[str] = []
        for word in words:
            key, equals, value = word.lstrip("+").partition("=")
            name = key.strip().removeprefix(f"{self.head}.")
            if not equals:
                faults.append(f"{word}: is not {self.head}.KEY=VALUE")
            elif name not in self.leaves:
                faults.append(self.unknown(word, name))
            elif len(split_top_level(value)) > 1:
                faults.append(f"{word}: is several values, and {self.single}")
            else:
                text = quote_text(value) if self.leaves[name].is_text else value
                typed[name] = Override(word, f"{self.head}.{name}", text)
        values, more = read_values(typed.values())
        settings = {key.removeprefix(f"{self.head}."): value for key, value in values.items()}
        return self.of_settings(settings, defaults, key=self.head, faults=faults + more)

    def of_settings(
        self, settings: Mapping[str, Any], defaults: Mapping[str, Any], *, key: str, faults: Sequence[str] = ()
    ) -> C:
        """The settings by name, over defaults.

        Args:
            key: What the source of the settings calls them, for messages.
        Raises:
            ConfigError: With every fault.
        """
        settings = {name: self.leaves[name].coerce(value) for name, value in settings.items()}
        tree = {**dict.fromkeys(self.leaves), **defaults, **settings}
        told = {
            name: f"{key}.{name}=null: has to have a value; leave it out for {show(usual)}"
            for name, usual in defaults.items()
            if usual is not None and tree[name] is None
        }
        try:
            config = self.of_record(tree)
        except ValidationError as error:
            for found in error.errors(include_url=False, include_input=False):
                name = str(found["loc"][0])
                leaf = dataclasses.replace(self.leaves[name], key=f"{key}.{name}")
                told.setdefault(name, f"{leaf.key}={show(tree[name])} is not {leaf.rule}; {way_out(leaf, tree[name])}")
        if told or faults:
            raise ConfigError(*faults, *told.values())
        return config

    def of_record(self, record: Mapping[str, Any]) -> C:
        """The settings that were written down; raises pydantic's ValidationError."""
        return self._adapter.validate_json(json.dumps(record))

    def unknown(self, shown: str, name: str) -> str:
        """The fault of a setting that there is not."""
        head = shown.partition("=")[0].removesuffix(name).lstrip("+")
        near = [f"{head}{key}" for key in get_close_matches(name, self.leaves, n=2)]
        known = f"did you mean {' or '.join(near)}?" if near else f"there are {', '.join(self.leaves)}"
        return f"{shown}: there is no such setting of {self.noun}; {known}"
