"""Compare the dynamics files of two runs up to rounding errors."""

import json
from pathlib import Path
from typing import Any

import numpy as np
import torch
from safetensors.torch import load_file

from llama_c4.storage.metrics.records import from_line

FOLDERS = ("dynamics", "gradients", "updates", "token_losses", "micro_batches")


def read_files(run_dir: Path) -> dict[str, Any]:
    """Read every file of the statistics, by relative path."""
    readers = {
        ".jsonl": lambda path: [from_line(line) for line in path.read_bytes().splitlines()],
        ".json": lambda path: json.loads(path.read_text()),
        ".npz": lambda path: dict(np.load(path)),
        ".npy": np.load,
        ".safetensors": load_file,
    }
    paths = (path for folder in FOLDERS for path in (run_dir / folder).rglob("*") if path.is_file())
    return {str(path.relative_to(run_dir)): readers[path.suffix](path) for path in paths}


def assert_close(actual: Any, expected: Any, path: str = "") -> None:
    """Compare nested values. Finite differences amplify float64 rounding errors by about 1e4."""
    if isinstance(expected, dict):
        assert actual.keys() == expected.keys(), path
        for key in expected:
            assert_close(actual[key], expected[key], f"{path}/{key}")
    elif isinstance(expected, list | tuple):
        for index, pair in enumerate(zip(actual, expected, strict=True)):
            assert_close(*pair, f"{path}[{index}]")
    elif isinstance(expected, torch.Tensor):
        assert_close(actual.double().numpy(), expected.double().numpy(), path)
    elif np.asarray(expected).dtype.kind == "f":
        np.testing.assert_allclose(actual, expected, rtol=1e-7, atol=1e-10, err_msg=path)
    else:
        assert np.array_equal(actual, expected), path
