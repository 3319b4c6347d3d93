"""Parse overrides with Hydra's grammar, after resolving aliases and quoting the values of text settings.

Without the quotes, Hydra would read `run.name=1E234` as a number. `+` and `++` are optional for built-in groups and
settings, because the schema decides which keys exist.
"""

import re
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field
from functools import cached_property, lru_cache
from pathlib import Path
from typing import Any

from hydra.core.override_parser.overrides_parser import OverridesParser
from hydra.core.override_parser.types import Override as ParsedOverride
from hydra.errors import HydraException
from omegaconf import OmegaConf
from omegaconf.errors import OmegaConfBaseException

from llama_c4.config.composition.interpolation import resolve_settings
from llama_c4.config.conf_files import (
    CONFIG_DIR,
    CONFIG_NAME,
    CONFIG_PATH,
    group_choices,
    parse_config_dirs,
    split_config_dirs,
)
from llama_c4.config.errors import ConfigError
from llama_c4.config.fields import (
    CUSTOM_GROUPS,
    coerce_value,
    get_nullable_sections,
    get_sections,
    is_text_key,
    is_text_list,
    leaves,
)
from llama_c4.config.formatting import to_hydra_value
from llama_c4.config.overrides.aliases import resolve_alias, translate_python_value
from llama_c4.config.overrides.hints import explain_spaces, explain_sweep, explain_syntax, explain_unassignable
from llama_c4.config.validation.exclusive_keys import list_keys_to_unset
from llama_c4.config.yaml_io import keep_as_typed

SWEEP_PARAMS = "hydra.sweeper.params"
ONLY_VALUES = "a saved configuration accepts only KEY=VALUE overrides. Set each key separately."
_HYDRA_GROUP = re.compile(r"hydra/(launcher|sweeper|output|callbacks|env|(hydra_)?help|(hydra|job)_logging)")
_TEXT_FUNCTIONS = re.compile(r"(choice|shuffle|sort|tag|str)\((.*)\)", re.DOTALL)
_NOT_TEXT = re.compile(r"(?<![^,(\s])([-+]?\.?\d[\d_.]*(e[-+]?\d+)?|true|false|inf|nan)(?![^,)\s])", re.IGNORECASE)
"""Matches a group choice such as `1e-3`, which Hydra parses as a number or boolean unless it is quoted."""


@dataclass(frozen=True)
class Override:
    """One command-line override.

    Attributes:
        text: The original argument, for messages.
        key: Dotted key or config group, with aliases resolved.
        value: The text after `=`.
        prefix: `+`, `++`, `~` or empty.
        is_group: Whether it selects a file of a config group.
    """

    text: str
    key: str
    value: str
    prefix: str = ""
    is_group: bool = False

    @property
    def is_hydra(self) -> bool:
        return re.split("[./]", self.key)[0] == "hydra"

    @property
    def selects_built_in(self) -> bool:
        """Whether this is `GROUP._target_=null`, which lets a sweep compare a custom class with the built-in one."""
        is_target = any(self.key == f"{group}._target_" for group in CUSTOM_GROUPS)
        return is_target and self.value.strip().lower() == "null"

    @cached_property
    def for_hydra(self) -> str:
        """The override as Hydra's parser receives it."""
        if self.prefix == "~":
            return f"~{self.key}"
        value = self.value
        if self.is_group:
            value = _NOT_TEXT.sub(lambda match: repr(match[0]), value)
        elif is_text_key(self.key):
            value = quote_text(value, lists=is_text_list(self.key))
        elif self.is_hydra and value.startswith("~/"):  # Hydra's grammar has no bare ~
            value = quote_text(value)
        return f"{self.prefix}{self.key}={value}"

    @cached_property
    def is_sweep(self) -> bool:
        return self.parse().is_sweep_override()

    def parse(self) -> ParsedOverride:
        """Parse the override; raises ConfigError with a hint if Hydra cannot."""
        try:
            return _parse(self.for_hydra)
        except (HydraException, OmegaConfBaseException, ValueError, RecursionError) as error:
            raise ConfigError(explain_syntax(self.text, self.key, error)) from error

    def parse_value(self) -> Any:
        return coerce_value(self.key, self.parse().value())

    def parse_as_typed(self) -> Any:
        """Parse a value that another program gets as text, so that `0123` and `1.10` keep their spelling."""
        return keep_as_typed(self.parse().value(), _split_dict(self.value))


def split_override(text: str) -> Override:
    """Split an argument into prefix, key and value, without validating it or resolving aliases."""
    prefixed_key, _, value = text.partition("=")
    key = prefixed_key.lstrip("+~")
    return Override(text, key.strip(), value, prefix=prefixed_key.removesuffix(key))


