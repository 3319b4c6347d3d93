"""Weights after any update of a run, from a state near it and the updates that the run has stored.

    θ_k = θ_s + Σ_(s < t <= k) u_t,    or, from a later state,    θ_k = θ_s - Σ_(k < t <= s) u_t

with u_t = θ_t - θ_(t-1), in `updates/update_0000000t.safetensors` (`dynamics.updates=1` stores every one). Sums are
taken in float64. Parameters that the updates leave out keep the values of the state. A stored update is rounded to its
dtype, so the others are not exact. With unit roundoff ε (2^-8 for
bfloat16, 2^-24 for float32) its distance to the true weights is at most

    Σ (ε_stored + ε_weights) |u_t|  +  ε_weights |θ_k|.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import torch
from safetensors import SafetensorError
from safetensors.torch import load_file
from torch import Tensor

from llama_c4.checkpoint.format import DamagedState, read_index
from llama_c4.checkpoint.header import Position
from llama_c4.checkpoint.paths import UPDATES_FOLDER, state_files
from llama_c4.checkpoint.weights import StoredWeights, load_weights
from llama_c4.config.errors import CheckpointError


@dataclass(frozen=True, kw_only=True)
class RebuiltWeights:
    """Attributes:
    weights: Name → tensor of one ordinary model, on the CPU.
    update: Updates after which they are those of the run.
    base: The state that they were rebuilt from.
    num_added: Stored updates that were added to it, or taken away from it.
    error: Bound on the distance |θ_rebuilt - θ| over all parameters but those left out; 0 where a state has them.
    relative_error: The same over |θ|.
    left_out: Parameters of which the updates are not stored.
    """

    weights: Mapping[str, Tensor]
    update: int
    base: StoredWeights
    num_added: int
    error: float
    relative_error: float
    left_out: tuple[str, ...] = ()


def weights_after(run_dir: Path, update: int) -> RebuiltWeights:
    """Rebuild the weights after so many updates, from the nearest intact state between which and them none is missing.

    Raises:
        CheckpointError: There is no such state; each is listed with what is missing.
    """
    positions = {file: Position.from_json(read_index(file).progress, file=str(file)) for file in _readable(run_dir)}
    reasons = []
    for file, position in sorted(positions.items(), key=lambda item: abs(item[1].update - update)):
        between = range(min(position.update, update) + 1, max(position.update, update) + 1)
        if missing := [t for t in between if not _update_file(run_dir, t).is_file()]:
            reasons.append(f"from {file.relative_to(run_dir)} (update {position.update}): {_listed(missing)}")
            continue
        try:
            return _rebuilt(run_dir, load_weights(file), update, between)
        except DamagedState as error:
            reasons.append(str(error))
    listed = "".join(f"\n  {reason}" for reason in reasons) or " it has no state"
    raise CheckpointError(
        f"{run_dir}: the weights after update {update} cannot be rebuilt:{listed}\n"
        "dynamics.updates=1 stores every update; choose one that a state has, or that stored updates lead to"
    )


def step_after(run_dir: Path, update: int, weights: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """The update that follows a state: as it is stored, or else the way to the weights behind it.

    Args:
        update: Updates made before.
        weights: Of the state.
    Returns:
        Name → tensor, without parameters of which the updates are not stored.
    Raises:
        CheckpointError: Neither is there, or the file is damaged.
    """
    if (file := _update_file(run_dir, update + 1)).is_file():
        return _read_update(file, weights)
    after = weights_after(run_dir, update + 1)
    moved = (name for name in weights if name not in after.left_out)
    return {name: after.weights[name].double() - weights[name] for name in moved}


def unpadded(tensor: Tensor, shape: Sequence[int]) -> Tensor | None:
    """A tensor in our shape, without the zero matrices that fill up a published bank; None where it is another one."""
    if tensor.shape == shape:
        return tensor
    if tensor.dim() < 3 or tensor.shape[-2:] != shape[-2:]:
        return None
    matrices, count = tensor.flatten(0, -3), math.prod(shape[:-2])
    return None if len(matrices) < count or matrices[count:].any() else matrices[:count].reshape(shape)


def _readable(run_dir: Path) -> list[Path]:
    """States whose index can be read; a damaged one is passed over, since another may do."""
    found = []
    for file in state_files(run_dir):
        try:
            read_index(file)
        except DamagedState:
            continue
        found.append(file)
    return found


def _rebuilt(run_dir: Path, base: StoredWeights, update: int, between: range) -> RebuiltWeights:
    if base.workers:
        raise CheckpointError(f"{base.path}: is of packed workers, whose updates are not stored")
    if not between:
        return RebuiltWeights(
            weights=base.weights, update=update, base=base, num_added=0, error=0.0, relative_error=0.0
        )
    sign = 1.0 if update > base.position.update else -1.0
    sums = {name: tensor.double() for name, tensor in base.weights.items()}
    error, left_out = 0.0, set[str]()
    for number in between:
        step = _read_update(_update_file(run_dir, number), sums)
        left_out |= sums.keys() - step.keys()
        for name, tensor in step.items():
            sums[name].add_(tensor.double(), alpha=sign)
        dtype = next(iter(step.values())).dtype
        error += (_roundoff(dtype) + _roundoff(_dtype_of(base))) * _norm(step)
    weights = {name: tensor.to(base.weights[name].dtype) for name, tensor in sums.items()}
    size = _norm(weights)
    error += _roundoff(_dtype_of(base)) * size
    return RebuiltWeights(
        weights=weights,
        update=update,
        base=base,
        num_added=len(between),
        error=error,
        relative_error=error / size,
        left_out=tuple(sorted(left_out)),
    )


def _update_file(run_dir: Path, number: int) -> Path:
    return run_dir / UPDATES_FOLDER / f"update_{number:08d}.safetensors"


def _read_update(path: Path, like: Mapping[str, Tensor]) -> dict[str, Tensor]:
    try:
        step = load_file(path)
    except (SafetensorError, OSError) as error:
        raise DamagedState(f"{path}: is damaged ({error})") from error
    found = {name: unpadded(tensor, like[name].shape) for name, tensor in step.items() if name in like}
    read = {name: tensor for name, tensor in found.items() if tensor is not None}
    if not read or len(read) < len(step):
        raise DamagedState(f"{path}: has other tensors than the state")
    return read


def _dtype_of(base: StoredWeights) -> torch.dtype:
    """Return the least precise dtype of the weights: published checkpoints mix bfloat16 and float32."""
    return max((tensor.dtype for tensor in base.weights.values()), key=_roundoff)


def _roundoff(dtype: torch.dtype) -> float:
    return torch.finfo(dtype).eps / 2


def _norm(tensors: Mapping[str, Tensor]) -> float:
    return math.sqrt(math.fsum(float(t.double().square().sum()) for t in tensors.values()))


def _listed(numbers: list[int]) -> str:
    if len(numbers) == 1:
        return f"update {numbers[0]} is not stored"
    return f"{len(numbers)} updates are not stored, the first of them {numbers[0]}"
