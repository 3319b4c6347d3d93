"""Cache manifests and tokenizer folders, from which composition takes defaults."""

import json
from pathlib import Path
from typing import Any

from tests.data.small_corpus import byte_level_json

MARKOV = {
    "source": {"kind": "markov", "successors": 3, "chain_seed": 5, "train_tokens": 900, "validation_tokens": 90},
    "shuffle": None,
    "tokenizer": None,
}


def write_manifest(folder: Path, manifest: dict[str, Any], **paths: str | None) -> str:
    """Write a cache that has only a manifest, and return the override that selects it."""
    folder.mkdir()
    (folder / "manifest.json").write_text(json.dumps({"vocab_size": 500, "shard_tokens": 64, **manifest}))
    if paths:
        (folder / "places.json").write_text(json.dumps(paths))
    return f"data.cache_dir={folder}"


def write_tokenizer(folder: Path, **files: Any) -> None:
    """Write a tokenizer.json with the special tokens </s> (0), <end> (320) and ${oc.env:HOME} (321), and JSON files."""
    settings = json.loads(byte_level_json())
    first = settings["added_tokens"][0]
    settings["added_tokens"] += [
        first | {"id": 320 + i, "content": x} for i, x in enumerate(["<end>", "${oc.env:HOME}"])
    ]
    folder.mkdir(exist_ok=True)
    for name, content in (files | {"tokenizer": settings}).items():
        (folder / f"{name}.json").write_text(json.dumps(content))