@lru_cache(maxsize=4096)  # the jobs of a sweep share most of their overrides
def _parse(text: str) -> ParsedOverride:
    parsed = OverridesParser.create().parse_overrides([text])[0]
    if not parsed.is_sweep_override():
        OmegaConf.create({"value": parsed.value()})  # checks the syntax of interpolations
    return parsed


@dataclass
class Request:
    """A command's overrides by kind. The last override of a key wins, as in Hydra.

    Attributes:
        folders: The user's config folders.
        saved_config: The file of a saved config, which replaces the config groups.
        config_name: The value of `--config-name`, without `.yaml`.
        choices: Config group → override.
        values: Dotted key → override.
        hydra: Overrides of Hydra's own groups and settings.
        errors: An error message for each invalid override, which the other attributes omit.
    """

    folders: list[Path] = field(default_factory=list)
    saved_config: Path | None = None
    config_name: str | None = None
    choices: dict[str, Override] = field(default_factory=dict)
    values: dict[str, Override] = field(default_factory=dict)
    hydra: list[Override] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)

    @property
    def task(self) -> list[Override]:
        """The overrides of the run's configuration, which Hydra calls task overrides."""
        return [*self.choices.values(), *self.values.values()]

    @property
    def keys_to_unset(self) -> list[str]:
        """The keys that become null because a mutually exclusive key is set, such as the budget in another unit."""
        values = {}
        for key, override in self.values.items():
            text = override.value.strip()
            values[key] = None if text.lower() == "null" else text
        return list_keys_to_unset(values)


def read_overrides(arguments: Iterable[str]) -> Request:
    """Parse a command's overrides and collect all errors."""
    request = Request()
    folder_arguments, override_texts = split_config_dirs(list(arguments))
    for text in folder_arguments:
        if text.startswith(f"{CONFIG_PATH}="):
            request.saved_config = Path(text.partition("=")[2]).expanduser()
        elif text.startswith(f"{CONFIG_NAME}="):
            request.config_name = text.partition("=")[2].removesuffix(".yaml")
        try:
            request.folders += parse_config_dirs(text)
        except ConfigError as error:
            request.errors += error.messages
    if request.saved_config and request.config_name is not None:
        request.errors.append(f"{CONFIG_NAME}: conflicts with a saved config. Use {CONFIG_DIR}, not {CONFIG_PATH}.")

    errors: list[str] = []
    for text in override_texts:
        try:
            _add_override(request, text)
        except ConfigError as error:
            errors += error.messages
    if errors:
        request.errors += explain_spaces(override_texts) or errors

    for section in sorted(get_nullable_sections() & request.values.keys()):
        section_text = request.values[section].text
        for key, override in request.values.items():
            if key.startswith(f"{section}."):
                request.errors.append(f"{override.text}: conflicts with {section_text}. Remove one of them.")
    return request


def read_values(overrides: Collection[Override]) -> tuple[dict[str, Any], list[str]]:
    """Parse and resolve overrides without a base config. Return dotted key → value, and the error messages."""
    values = {}
    errors = []
    for override in overrides:
        try:
            if override.is_sweep:
                errors.append(explain_sweep(override.key, override.value))
            else:
                values[override.key] = override.parse_value()
        except ConfigError as error:
            errors += error.messages
    tree, unresolved = resolve_settings(OmegaConf.create(values))
    texts = {override.key: override.text for override in overrides}
    for key, reason in unresolved.items():
        errors.append(f"{texts.get(key, key)} has no value: {reason}")
    return tree, errors


def _add_override(request: Request, text: str) -> None:
    override = _normalize(text, request.folders)
    key = override.key
    value = override.parse().value()
    if isinstance(value, dict) and (key == "hydra" or key in get_sections().keys() - get_nullable_sections()):
        for name, item in value.items():  # Hydra merges a dictionary into its section
            _add_override(request, f"{key}.{name}={to_hydra_value(item)}")
    elif override.is_hydra:
        request.hydra.append(override)
    elif override.is_group and request.saved_config:
        raise ConfigError(f"{text}: {ONLY_VALUES}")
    elif override.is_group:
        request.choices[key] = override
    elif key not in leaves() and (reason := explain_unassignable(key)):
        raise ConfigError(f"{text}: {reason}")
    else:
        request.values[key] = override


