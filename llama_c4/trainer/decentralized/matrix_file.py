"""Custom mixing matrices, read from a JSON file that holds one matrix or a list of matrices to cycle through.

A matrix is a list of N rows of N finite numbers. Each row must sum to 1, so that identical workers stay unchanged.
Weights may be negative, which the fastest averaging on a graph can require (Xiao and Boyd 2004, Fast linear iterations
for distributed averaging, Systems & Control Letters 53). Nothing else is checked: if the columns do not sum to 1,
mixing shifts the workers' mean, and an eigenvalue of magnitude above 1 drives the workers apart.
"""

from __future__ import annotations

import json
import math
from pathlib import Path
from typing import Any

import numpy as np

from llama_c4.config.errors import ConfigError

ROW_SUM_TOLERANCE = 1e-9
"""Allowed deviation of a row sum from 1. Far above decimal rounding (1e-16 per weight), but any typo exceeds it."""


def read_matrices(file: str, num_workers: int) -> list[np.ndarray]:
    """Read and validate the mixing matrices.

    Args:
        file: Path, relative to the working directory.

    Returns:
        One or more float64 matrices, [num_workers, num_workers].

    Raises:
        ConfigError: The file cannot be read or does not contain valid matrices.
    """
    value = _read_json(file)
    is_list_of_matrices = isinstance(value, list) and value and _is_matrix(value[0])
    matrices = value if is_list_of_matrices else [value]
    arrays = []
    for number, matrix in enumerate(matrices, start=1):
        error = _find_matrix_error(matrix, num_workers)
        if error is not None:
            location = f" matrix {number} of {len(matrices)}:" if is_list_of_matrices else ""
            raise ConfigError(f"topology.matrix_file={file}:{location} {error}")
        arrays.append(np.array(matrix, dtype=np.float64))
    return arrays


def _read_json(file: str) -> Any:
    if Path(file).exists() and not Path(file).is_file() and not Path(file).is_dir():  # e.g. /dev/zero
        raise ConfigError(
            f"topology.matrix_file={file}: not a regular file. Set topology.matrix_file to a JSON file with a mixing "
            "matrix, or choose another topology.name."
        )
    try:
        return json.loads(Path(file).read_bytes())
    except OSError as error:
        raise ConfigError(
            f"topology.matrix_file={file}: cannot be read ({error.strerror}). Set topology.matrix_file to a JSON file "
            "with a mixing matrix, or choose another topology.name."
        ) from None
    except (ValueError, RecursionError) as error:
        raise ConfigError(
            f"topology.matrix_file={file}: not valid JSON ({error}). Write the matrix as a list of rows, such as "
            "[[0.5,0.5],[0.5,0.5]]."
        ) from None


def _is_matrix(value: Any) -> bool:
    return isinstance(value, list) and bool(value) and isinstance(value[0], list)


def _find_matrix_error(matrix: Any, n: int) -> str | None:
    """Describe the first error in a matrix and how to fix it. Return None if the matrix is valid."""
    if not _is_matrix(matrix) or not all(isinstance(row, list) for row in matrix):
        return f"expected a list of rows. Write one row of {n} weights per worker (topology.num_workers={n})."
    if len(matrix) != n:
        return (
            f"has {len(matrix)} rows, expected one per worker (topology.num_workers={n}). Write {n} rows of {n} "
            f"weights, or set topology.num_workers={len(matrix)}."
        )
    errors = (_find_row_error(row, n) for row in matrix)
    return next((f"row {i} (zero-based) {error}" for i, error in enumerate(errors) if error is not None), None)


def _find_row_error(row: list[Any], n: int) -> str | None:
    if len(row) != n:
        return f"has {len(row)} entries, expected one per worker (topology.num_workers={n}). Write {n} weights."
    invalid = [weight for weight in row if not _is_finite_number(weight)]
    if invalid:
        return f"contains {invalid[0]!r:.40}, which is not a finite number. Write weights that sum to 1."
    total = math.fsum(row)
    if abs(total - 1) > ROW_SUM_TOLERANCE:
        return f"sums to {total:.12g}, expected 1 within {ROW_SUM_TOLERANCE:g}. Correct its weights."
    return None


def _is_finite_number(value: Any) -> bool:
    return type(value) in (int, float) and abs(value) < 1e300  # excludes bools and ints too large for a float
