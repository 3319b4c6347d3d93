"""Save the per-batch sums of the final validation while it runs, so that the next attempt resumes it.

The final validation makes one *pass* over the validation split per model: the trained weights, each worker's weights,
and their EMA. Every pass stores its sums with a digest of its weights and settings, and resumes only if that matches.
An interrupted `llama-c4 evaluate` starts that checkpoint's evaluation again instead.
"""

import hashlib
import json
import time
from collections.abc import Callable, Mapping
from dataclasses import KW_ONLY, dataclass
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import nn

from llama_c4.config.errors import CheckpointError
from llama_c4.runtime.distributed.ranks import Ranks
from llama_c4.runtime.progress_counter import count_progress
from llama_c4.storage.checkpoint.validation_sums import read_partial_sums, write_partial_sums


def hash_parameters(model: nn.Module) -> str:
    """Hash a model's parameters: the first 64 bits of SHA-256, as hex."""
    hasher = hashlib.sha256()
    for weights in model.parameters():
        hasher.update(_read_bytes(weights))
    return hasher.hexdigest()[:16]


def _read_bytes(tensor: torch.Tensor) -> memoryview:
    flat = tensor.detach().to_dense().cpu().contiguous().reshape(-1)
    return flat.view(torch.uint8).numpy().data


def _hash_changing_state(model: nn.Module, device: torch.device) -> str:
    """Hash what one batch can pass on to the next: persistent buffers, extra state and torch's random generators."""
    pending: list[Any] = [model.state_dict(keep_vars=True), torch.get_rng_state()]
    if device.type == "cuda":
        pending.append(torch.cuda.get_rng_state(device))
    hasher = hashlib.sha256()
    while pending:
        value = pending.pop()
        if isinstance(value, Mapping):
            pending.extend(value.values())
        elif isinstance(value, list | tuple):
            pending.extend(value)
        elif not isinstance(value, torch.Tensor):
            hasher.update(repr(value).encode())
        elif not isinstance(value, nn.Parameter):
            hasher.update(_read_bytes(value))
    return hasher.hexdigest()


@dataclass(eq=False)
class ValidationRecovery:
    """The saved sums of one final validation. All ranks make the same calls, and only rank 0 uses the run folder.

    Sums are float64 [2, batches]: the loss sum and token count of each batch, in the order of the split. They do not
    depend on the number of ranks.

    Args:
        settings: Everything other than the parameters that determines the sums, as JSON values.
        every_minutes: The time between saves. None saves only at a stop and at the end of a pass.
        log: Reports that a pass resumes or starts again.
    """

    run_dir: Path
    _: KW_ONLY
    settings: Mapping[str, Any]
    every_minutes: float | None
    ranks: Ranks
    log: Callable[[str], None]

    def __post_init__(self) -> None:
        self._pass_number = 0
        self._digest = ""
        self._hash_state: Callable[[], str] = lambda: ""
        self._initial_state = ""
        self._earlier_sums = np.zeros((2, 0))
        self._saved_at = time.monotonic()

    def begin_pass(self, model: nn.Module, device: torch.device) -> np.ndarray:
        """Begin the next pass, and return the sums of the batches that earlier attempts have evaluated."""
        self._pass_number += 1
        self._hash_state = partial(_hash_changing_state, model, device)
        self._initial_state = self._hash_state()
        with self.ranks.extend_timeout():
            sums = self._load(model) if self.ranks.is_rank_zero else None
            self._earlier_sums = self.ranks.broadcast(sums)
        self._saved_at = time.monotonic()
        return self._earlier_sums

    def _load(self, model: nn.Module) -> np.ndarray:
        inputs = json.dumps([hash_parameters(model), self.settings], sort_keys=True)
        self._digest = hashlib.sha256(inputs.encode()).hexdigest()
        label = f"pass {self._pass_number} of the final validation"
        try:
            sums = read_partial_sums(self.run_dir, self._pass_number, digest=self._digest)
        except CheckpointError as error:
            self.log(f"warning: {error}; {label} starts again")
            return np.zeros((2, 0))
        if num_batches := sums.shape[1]:
            self.log(f"resuming {label} after batch {num_batches:,}")
        return sums

    def is_save_due(self) -> bool:
        """Check whether the save interval has elapsed on any rank."""
        if self.every_minutes is None:
            return False
        return self.ranks.any(time.monotonic() - self._saved_at >= 60 * self.every_minutes)

    def save_unfinished(self, new_sums: np.ndarray) -> None:
        """Call `save` in the middle of a pass, unless resuming there would give the later batches another state."""
        if not self.ranks.any(self._hash_state() != self._initial_state):
            self.save(new_sums)
            return
        self.log(
            "warning: the final validation cannot resume within a pass, because the model changes its buffers or extra "
            "state, or draws random numbers, in eval mode"
        )
        self._saved_at = time.monotonic()

    def save(self, new_sums: np.ndarray) -> None:
        """Store the sums of all batches since `begin_pass`, after the earlier sums.

        Raises:
            TrainingError: The file cannot be written.
        """
        if self.ranks.is_rank_zero and new_sums.size:
            self.ranks.raise_if_failed()  # an aborted all-reduce leaves partial data
            sums = np.concatenate([self._earlier_sums, new_sums], axis=1)
            with self.ranks.extend_timeout():
                write_partial_sums(self.run_dir, self._pass_number, sums, digest=self._digest)
            count_progress()
        self._saved_at = time.monotonic()
