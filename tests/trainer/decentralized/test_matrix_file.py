"""Mixing matrices from files: accepted formats, and one error message for each invalid input."""

import json
import os
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from llama_c4.config.errors import ConfigError
from llama_c4.trainer.decentralized.graphs import Topology, build_topology
from tests.trainer.decentralized.packed_configs import CUSTOM, packed_config

GOOD = [[0.5, 0.5], [0.25, 0.75]]


def load_topology(folder: Path, content: Any, num_workers: int = 2) -> Topology:
    file = folder / "w.json"
    file.write_text(content if isinstance(content, str) else json.dumps(content))
    return build_topology(packed_config("matrix", num_workers, matrix_file=str(file)))


def test_single_matrix_is_used_for_every_update(tmp_path: Path) -> None:
    topology = load_topology(tmp_path, CUSTOM, 3)
    assert topology.cycle == 1 and topology.num_workers == 3
    assert all(topology.round(t).matrix(3).tolist() == CUSTOM for t in range(3))


def test_a_list_of_matrices_repeats(tmp_path: Path) -> None:
    topology = load_topology(tmp_path, [GOOD, [[0, 1], [1, 0]], [[1, 0], [0, 1]]])
    assert topology.cycle == 3 and [topology.phase(t) for t in range(5)] == [0, 1, 2, 0, 1]
    matrices = [topology.round(t).matrix(2) for t in range(4)]
    assert matrices[0].tolist() == matrices[3].tolist() == GOOD and matrices[1].tolist() == [[0, 1], [1, 0]]
    assert all(w.dtype == np.float64 for w in matrices)


def test_a_list_of_one_matrix_is_that_matrix(tmp_path: Path) -> None:
    assert load_topology(tmp_path, [GOOD]).round(5).matrix(2).tolist() == GOOD


def test_row_sums_tolerate_decimal_rounding(tmp_path: Path) -> None:
    third = [0.3333333333] * 3
    assert load_topology(tmp_path, [third] * 3, 3).cycle == 1
    assert load_topology(tmp_path, [[0.1] * 10] * 10, 10).cycle == 1


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ([[0.5, 0.5]], "has 1 rows"),
        ([*GOOD, GOOD[0]], "has 3 rows"),
        ([[0.5, 0.25, 0.25], [0.5, 0.5]], "row 0 .* 3 entries"),
        ([[0.5, 0.5], []], "row 1 .* 0 entries"),
        ([[0.5, 0.5], [0.25, 0.7]], "row 1 .* 0.95.* 1e-09"),
        ([[0.5, 0.5], [0.25, 0.75 + 2e-9]], "row 1 .* 1.000000002"),
        ("[[0.5, 0.5], [NaN, 0.5]]", "row 1 .* nan"),
        ("[[Infinity, 0.5], [0.5, 0.5]]", "row 0 .* inf"),
        ("[[1e999, 0.5], [0.5, 0.5]]", "row 0 .* inf"),
        (f"[[1{'0' * 400}, 0], [0.5, 0.5]]", "row 0 .* 10000"),
        ([[True, 0], [0, 1]], "row 0 .* True"),
        ([["1", 0], [0, 1]], "row 0 .* '1'"),
        ([[1, None], [0, 1]], "row 0 .* None"),
        ([GOOD, [[0.5, 0.5], [0.5, 0.6]]], "matrix 2 of 2: row 1 .* 1.1"),
        ([GOOD, 5], "matrix 2 of 2: .*list of rows"),
        ([GOOD[0], 5], "expected a list of rows"),
        ([], "expected a list of rows"),
        ({"matrix": GOOD}, "expected a list of rows"),
        (0.5, "expected a list of rows"),
        ("[[0.5, 0.5], [0.5, 0.5]", "valid JSON"),
        ("", "valid JSON"),
        ("[" * 100_000, "valid JSON"),
    ],
)  # fmt: skip
def test_invalid_content_gives_one_error_with_key_and_file(tmp_path: Path, content: Any, message: str) -> None:
    with pytest.raises(ConfigError, match=message) as error:
        load_topology(tmp_path, content)
    assert len(error.value.messages) == 1
    assert str(error.value).startswith(f"topology.matrix_file={tmp_path / 'w.json'}: ")
    assert len(str(error.value)) < 400


def test_missing_file_folder_and_binary_file_are_rejected(tmp_path: Path) -> None:
    (tmp_path / "bytes.json").write_bytes(b"\xff\xfe\xfa")
    for file, message in (("none.json", "No such file"), (".", "Is a directory"), ("bytes.json", "valid JSON")):
        with pytest.raises(ConfigError, match=message):
            build_topology(packed_config("matrix", 2, matrix_file=str(tmp_path / file)))


def test_devices_and_pipes_are_not_read(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe")
    for file in ("/dev/zero", str(tmp_path / "pipe")):
        with pytest.raises(ConfigError, match="regular file"):
            build_topology(packed_config("matrix", 2, matrix_file=file))
