"""Seeded generators keyed by (seed, purpose, counters), and saving and restoring of the global RNG state.

llama_c4 never draws from the global generators. Their state is checkpointed anyway, so that third-party code that uses
them also resumes exactly.
"""

import hashlib
import random
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch

from llama_c4.config.errors import CheckpointError
from llama_c4.runtime.process_state import is_library_call, undo_after_call


def make_generator(seed: int, purpose: str, *counters: int) -> torch.Generator:
    """Create a CPU generator that depends only on the arguments.

    Its seed is the first 63 bits of the SHA-256 of "seed/purpose/counter/…", so different purposes or counters give
    independent streams. The global generators are not touched.
    """
    text = "/".join([str(seed), purpose, *map(str, counters)])
    digest = hashlib.sha256(text.encode()).digest()
    derived_seed = int.from_bytes(digest[:8], "big") >> 1
    return torch.Generator().manual_seed(derived_seed)


@contextmanager
def fork_global_generators(
    seed: int, purpose: str, *counters: int, device: torch.device | None = None
) -> Iterator[None]:
    """Seed the global generators of Python, NumPy and torch for the block, as in `make_generator`, then restore them.

    Args:
        device: Its generator is seeded in addition to the CPU's. None selects the current GPU, if one is in use.
    """
    derived_seed = make_generator(seed, purpose, *counters).initial_seed()
    device = device or torch.device("cuda" if torch.cuda.is_initialized() else "cpu")
    with preserve_rng_state(device):
        # All three are Mersenne Twisters, which can produce the same numbers from the same seed.
        random.seed(derived_seed + 1)
        np.random.seed(divmod(derived_seed, 2**32))  # noqa: NPY002 (it takes 32-bit words)
        torch.default_generator.manual_seed(derived_seed)
        if device.type == "cuda":
            with torch.cuda.device(device):
                torch.cuda.manual_seed(derived_seed)
        yield


@contextmanager
def preserve_rng_state(device: torch.device) -> Iterator[None]:
    """On exit, restore the global generators of Python, NumPy and torch (for the CPU and this device)."""
    python_state = random.getstate()
    numpy_state = np.random.get_state()  # noqa: NPY002 (for third-party code)
    try:
        with torch.random.fork_rng(devices=[device] if device.type == "cuda" else []):
            yield
    finally:
        random.setstate(python_state)
        np.random.set_state(numpy_state)  # noqa: NPY002


def seed_global_generators(seed: int) -> None:
    """Seed the global generators of Python, NumPy and torch (on all devices).

    This makes a run independent of earlier work in its process, and makes third-party code that uses them reproducible.
    """
    if is_library_call():  # a script that calls the Python API gets its generator states back afterwards
        undo_after_call(restore_rng_state, get_rng_state())
    random.seed(seed)
    np.random.seed(seed % 2**32)  # noqa: NPY002 (the global generator is intended)
    torch.manual_seed(seed)


def get_rng_state() -> dict[str, Any]:
    """Return the global RNG state of Python, NumPy and torch (CPU and every CUDA device).

    Returns:
        Only tensors and plain Python values, so that `torch.load(weights_only=True)` can read the state.
    """
    version, internal_state, gauss_next = random.getstate()
    name, keys, position, has_gauss, cached = np.random.get_state()  # noqa: NPY002 (the global generator is intended)
    return {
        "python": {
            "version": version,
            "words": torch.tensor(internal_state, dtype=torch.int64),
            "gauss_next": gauss_next,
        },
        "numpy": {
            "name": str(name),
            "keys": torch.from_numpy(np.asarray(keys).astype(np.int64)),
            "position": int(position),
            "has_gauss": int(has_gauss),
            "cached_gaussian": float(cached),
        },
        "torch": torch.get_rng_state(),
        "cuda": torch.cuda.get_rng_state_all() if torch.cuda.is_available() else [],
    }


def restore_rng_state(state: dict[str, Any]) -> None:
    """Restore the global generators from a state returned by `get_rng_state`.

    Tensors are moved to the CPU first, in case `map_location` placed them elsewhere. CUDA states are restored only for
    the devices that exist on this machine.

    Raises:
        CheckpointError: The state of a generator is missing or invalid.
    """
    try:
        python = state["python"]
        numpy = state["numpy"]
        cpu = state["torch"].cpu()
        cuda = state["cuda"]

        random.setstate((python["version"], tuple(python["words"].tolist()), python["gauss_next"]))
        keys = numpy["keys"].cpu().numpy().astype(np.uint32)
        np.random.set_state(  # noqa: NPY002
            (numpy["name"], keys, numpy["position"], numpy["has_gauss"], numpy["cached_gaussian"])
        )
        torch.set_rng_state(cpu)
        for index, device_state in enumerate(cuda[: torch.cuda.device_count()]):
            torch.cuda.set_rng_state(device_state.cpu(), index)
    except (KeyError, TypeError, ValueError, AttributeError, RuntimeError) as error:
        raise CheckpointError(
            f"the saved state of the random number generators is corrupt ({type(error).__name__}: {error})"
        ) from error
