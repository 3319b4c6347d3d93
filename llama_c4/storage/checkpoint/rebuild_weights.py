"""Reconstruct a run's weights after any update from a nearby checkpoint s and the stored parameter updates.

    θ_k = θ_s + Σ_(s < t <= k) u_t,    or, from a later checkpoint,    θ_k = θ_s - Σ_(k < t <= s) u_t

Here u_t = θ_t - θ_(t-1) is stored in `updates/update_0000000t.safetensors` (`dynamics.updates=1` stores every update).
Sums are accumulated in float64. Parameters without stored updates keep the checkpoint's values. The reconstructed
parameters are not exact, because stored updates are rounded to their dtype. With unit roundoff ε (2^-8 for bfloat16,
2^-24 for float32), the distance from the true weights is at most

    Σ (ε_stored + ε_weights) |u_t|  +  ε_weights |θ_k|.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import torch
from safetensors import SafetensorError
from safetensors.torch import load_file
from torch import Tensor

from llama_c4.config.errors import CheckpointError
from llama_c4.storage.checkpoint.format import CorruptCheckpointError
from llama_c4.storage.checkpoint.paths import UPDATES_FOLDER
from llama_c4.storage.checkpoint.resume import CheckpointSearch
from llama_c4.storage.checkpoint.weights import StoredWeights, load_weights


@dataclass(frozen=True, kw_only=True)
class RebuiltWeights:
    """Reconstructed weights with an error bound.

    Attributes:
        weights: The state dict of a single model, on the CPU.
        update: The number of updates after which the run had these weights.
        base: The checkpoint that the reconstruction started from.
        num_applied: The number of stored updates that were added or subtracted.
        error: An upper bound on |θ_rebuilt - θ|, excluding `untracked`. Zero if a checkpoint has these weights.
        relative_error: `error` divided by |θ|.
        untracked: The parameters whose updates are not stored.
    """

    weights: Mapping[str, Tensor]
    update: int
    base: StoredWeights
    num_applied: int
    error: float
    relative_error: float
    untracked: tuple[str, ...] = ()


def rebuild_weights(run_dir: Path, update: int, *, training: bool = False) -> RebuiltWeights:
    """Reconstruct the weights after `update` updates.

    Start from the nearest valid checkpoint for which all parameter updates in between are stored.

    Args:
        training: Return the training weights, even if the run has separate evaluation weights. Stored updates
            describe only the training weights, so evaluation weights are available only at a checkpoint.

    Raises:
        CheckpointError: There is no such checkpoint. The message lists what each checkpoint lacks.
    """
    nearest_first = sorted(CheckpointSearch(run_dir), key=lambda entry: abs(entry.position.update - update))
    reasons = []
    for position, file, _ in nearest_first:
        earlier, later = sorted((position.update, update))
        updates_between = range(earlier + 1, later + 1)
        missing = [number for number in updates_between if not _get_update_path(run_dir, number).is_file()]
        if missing:
            problem = f"update {missing[0]} is not stored"
            if len(missing) > 1:
                problem = f"{len(missing)} updates are not stored, starting with update {missing[0]}"
            reasons.append(f"from {file.relative_to(run_dir)} (update {position.update}): {problem}")
            continue
        try:
            return _apply_updates(run_dir, load_weights(file, training=training), update, updates_between)
        except CorruptCheckpointError as error:
            reasons.append(str(error))
    listed = "".join(f"\n  {reason}" for reason in reasons) or " the run has no checkpoint"
    raise CheckpointError(
        f"{run_dir}: the weights after update {update} cannot be rebuilt:{listed}\n"
        "Choose an update that has a checkpoint or is reachable by stored updates (dynamics.updates=1 stores all)."
    )


def read_next_update(run_dir: Path, update: int, weights: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return the change in the parameters at the optimizer step that follows a checkpoint.

    If that update is not stored, compute it as the difference between the next weights and the checkpoint's weights.

    Args:
        update: The checkpoint's number of completed updates.
        weights: The checkpoint's training weights.
    Returns:
        Name → tensor, excluding parameters whose updates are not stored.
    Raises:
        CheckpointError: Neither the update nor the next weights are available, or a file is corrupt.
    """
    file = _get_update_path(run_dir, update + 1)
    if file.is_file():
        return _read_update(file, weights)
    rebuilt = rebuild_weights(run_dir, update + 1, training=True)
    tracked = (name for name in weights if name not in rebuilt.untracked and weights[name].is_floating_point())
    return {name: rebuilt.weights[name].double() - weights[name] for name in tracked}


