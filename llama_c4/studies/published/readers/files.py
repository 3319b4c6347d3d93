"""Read the files of another program's run, collecting errors instead of raising them.

Unlike our own files, these may contain an unquoted NaN or Infinity and may lack the final newline.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import Any

from llama_c4.config.dotted_keys import flatten_keys
from llama_c4.config.errors import ConfigError
from llama_c4.config.yaml_io import read_text
from llama_c4.storage.metrics.readers import read_settings

RECORDS_FILE, SETTINGS_FILE, RESULT_FILE = "metrics.jsonl", "config.json", "result.json"
ENVIRONMENT_FILE = "environment.json"
_NUMBER_PATTERN = re.compile(r"-?(0|[1-9][0-9]{0,30})(\.[0-9]+)?([eE][-+]?[0-9]{1,2})?")


@dataclass(frozen=True)
class Row:
    """A JSON object with typed access. A value of the wrong type is reported and treated as missing.

    Attributes:
        source: File and line, for error messages.
        errors: The list that error messages are appended to.
    """

    values: Mapping[str, Any]
    source: str
    errors: list[str]

    def get_number(self, key: str) -> float | None:
        """Return a number. Quoted numbers are accepted, because strict JSON writers quote "NaN"."""
        value = self.values.get(key)
        if value is None:
            return None
        try:
            return float(str(value))
        except ValueError:
            self.errors.append(f"{self.source}: {key}={value!r}: expected a number")
            return None

    def get_integer(self, key: str) -> int | None:
        """Return a whole number, which may be written as a float."""
        value = self.get_number(key)
        if value is None:
            return None
        if value.is_integer() and abs(value) <= 2**53:
            return int(value)
        self.errors.append(f"{self.source}: {key}={value!r}: expected an integer")
        return None

    def numbers(self, names: Mapping[str, str]) -> dict[str, float]:
        """Return the numbers that are present, renamed by `names` (key in the file → llama_c4 key)."""
        return {ours: value for theirs, ours in names.items() if (value := self.get_number(theirs)) is not None}

    def statistics(self) -> dict[str, float]:
        """Return the numbers whose keys contain a slash, such as `norm/grad`."""
        return {key: value for key, value in self.values.items() if "/" in key and type(value) in (int, float)}


@dataclass
class RunFiles:
    """The files of one run folder. A missing file reads as empty.

    Attributes:
        errors: One message for each corrupt file, line or value that was read so far.
    """

    folder: Path
    errors: list[str] = field(default_factory=list)

    @cached_property
    def metrics(self) -> list[Row]:
        return self.read_jsonl(RECORDS_FILE)

    @cached_property
    def config(self) -> Row:
        row = self.read_json(SETTINGS_FILE)
        return replace(row, values={key: _normalize_number(value) for key, value in row.values.items()})

    def read_json(self, name: Path | str) -> Row:
        """Read a JSON object; nested keys become dotted keys."""
        return self._parse(self._read_text(name) or "{}", str(self.folder / name))

    def read_yaml(self, name: Path | str) -> Row:
        """Read a YAML mapping; nested keys become dotted keys."""
        path = self.folder / name
        return Row(read_settings(path, self.errors) if path.exists() else {}, str(path), self.errors)

    def read_jsonl(self, name: Path | str) -> list[Row]:
        """Read one JSON object per line."""
        path, lines = self.folder / name, self._read_text(name).encode().splitlines()
        rows = (self._parse(line, f"{path}, line {number}") for number, line in enumerate(lines, 1) if line.strip())
        return [row for row in rows if row.values]

    def _read_text(self, name: Path | str) -> str:
        path = self.folder / name
        try:
            return read_text(path) if path.exists() else ""
        except ConfigError as error:
            self.errors += error.messages
        except OSError as error:
            self.errors.append(f"{path} cannot be read ({error.strerror})")
        return ""

    def _parse(self, text: str | bytes, source: str) -> Row:
        try:
            values = json.loads(text)
        except (ValueError, RecursionError) as error:
            self.errors.append(f"{source}: invalid JSON ({error})")
            values = {}
        if not isinstance(values, dict):
            self.errors.append(f"{source}: expected a JSON object, got {type(values).__name__}")
            values = {}
        return Row(flatten_keys(values), source, self.errors)


def _normalize_number(value: Any) -> Any:
    """Convert numeric strings to numbers, and whole floats to ints. PyYAML, for example, reads 1e-3 as a string."""
    if isinstance(value, str) and _NUMBER_PATTERN.fullmatch(value):
        value = json.loads(value)
    return int(value) if isinstance(value, float) and value.is_integer() else value
