"""Keyed generators, and saving and restoring the global RNG state."""

import io
import random
from typing import Any

import numpy as np
import pytest
import torch

from llama_c4.config.errors import CheckpointError
from llama_c4.runtime.seeding import get_rng_state, make_generator, restore_rng_state


def draw(*key: Any) -> list[int]:
    return torch.randint(0, 2**62, (4,), generator=make_generator(*key)).tolist()


def test_generator_depends_only_on_its_key() -> None:
    keys = [
        (42, "initial weights"),
        (43, "initial weights"),
        (42, "noise"),
        (42, "noise", 0),
        (42, "noise", 0, 1),
        (42, "noise", 1),
    ]
    streams = [draw(*key) for key in keys]
    assert len({tuple(s) for s in streams}) == len(keys)
    torch.manual_seed(7)
    assert [draw(*key) for key in keys] == streams


def test_generator_does_not_touch_global_rng() -> None:
    before = get_rng_state()
    draw(1, "anything")
    assert torch.equal(get_rng_state()["torch"], before["torch"])


def global_numbers() -> list[float]:
    numpy_values = [float(np.random.rand()), float(np.random.randn())]  # noqa: NPY002
    return [random.random(), random.gauss(0, 1), *numpy_values, float(torch.rand(()))]


def test_rng_state_round_trips_through_a_file() -> None:
    random.seed(3)
    np.random.seed(4)  # noqa: NPY002
    torch.manual_seed(5)
    global_numbers()  # draw an odd number of normals, so that the state includes a cached value
    file = io.BytesIO()
    torch.save(get_rng_state(), file)
    expected = global_numbers()
    global_numbers()
    file.seek(0)
    restore_rng_state(torch.load(file, weights_only=True, map_location="cpu"))
    assert global_numbers() == expected


def test_incomplete_or_invalid_rng_state_is_rejected() -> None:
    with pytest.raises(CheckpointError, match=r"random number generators .*KeyError"):
        restore_rng_state({key: value for key, value in get_rng_state().items() if key != "numpy"})
    with pytest.raises(CheckpointError, match="corrupt"):
        restore_rng_state(get_rng_state() | {"torch": torch.zeros(3, dtype=torch.uint8)})