def remove_padding(tensor: Tensor, shape: Sequence[int]) -> Tensor | None:
    """Convert a stored tensor to `shape` by removing its padding. Return None if the tensor does not match.

    In imported modded-nanogpt weights, matrices are stacked along the leading dimensions, and each stack is padded
    with all-zero matrices.
    """
    if tensor.shape == shape:
        return tensor
    if tensor.dim() < 3 or tensor.shape[-2:] != shape[-2:]:
        return None
    matrices = tensor.flatten(0, -3)  # [stored matrices, rows, columns]
    count = math.prod(shape[:-2])
    if len(matrices) < count or matrices[count:].any():
        return None
    return matrices[:count].reshape(shape)


def _apply_updates(run_dir: Path, base: StoredWeights, update: int, updates_between: range) -> RebuiltWeights:
    if base.workers:
        raise CheckpointError(f"{base.path}: checkpoint has packed workers, whose updates are not stored")
    if not updates_between:
        return RebuiltWeights(
            weights=base.weights, update=update, base=base, num_applied=0, error=0.0, relative_error=0.0
        )
    if base.are_evaluation_weights:
        raise CheckpointError(
            f"{run_dir}: the evaluation weights after update {update} are an average, and cannot be rebuilt from "
            f"stored updates. Choose an update that has a checkpoint, such as {base.position.update}."
        )

    sign = 1.0 if update > base.position.update else -1.0
    float_weights = {name: tensor for name, tensor in base.weights.items() if tensor.is_floating_point()}
    weights_float64 = {name: tensor.to(torch.float64, copy=True) for name, tensor in float_weights.items()}
    # Imported checkpoints mix bfloat16 and float32.
    weight_roundoff = max(_get_unit_roundoff(tensor.dtype) for tensor in float_weights.values())

    max_error = 0.0
    untracked: set[str] = set()
    for update_number in updates_between:
        delta = _read_update(_get_update_path(run_dir, update_number), weights_float64)
        untracked |= base.weights.keys() - delta.keys()
        for name, tensor in delta.items():
            weights_float64[name].add_(tensor.double(), alpha=sign)
        dtype = next(iter(delta.values())).dtype
        max_error += (_get_unit_roundoff(dtype) + weight_roundoff) * _compute_norm(delta)

    weights = {name: tensor.to(base.weights[name].dtype) for name, tensor in weights_float64.items()}
    norm = _compute_norm(weights)
    weights = {**base.weights, **weights}
    max_error += weight_roundoff * norm
    return RebuiltWeights(
        weights=weights,
        update=update,
        base=base,
        num_applied=len(updates_between),
        error=max_error,
        relative_error=max_error / norm,
        untracked=tuple(sorted(untracked)),
    )


def _get_update_path(run_dir: Path, update_number: int) -> Path:
    return run_dir / UPDATES_FOLDER / f"update_{update_number:08d}.safetensors"


def _read_update(path: Path, reference: Mapping[str, Tensor]) -> dict[str, Tensor]:
    try:
        delta = load_file(path)
    except (SafetensorError, OSError) as error:
        raise CorruptCheckpointError(f"{path}: file is corrupt ({error})") from error
    valid = {}
    for name, tensor in delta.items():
        if name in reference:
            unpadded = remove_padding(tensor, reference[name].shape)
            if unpadded is not None:
                valid[name] = unpadded
    if not valid or len(valid) < len(delta):
        raise CorruptCheckpointError(f"{path}: the tensors do not match the checkpoint's parameters")
    return valid


def _get_unit_roundoff(dtype: torch.dtype) -> float:
    return torch.finfo(dtype).eps / 2


def _compute_norm(tensors: Mapping[str, Tensor]) -> float:
    squared_norms = [float(tensor.double().square().sum()) for tensor in tensors.values()]
    return math.sqrt(math.fsum(squared_norms))
