"""Define the required fields and the strict JSON encoding of metric records (flat dicts of scalars with a `kind`).

`docs/runs.md` gives the meaning and unit of each field. Strict JSON cannot represent non-finite numbers, so they are
written as null, with a sibling "<field>_nonfinite" whose value is "nan", "inf" or "-inf".
"""

from __future__ import annotations

import json
import math
from collections.abc import Iterable, Mapping
from typing import Any

Record = Mapping[str, Any]

NONFINITE_SUFFIX = "_nonfinite"

TRAIN_FIELDS = (
    "kind",
    "update",
    "epoch",
    "targets",
    "loss",
    "lr",
    "grad_norm",
    "clipped_updates",
    "window_updates",
    "targets_per_second",
    "elapsed_targets_per_second",
    "training_seconds",
    "elapsed_seconds",
    "peak_memory_bytes",
)
VALIDATION_FIELDS = (
    "kind",
    "scope",
    "update",
    "epoch",
    "targets",
    "loss",
    "perplexity",
    "bits_per_byte",
    "num_targets",
    "num_blocks",
    "seconds",
)
VALIDATION_KINDS = ("validation", "final_validation", "training_sample")
"""Record kinds that have the validation fields."""
FIELDS_BY_KIND = {"train": TRAIN_FIELDS, **dict.fromkeys(VALIDATION_KINDS, VALIDATION_FIELDS)}
"""Kind → required fields. Additional fields and kinds are allowed."""
BUILT_IN_KINDS = (
    *FIELDS_BY_KIND,
    *(
        "aux_losses",
        "consensus",
        "curvature",
        "diverged",
        "dynamics",
        "dynamics_time",
        "evaluation",
        "forward_agreement",
    ),
)
"""The kinds that this package writes or reads. A callback's records have its name as their kind."""


def perplexity(loss: float) -> float:
    """Compute exp(loss), or infinity if it overflows float64."""
    try:
        return math.exp(loss)
    except OverflowError:
        return math.inf


def build_worker_fields(name: str, values: Iterable[tuple[int, float]]) -> dict[str, float]:
    """Build one field per worker (model replica): `worker_003_loss` is the loss of worker 3."""
    return {f"worker_{worker:03d}_{name}": value for worker, value in values}


def check_record(record: Record) -> None:
    """Raise ValueError unless a record has its required fields and only scalar values."""
    missing = [field for field in FIELDS_BY_KIND.get(record.get("kind", ""), ("kind",)) if field not in record]
    if missing:
        raise ValueError(f"a record of kind {record.get('kind')!r} lacks {', '.join(missing)}")
    invalid = {key: type(value).__qualname__ for key, value in record.items() if type(value) not in _SCALAR_TYPES}
    if invalid:
        raise ValueError(
            f"a record of kind {record['kind']!r} has values that are not plain numbers or strings: {invalid}"
        )


_SCALAR_TYPES = (bool, int, float, str, type(None))


def to_strict(record: Record) -> dict[str, Any]:
    """Replace each non-finite number with null, and add a sibling field that names the value."""
    strict: dict[str, Any] = {}
    for key, value in record.items():
        is_valid_json = not isinstance(value, float) or math.isfinite(value)
        strict[key] = value if is_valid_json else None
        if not is_valid_json:
            strict[key + NONFINITE_SUFFIX] = str(float(value))
    return strict


def nonfinite_to_none(values: Record) -> dict[str, Any]:
    """Replace NaN and infinity, which JSON cannot hold, with null."""
    return {key: value for key, value in to_strict(values).items() if key in values}


def from_strict(strict: Record) -> dict[str, Any]:
    """Restore the non-finite numbers that `to_strict` replaced."""
    nonfinite = {
        key.removesuffix(NONFINITE_SUFFIX): value for key, value in strict.items() if key.endswith(NONFINITE_SUFFIX)
    }
    plain = {key: value for key, value in strict.items() if not key.endswith(NONFINITE_SUFFIX)}
    return plain | {key: float(spelling) for key, spelling in nonfinite.items()}


def to_line(record: Record) -> bytes:
    """Encode a record as one JSONL line, including the newline."""
    return json.dumps(to_strict(record), allow_nan=False, ensure_ascii=False).encode() + b"\n"


def from_line(line: bytes) -> dict[str, Any]:
    """Parse one line of strict JSON.

    Raises:
        ValueError: The line is not a JSON object, or contains a bare NaN or Infinity.
    """
    value = _DECODER.decode(line.decode(json.detect_encoding(line), "surrogatepass"))
    if not isinstance(value, dict):
        raise ValueError(f"expected a JSON object, got {type(value).__name__}")
    return from_strict(value) if _NONFINITE_SUFFIX_BYTES in line else value


def _reject_constant(constant: str) -> float:
    raise ValueError(f"contains a bare {constant}, which is not JSON")


# Reading a sweep parses hundreds of thousands of lines, so the decoder is reused.
_DECODER = json.JSONDecoder(parse_constant=_reject_constant)
_NONFINITE_SUFFIX_BYTES = NONFINITE_SUFFIX.encode()