def _normalize(text: str, folders: Sequence[Path]) -> Override:
    """Split an argument into prefix, key and value, and translate the spellings that Hydra itself would reject.

    For example, `+optim=sgd.yaml` becomes the choice `optim=sgd`, and `~optim.grad_clip` sets that key to null.
    """
    escaped = text.encode("utf-8", "backslashreplace").decode()
    if escaped != text:
        raise ConfigError(f"{escaped}: not valid UTF-8. Enter the value in UTF-8.")
    typed = split_override(text)
    prefix, key, value = typed.prefix, typed.key, typed.value
    has_value = "=" in text
    if prefix == "~" and has_value:
        raise ConfigError(f"{text}: a deletion takes no value. Use ~{key}.")
    # Check these here: Hydra would accept an empty key, and a carriage return inside a value that we have quoted.
    if not key or (prefix != "~" and not has_value) or text.endswith("\r"):
        raise ConfigError(explain_syntax(text, key, ValueError()))

    # The user's own config group, such as optimizer/, takes precedence over an alias.
    may_be_group = re.fullmatch(r"[\w-]{1,200}", key)
    group_dirs = [folder / key for folder in folders] if may_be_group else []
    user_choices = []
    for group_dir in group_dirs:
        user_choices += [path.stem for path in group_dir.glob("*.yaml")]
    if value not in user_choices:
        key = resolve_alias(key)

    is_schema_key = key in leaves() or key in get_nullable_sections()
    is_python_none = value == "None" and is_schema_key and not is_text_key(key)
    if is_python_none or value.startswith("{'"):
        value = translate_python_value(value)

    is_built_in = key in group_choices() or bool(_HYDRA_GROUP.fullmatch(key))
    is_mapping = value.startswith("{")
    has_group_syntax = "/" in key or "@" in key
    is_choice = not is_mapping and (is_built_in or has_group_syntax or any(path.is_dir() for path in group_dirs))
    if is_choice:
        if prefix == "~" or value == "null":
            prefix = "~"
        elif is_built_in:
            prefix = ""
        else:
            prefix = prefix[:1]  # Hydra rejects ++ for a group
        return Override(text, key, value.removesuffix(".yaml"), prefix, is_group=True)

    if prefix == "~" and is_schema_key:  # validation removes a null key that the selected variant lacks
        return Override(text, key, "null")
    if key.startswith(f"{SWEEP_PARAMS}.") and value[:1] not in "'\"":
        value = to_hydra_value(value)
    return Override(text, key, value, prefix)


def quote_text(raw: str, *, lists: bool = True) -> str:
    """Quote every bare string in the value of a text setting, including strings in sweeps, lists and `choice(…)`.

    `null`, quoted strings, interpolations (`${…}`) and strings with Hydra's backslash escapes are unchanged. If `lists`
    is false, a value in brackets is treated as a string, such as the token `[SEP]`.
    """
    parts = split_top_level(raw)
    if len(parts) > 1:
        return ",".join(quote_text(part, lists=lists) for part in parts)
    text = raw.strip()
    call = _TEXT_FUNCTIONS.fullmatch(text)
    if call:
        function, arguments = call.groups()
        return f"{function}({quote_text(arguments, lists=lists)})"
    if lists and text.startswith("[") and text.endswith("]"):
        return f"[{quote_text(text[1:-1])}]"
    if not text or text[0] in "'\"" or text.lower() == "null" or "${" in text or "\\" in text:
        return text
    quote = '"' if "'" in text else "'"
    return quote + text.replace(quote, "\\" + quote) + quote


def split_top_level(raw: str) -> Sequence[str]:
    """Split at commas outside quotes and brackets. A quote character opens a string only at the start of an item.

    For example, `it's,[1,2],'a,b'` has the three parts `it's`, `[1,2]` and `'a,b'`.
    """
    parts = []
    start = 0
    depth = 0
    quote = ""  # the character that opened the current string
    at_start = True
    is_escaped = False
    for i, char in enumerate(raw):
        if is_escaped:
            is_escaped = False
        elif char == "\\":
            is_escaped = True
            at_start = False
        elif quote:
            if char == quote:
                quote = ""
        elif char in "'\"" and at_start:
            quote = char
            at_start = False
        elif char in "([{":
            depth += 1
            at_start = True
        elif char in ")]}":
            depth -= 1
            at_start = False
        elif char == "," and depth <= 0:
            parts.append(raw[start:i])
            start = i + 1
            at_start = True
        elif not char.isspace():
            at_start = char in ",:"
    return [*parts, raw[start:]]


def _split_dict(text: str) -> Any:
    """Split an override's `{KEY:VALUE,…}` into nested dictionaries of unparsed values."""
    text = text.strip()
    if not text.startswith("{"):
        return text
    items = (item.partition(":") for item in split_top_level(text[1:-1]))
    return {key.strip(): _split_dict(value) for key, _, value in items}
