"""Translate pydantic's validation errors into messages that give the key, the value, the expectation and a fix."""

import re
import shlex
from collections.abc import Mapping
from fractions import Fraction
from typing import Any

from pydantic import ValidationError

from llama_c4.config.errors import did_you_mean
from llama_c4.config.fields import Leaf, list_leaves
from llama_c4.config.formatting import format_value, reveal_confusable_characters

UNKNOWN_KEY = "unexpected_keyword_argument"
"""Pydantic's error type for a key that a dataclass does not have."""
QUOTES_HINT = "The quotes make it a string; remove them."
_SUFFIX_MULTIPLIERS = {"K": 10**3, "M": 10**6, "G": 10**9, "B": 10**9, "T": 10**12}
_NEEDS_QUOTES = re.compile(r"[-+]?[0-9.]+([eE][-+]?[0-9]+)?|true|false|null|\s.*|.*\s|", re.IGNORECASE | re.DOTALL)
"""Matches a string that YAML would read differently without quotes."""


def translate_validation_error(
    error: ValidationError, schema: type, values: Mapping[str, Any], *, prefix: str = ""
) -> dict[str, str]:
    """Return one message for each invalid field of a flat dataclass, by field name.

    Args:
        error: The error that validating `values` raised.
        schema: A `frozen` dataclass that contains no other dataclass.
        values: Field name → value, as validated.
        prefix: Prepended to the field names in the messages, such as `analysis.`.
    """
    leaves = {leaf.key.removeprefix(prefix): leaf for leaf in list_leaves(schema, prefix)}
    messages = {}
    invalid_names = [str(details["loc"][0]) for details in error.errors()]
    for name in dict.fromkeys(invalid_names):
        if name not in leaves:
            messages[name] = f"{prefix}{name}: unknown setting. Valid settings: {', '.join(leaves)}."
        elif name not in values:
            messages[name] = format_missing_value(leaves[name])
        else:
            messages[name] = format_invalid_value(leaves[name], values[name])
    return messages


def is_quoted(value: Any) -> bool:
    """Check whether a parsed value is a string only because it was quoted, such as `"1e-3"`."""
    return isinstance(value, str) and _NEEDS_QUOTES.fullmatch(value) is not None


def format_missing_value(leaf: Leaf) -> str:
    """Format the message for a required setting without a value."""
    return f"{leaf.key} has no value: expected {leaf.rule}. Set {leaf.key}=VALUE."


def format_invalid_value(leaf: Leaf, value: Any, *, raw: str | None = None, detail: str = "") -> str:
    """Format the message for a value that violates a setting's type or bounds.

    Args:
        leaf: The setting.
        value: The parsed value.
        raw: The value as given on the command line, or None if it comes from a file.
        detail: Shown in parentheses after the expectation, such as `default: 0.1`.
    """
    text = f'"{value}"' if is_quoted(value) else reveal_confusable_characters(format_value(value))
    if raw is not None:
        text = f"{raw}, which resolves to {text}" if "${" in raw else raw
    expected = f"{leaf.rule} ({detail})" if detail else leaf.rule
    fix = _suggest_fix(leaf, value, raw)
    return f"{leaf.key}={text}: expected {expected}. {fix}".rstrip()


def _suggest_fix(leaf: Leaf, value: Any, raw: str | None) -> str:
    """Return a sentence that suggests a fix for a common mistake, or "" if none applies."""
    if int in leaf.types:
        abbreviated = re.fullmatch(r"(\d{1,18}(?:\.\d{0,18})?)([KMGBT])", str(value), re.IGNORECASE)  # such as 1.5B
        if abbreviated:
            number, suffix = abbreviated.groups()
            value = float(Fraction(number) * _SUFFIX_MULTIPLIERS[suffix.upper()])
        if isinstance(value, float) and value.is_integer() and abs(value) < 1e18:
            return f"Write it in digits: {leaf.key}={int(value)}"
    if isinstance(value, str) and (hint := did_you_mean(value, leaf.choices, prefix=f"{leaf.key}=", capital=True)):
        return hint
    if value == "" and not leaf.is_list:
        return f"The value is empty, as from an unset shell variable. Set {leaf.key}=VALUE."
    if is_quoted(value) and not leaf.is_text:
        return QUOTES_HINT
    if leaf.is_list and isinstance(value, (str, int)) and not isinstance(value, bool):
        override = f"{leaf.key}=[{value}]"
        if " " in override:
            override = shlex.quote(override)
        return f"Put lists in brackets: {override}"
    if raw is not None and "override_dirname" in raw and "/" in str(value):
        return "List the keys whose values are paths in hydra.job.config.override_dirname.exclude_keys."
    if leaf.is_text and raw is None and isinstance(value, (int, float)):
        return "In a YAML file, put quotes around a string that looks like a number."
    return ""
