"""Parse and validate config groups that are not part of a run's configuration, such as `analysis.*`."""

import dataclasses
import json
from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import Any

from pydantic import TypeAdapter, ValidationError

from llama_c4.config.errors import ConfigError, did_you_mean
from llama_c4.config.fields import Leaf, list_leaves
from llama_c4.config.formatting import format_value
from llama_c4.config.overrides.parser import Override, quote_text, read_values, split_top_level
from llama_c4.config.validation.messages import translate_validation_error


@dataclasses.dataclass(frozen=True)
class AuxiliaryGroup[C]:
    """A flat group of settings that is not part of a run's configuration.

    Attributes:
        schema: The group's frozen dataclass.
        name: The group's name, which is the prefix of its overrides.
        subject: The thing that the group configures, such as `an analysis`, for messages.
        sweep_hint: A clause that explains why an override cannot have several values, for messages.
    """

    schema: type[C]
    name: str
    subject: str
    sweep_hint: str

    @cached_property
    def leaves(self) -> Mapping[str, Leaf]:
        """Setting name (without the group's prefix) → its schema entry."""
        prefix = f"{self.name}."
        return {leaf.key.removeprefix(prefix): leaf for leaf in list_leaves(self.schema, prefix)}

    @cached_property
    def _adapter(self) -> TypeAdapter[C]:
        return TypeAdapter(self.schema)

    def split(self, overrides: Sequence[str]) -> tuple[list[str], list[str]]:
        """Split overrides into this group's and the rest."""
        matching = [override for override in overrides if override.lstrip("+").startswith(f"{self.name}.")]
        others = [override for override in overrides if override not in matching]
        return matching, others

    def parse_overrides(self, overrides: Sequence[str], defaults: Mapping[str, Any]) -> C:
        """Apply overrides to the defaults and validate the result.

        Args:
            overrides: This group's overrides.
            defaults: Setting name → value.

        Raises:
            ConfigError: An override is invalid. The message lists every error.
        """
        parsed: dict[str, Override] = {}
        errors: list[str] = []
        for override in overrides:
            key, equals, value = override.lstrip("+").partition("=")
            name = key.strip().removeprefix(f"{self.name}.")
            if not equals:
                errors.append(f"{override}: expected {self.name}.KEY=VALUE.")
            elif name not in self.leaves:
                errors.append(self.explain_unknown(override, name))
            elif len(split_top_level(value)) > 1:
                errors.append(f"{override}: has several values, but {self.sweep_hint}")
            else:
                text = quote_text(value) if self.leaves[name].is_text else value
                parsed[name] = Override(override, f"{self.name}.{name}", text)
        values, value_errors = read_values(parsed.values())
        settings = {key.removeprefix(f"{self.name}."): value for key, value in values.items()}
        return self.build(settings, defaults, key=self.name, errors=errors + value_errors)

    def build(
        self, settings: Mapping[str, Any], defaults: Mapping[str, Any], *, key: str, errors: Sequence[str] = ()
    ) -> C:
        """Apply parsed values to the defaults and validate the result.

        Args:
            settings: Setting name → value.
            defaults: Setting name → default value.
            key: The prefix under which the user wrote the settings, such as `analysis`, for messages.
            errors: Earlier errors to report together with the new ones.

        Raises:
            ConfigError: A setting is invalid, or `errors` is not empty. The message lists every error.
        """
        settings = {name: self.leaves[name].coerce(value) for name, value in settings.items()}
        merged_settings = {**dict.fromkeys(self.leaves), **defaults, **settings}
        messages = {
            name: f"{key}.{name}=null: a value is required (default: {format_value(default)})."
            for name, default in defaults.items()
            if default is not None and merged_settings[name] is None
        }
        try:
            config = self.restore(merged_settings)
        except ValidationError as error:
            schema_messages = translate_validation_error(error, self.schema, merged_settings, prefix=f"{key}.")
            for name, message in schema_messages.items():
                messages.setdefault(name, message)
        if messages or errors:
            raise ConfigError(*errors, *messages.values())
        return config

    def restore(self, record: Mapping[str, Any]) -> C:
        """Rebuild the settings from a saved record. Raises pydantic's ValidationError."""
        return self._adapter.validate_json(json.dumps(record))

    def explain_unknown(self, override: str, name: str) -> str:
        """Format the error for an override whose setting, `name`, does not exist."""
        prefix = override.partition("=")[0].removesuffix(name).lstrip("+")
        hint = did_you_mean(name, self.leaves, prefix=prefix, limit=2) or f"valid settings: {', '.join(self.leaves)}"
        return f"{override}: unknown setting for {self.subject}; {hint}"
