"""Probe set files round-trip, and invalid files are rejected."""

import json
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_file

from llama_c4.config.errors import DataError
from llama_c4.dynamics.probe_sets import METADATA_KEY, PROBE_SET_FORMAT, load_probe_set, save_probe_set
from tests.dynamics.cases import ragged_set


def test_probe_set_round_trips(tmp_path: Path) -> None:
    with (tmp_path / "a.safetensors").open("wb") as file:
        save_probe_set(file, ragged_set("held out"))
    loaded = load_probe_set(tmp_path / "a.safetensors")
    assert (loaded.name, loaded.digest, loaded.num_targets) == (
        "held out",
        ragged_set().digest,
        ragged_set().num_targets,
    )
    for actual, expected in zip(loaded.batches, ragged_set().batches, strict=True):
        assert torch.equal(actual.tokens, expected.tokens) and torch.equal(actual.targets, expected.targets)


def test_missing_corrupt_and_foreign_files_are_rejected(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="not found"):
        load_probe_set(tmp_path / "none")
    path = tmp_path / "a.safetensors"
    with path.open("wb") as file:
        save_probe_set(file, ragged_set())
    tensors = load_file(path)
    tensors["tokens.0"][0, 0] += 1
    header = {"format": PROBE_SET_FORMAT, "name": "x", "digest": ragged_set().digest}
    save_file(tensors, path, metadata={METADATA_KEY: json.dumps(header)})
    with pytest.raises(DataError, match="digest"):
        load_probe_set(path)
    save_file(tensors, path)
    with pytest.raises(DataError, match=PROBE_SET_FORMAT):
        load_probe_set(path)
    path.write_bytes(b"text")
    with pytest.raises(DataError, match="cannot be read"):
        load_probe_set(path)
