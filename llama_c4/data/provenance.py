"""Read `provenance.json`, which records how a token cache was prepared.

The file is separate from the manifest, so that its content does not affect the manifest's hash, which identifies the
cache. All keys are optional:

    legacy          true if the cache was started by an older llama_c4 version without this file; see `is_legacy`
    skipped_files   file name → reason
    dataset_files   `data=hub`: split → `name` of each file; for a local folder also `bytes` and `sha256`
    overlap         the fields of `split_overlap.Overlap`
    packing         training tokens `read` and `kept` by sequence packing
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from llama_c4.config.composition.cache_defaults import MANIFEST_FILE
from llama_c4.config.errors import DataError

PROVENANCE_FILE = "provenance.json"


def read_provenance(cache_dir: Path) -> dict[str, Any]:
    """Read the provenance of a cache. Raises DataError if it is corrupt."""
    path = cache_dir / PROVENANCE_FILE
    try:
        record = json.loads(path.read_bytes())
        if not isinstance(record, dict):
            raise ValueError("expected a JSON object")
    except (FileNotFoundError, NotADirectoryError):
        return {"legacy": (cache_dir / MANIFEST_FILE).exists()}
    except (OSError, ValueError) as error:
        raise DataError(
            f"{path} cannot be read ({error}). Restore it, or remove the cache and prepare it again."
        ) from None
    return record


def is_legacy(cache_dir: Path) -> bool:
    """Check whether a cache was first prepared by an older llama_c4 version.

    Older llama_c4 versions did not assign files to splits by name, and matched `data.separator` only against whole
    lines. Such a cache is verified and extended under those old rules, so that its runs can resume.
    """
    return bool(read_provenance(cache_dir).get("legacy"))
