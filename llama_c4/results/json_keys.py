"""Convert results to JSON values under their released keys, which may differ from the field names."""

from dataclasses import fields, is_dataclass
from typing import Any


def json_key(key: str) -> dict[str, str]:
    """Build the metadata of a dataclass field that has another key in JSON. pydantic reads it as the field's alias."""
    return {"alias": key}


def to_json(value: Any) -> Any:
    """Copy a value like `dataclasses.asdict`, but with each field under its JSON key. Non-finite numbers are kept."""
    if is_dataclass(value):
        converted = {}
        for field in fields(value):
            key = field.metadata.get("alias", field.name)
            converted[key] = to_json(getattr(value, field.name))
        return converted
    if isinstance(value, dict):
        return {key: to_json(item) for key, item in value.items()}
    if isinstance(value, list):
        return [to_json(item) for item in value]
    return value
