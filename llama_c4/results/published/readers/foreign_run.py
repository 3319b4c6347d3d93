"""Read the files of another program's run, and hold the run in llama_c4's names and step numbering.

Unlike our own files, these may contain an unquoted NaN or Infinity and may lack the final newline. Errors are collected
instead of raised.
"""

import json
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from fnmatch import fnmatchcase
from functools import cached_property
from pathlib import Path
from typing import Any

from llama_c4.config.dotted_keys import flatten_keys
from llama_c4.config.errors import ConfigError
from llama_c4.config.yaml_io import read_text
from llama_c4.storage.metrics.records import Record, read_settings

RECORDS_FILE = "metrics.jsonl"
SETTINGS_FILE = "config.json"
RESULT_FILE = "result.json"
ENVIRONMENT_FILE = "environment.json"
_NUMBER_PATTERN = re.compile(r"-?(0|[1-9][0-9]{0,30})(\.[0-9]+)?([eE][-+]?[0-9]{1,2})?")

UNKNOWN_STATE = "published"
"""The state shown for an imported run whose files do not record how it ended."""


@dataclass(frozen=True, kw_only=True)
class ForeignRun:
    """An imported run, in the structure of a llama_c4 run folder.

    Attributes:
        settings: Dotted key → value. Keys under `run.` are ignored when runs are grouped by recipe.
        records: Rows of metrics.jsonl. `update` counts finished optimizer steps, and `targets` counts the tokens
            trained on so far.
        state: How the run ended, such as `finished`, or `UNKNOWN_STATE`.
        message: The format's name and other remarks for the report.
        lr: Peak learning rate.
        total_targets: The training budget, in tokens.
        totals: Fields of result.json in addition to the final validation.
        dynamics: Rows of dynamics/scalars.jsonl.
        environment: Fields of environment.json.
        assumptions: Conventions that the reader had to assume; shown to the user as warnings.
    """

    settings: Mapping[str, Any]
    records: Sequence[Record]
    state: str
    message: str
    lr: float | None = None
    total_targets: int | None = None
    totals: Record = field(default_factory=dict)
    dynamics: Sequence[Record] = ()
    environment: Record = field(default_factory=dict)
    assumptions: Sequence[str] = ()


def make_record(kind: str, update: int, batch_tokens: int | None) -> dict[str, Any]:
    """Create the common fields of a record taken after `update` updates of `batch_tokens` tokens each."""
    return {"kind": kind, "update": update, "targets": update * batch_tokens if batch_tokens else None}


def make_dynamics_record(step: int, batch_tokens: int | None) -> dict[str, Any]:
    """Create the common fields of the dynamics record of a zero-based step, measured before that step's update."""
    return make_record("dynamics", step, batch_tokens) | {"update": step + 1}


def keep_latest(records: Iterable[dict[str, Any]]) -> list[dict[str, Any]]:
    """Sort records by update. If a resumed run logged an update again, the later values replace the earlier values."""
    latest: dict[tuple[int, str], dict[str, Any]] = {}
    for record in records:
        latest.setdefault((record["update"], record["kind"]), {}).update(record)
    return sorted(latest.values(), key=lambda record: record["update"])


def rename_settings(
    settings: Mapping[str, Any], names: Mapping[str, str], *, metadata_patterns: Sequence[str]
) -> dict[str, Any]:
    """Rename settings by `names`. Move keys that match a metadata glob pattern under `run.`, which grouping ignores."""
    renamed = {}
    for key, value in settings.items():
        is_metadata = any(fnmatchcase(key, pattern) for pattern in metadata_patterns)
        new_key = f"run.{key}" if is_metadata else names.get(key, key)
        renamed[new_key] = value
    return renamed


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
        numbers = {}
        for their_key, our_key in names.items():
            value = self.get_number(their_key)
            if value is not None:
                numbers[our_key] = value
        return numbers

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
        values = read_settings(path, self.errors) if path.exists() else {}
        return Row(values, str(path), self.errors)

    def read_jsonl(self, name: Path | str) -> list[Row]:
        """Read one JSON object per line."""
        path = self.folder / name
        # Split bytes, because str.splitlines also splits at characters that a JSON string may contain, such as U+2028.
        lines = self._read_text(name).encode().splitlines()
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
