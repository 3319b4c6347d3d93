"""Config groups outside `RunConfig`, such as `analysis.*`: overrides on top of defaults, strictly validated."""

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
from llama_c4.config.validation.messages import translate_validation_error

C = TypeVar("C")


@dataclasses.dataclass(frozen=True)
class SideGroup(Generic[C]):
    """A flat group of settings that is not part of a run's configuration.

    Attributes:
        schema: Its frozen dataclass.
        head: The group's name, which is the prefix of its overrides.
        noun: The thing that it configures, such as `an analysis`, for messages.
        single: A clause that explains why an override cannot have several values, for messages.
    """

    schema: type[C]
    head: str
    noun: str
    single: str

    @cached_property
    def leaves(self) -> Mapping[str, Leaf]:
        """The settings by name, without the group's prefix."""
        return {leaf.key.removeprefix(f"{self.head}."): leaf for leaf in leaves_of(self.schema, f"{self.head}.")}

    @cached_property
    def _adapter(self) -> TypeAdapter[C]:
        return TypeAdapter(self.schema)

    def split(self, overrides: Sequence[str]) -> tuple[list[str], list[str]]:
        """Split overrides into this group's and the rest."""
        matching = [override for override in overrides if override.lstrip("+").startswith(f"{self.head}.")]
        return matching, [override for override in overrides if override not in matching]

    def of_words(self, overrides: Sequence[str], defaults: Mapping[str, Any]) -> C:
        """Apply overrides to the defaults and validate the result.

        Args:
            overrides: This group's overrides.
            defaults: Setting name → value.

        Raises:
            ConfigError: With all errors.
        """
        parsed: dict[str, Override] = {}
        errors: list[str] = []
        for override in overrides:
            key, equals, value = override.lstrip("+").partition("=")
            name = key.strip().removeprefix(f"{self.head}.")
            if not equals:
                errors.append(f"{override}: expected {self.head}.KEY=VALUE.")
            elif name not in self.leaves:
                errors.append(self.unknown(override, name))
            elif len(split_top_level(value)) > 1:
                errors.append(f"{override}: has several values, but {self.single}")
            else:
                text = quote_text(value) if self.leaves[name].is_text else value
                parsed[name] = Override(override, f"{self.head}.{name}", text)
        values, value_errors = read_values(parsed.values())
        settings = {key.removeprefix(f"{self.head}."): value for key, value in values.items()}
        return self.of_settings(settings, defaults, key=self.head, faults=errors + value_errors)

    def of_settings(
        self, settings: Mapping[str, Any], defaults: Mapping[str, Any], *, key: str, faults: Sequence[str] = ()
    ) -> C:
        """Apply parsed values to the defaults and validate the result.

        Args:
            settings: Setting name → value.
            defaults: Setting name → default value.
            key: The dotted key of the settings in their source, for messages.
            faults: Earlier errors to report together with the new ones.

        Raises:
            ConfigError: With all errors.
        """
        settings = {name: self.leaves[name].coerce(value) for name, value in settings.items()}
        tree = {**dict.fromkeys(self.leaves), **defaults, **settings}
        messages = {
            name: f"{key}.{name}=null: a value is required (default: {show(default)})."
            for name, default in defaults.items()
            if default is not None and tree[name] is None
        }
        try:
            config = self.of_record(tree)
        except ValidationError as error:
            for name, message in translate_validation_error(error, self.schema, tree, prefix=f"{key}.").items():
                messages.setdefault(name, message)
        if messages or faults:
            raise ConfigError(*faults, *messages.values())
        return config

    def of_record(self, record: Mapping[str, Any]) -> C:
        """Rebuild the settings from a saved record. Raises pydantic's ValidationError."""
        return self._adapter.validate_json(json.dumps(record))

    def unknown(self, override: str, name: str) -> str:
        """Explain an override of an unknown setting."""
        prefix = override.partition("=")[0].removesuffix(name).lstrip("+")
        similar = [f"{prefix}{key}" for key in get_close_matches(name, self.leaves, n=2)]
        hint = f"did you mean {' or '.join(similar)}?" if similar else f"valid settings: {', '.join(self.leaves)}"
        return f"{override}: unknown setting for {self.noun}; {hint}"
