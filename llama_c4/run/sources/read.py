"""Read the source that a run starts from, and compute the digest that identifies it."""

import dataclasses
import hashlib
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from llama_c4.config.errors import CheckpointError, UserError
from llama_c4.config.identity import select_settings
from llama_c4.config.overrides.from_config import format_override
from llama_c4.config.pretrained.config_json import IGNORE_KEY
from llama_c4.config.pretrained.source import find_pretrained
from llama_c4.config.schema import RunConfig
from llama_c4.config.validation.exclusive_keys import is_on_hub
from llama_c4.run.build import open_trained_cache
from llama_c4.run.checks.estimate import build_plan_without_schedule_checks
from llama_c4.run.loading.inference import read_model
from llama_c4.storage.checkpoint.json_records import Origin, SourceKind, read_origin
from llama_c4.storage.checkpoint.paths import TOKENIZER_FILE, find_run_folder
from llama_c4.storage.checkpoint.run_folder import read_status
from llama_c4.storage.checkpoint.weights import StoredWeights, Weights
lazy from llama_c4.run.published.import_run import resolve_weights_path

_NOT_A_CHECKPOINT = (
    "it has weights, but no optimizer state or data position that llama_c4 can resume. Use training.init_from, or "
    "branch from a llama_c4 run folder, its final.pt or an epoch checkpoint (training.checkpoint_policy=interval saves "
    "them)"
)


@dataclass(frozen=True)
class SourceRun:
    """The contents of a source.

    Attributes:
        origin: The description that the new run stores.
        config: The source's config, which is untrusted.
        weights: The weights, as `load` reads them.
        state: For a branch, component name → state dict, without the gradients of an unfinished update.
    """

    origin: Origin
    config: RunConfig
    weights: Weights
    state: Mapping[str, Any] | None


def read_source(kind: SourceKind, name: str, ignored_fields: Sequence[str] = ()) -> SourceRun:
    """Read and verify a source, without running any of its code.

    Args:
        name: The value of `training.init_from` or `training.branch_from`.
        ignored_fields: The value of `runtime.ignore_hf_fields`.
    Raises:
        CheckpointError: The source is missing, corrupt or unsupported.
    """
    try:
        return _read(kind, name, ignored_fields)
    except UserError as error:
        reason = str(error).removeprefix(f"{name}: ")
        raise CheckpointError(f"training.{kind}_from={name}: {reason}") from error


def _read(kind: SourceKind, name: str, ignored_fields: Sequence[str]) -> SourceRun:
    if (pretrained := find_pretrained(name, ignored_fields)) is not None:  # reject it before downloading the weights
        if kind == "branch":
            raise CheckpointError(_NOT_A_CHECKPOINT)
        if pretrained.attention_dropout:
            raise CheckpointError(
                f"config.json has attention_dropout={pretrained.attention_dropout}, but training has no dropout. Set "
                "it to 0 in a local copy."
            )
        weights, config = read_model(Path(pretrained.name), [format_override(IGNORE_KEY, ignored_fields)])
    else:
        weights, config = read_model(resolve_weights_path(Path(name)))

    state = None
    update = 0
    sequences = 0
    if kind == "branch":
        state = _read_state(weights.checkpoint, config)
        update = state["progress"]["update"]
        sequences = state["progress"]["sequences"]
        # A full-batch engine also holds the losses of its last micro-batches, which do not affect training.
        content: Any = [update, sequences, state["engine"] | {"micro_batches": None}]
    elif weights.workers and config.topology.has_independent_workers:
        raise CheckpointError(
            "topology.name=identity trained independent models, so their mean is not meaningful. Name one worker, such "
            "as checkpoints/epoch-0001/worker-000, or use training.branch_from."
        )
    else:
        content = weights.select(None)

    parent = weights.run_folder
    cache_dir = None
    if not weights.is_foreign:
        with suppress(UserError):  # the training cache may not be on this machine
            cache_dir = open_trained_cache(config, weights.cache_identity, checkpoint=weights.path).path
    settings = dataclasses.asdict(config)
    settings["data"]["cache_dir"] = str(cache_dir or config.data.cache_dir)

    origin = Origin(
        kind=kind,
        source=name,
        path=None if parent is None else str(parent.resolve()),
        digest=compute_digest(content),
        update=update,
        targets=sequences * config.model.context_length,
        run_id=None if parent is None else read_status(parent)["run_id"],
        recipe=select_settings(config, "recipe") if weights.has_recipe else None,
        origin=None if parent is None else read_origin(parent),
        config=settings,
        tokenizer=_locate_tokenizer(config, weights, cache_dir),
    )
    return SourceRun(origin, config, weights, state)


def _read_state(checkpoint: StoredWeights | None, config: RunConfig) -> dict[str, Any]:
    """Read a checkpoint's state dicts. A checkpoint from the middle of an update is rewound to that update's start."""
    if checkpoint is None:
        raise CheckpointError(_NOT_A_CHECKPOINT)
    state = dict(checkpoint.read_state().parts)
    if not {"engine", "progress", "loader", "logger", "rng"} <= state.keys() or not state["engine"].get("optimizer"):
        raise CheckpointError(_NOT_A_CHECKPOINT)
    if checkpoint.position.micro_step:
        plan = build_plan_without_schedule_checks(config)
        first_sequence = plan.update(checkpoint.position.update).first_sequence
        state["progress"] = state["progress"] | {"micro_step": 0, "sequences": first_sequence}
        state["engine"] = state["engine"] | {"accumulated": None}
    return state


def compute_digest(content: Any) -> str:
    """Compute the SHA-256 (hex) of nested tensors and plain values, whatever their file format and key order."""
    hasher = hashlib.sha256()

    def add(value: Any) -> None:
        if isinstance(value, Tensor):
            hasher.update(f"{value.dtype}{list(value.shape)}".encode())
            flat = value.detach().to_dense().contiguous().reshape(-1)
            hasher.update(flat.view(torch.uint8).numpy().data)  # as bytes, because NumPy has no bfloat16
        elif isinstance(value, Mapping | list | tuple):
            hasher.update(f"[{len(value)}".encode())
            keys = sorted(value, key=repr) if isinstance(value, Mapping) else range(len(value))
            for key in keys:
                add(key)
                add(value[key])
        else:
            hasher.update(f"{value!r},".encode())

    add(content)
    return hasher.hexdigest()


def _locate_tokenizer(config: RunConfig, weights: Weights, cache_dir: Path | None) -> dict[str, str | None]:
    """Return the `data` settings that select the source's tokenizer for any corpus; empty if it has none or is lost."""
    if (named := weights.name_tokenizer(config.data)) is None:
        return {}
    name, revision, eos_token = named
    if name is not None and is_on_hub(name):
        return {"tokenizer": name, "tokenizer_revision": revision, "eos_token": eos_token}
    for folder in (cache_dir, weights.folder, find_run_folder(weights.folder)):
        if folder is not None and (folder / TOKENIZER_FILE).is_file():
            return {"tokenizer": str(folder / TOKENIZER_FILE), "tokenizer_revision": None, "eos_token": eos_token}
    return {}
