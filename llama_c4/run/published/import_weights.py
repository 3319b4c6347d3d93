"""Convert published weight files to llama_c4 checkpoints, so that every command can read them."""

import os
import pickle
import re
import zipfile
from collections.abc import Mapping
from dataclasses import asdict, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import torch
from safetensors import SafetensorError
from safetensors.torch import load_file
from torch import Tensor

from llama_c4 import __version__
from llama_c4.config.composition.command import CommandDraft, compose_without_inputs
from llama_c4.config.composition.draft import finish
from llama_c4.config.dotted_keys import flatten_keys
from llama_c4.config.errors import CheckpointError, ConfigError, raise_if_disk_failure
from llama_c4.config.identity import recipe_identity, select_settings
from llama_c4.config.schema import ModelConfig, RunConfig
from llama_c4.config.stored import load_config, restore_config, to_yaml
from llama_c4.model.family import get_family
from llama_c4.results.published.linked_folder import is_foreign
from llama_c4.results.published.readers.foreign_run import RunFiles
from llama_c4.results.published.readers.nanogpt_fullbatch import check_architecture
from llama_c4.results.published.readers.tiny_llm import translate_corpus
from llama_c4.run.checks.estimate import build_run_plan
from llama_c4.runtime.atomic_io import explain_write_errors
from llama_c4.storage.checkpoint.format import write_checkpoint
from llama_c4.storage.checkpoint.header import CheckpointHeader, Position
from llama_c4.storage.checkpoint.huggingface import read_weights_file
from llama_c4.storage.checkpoint.paths import get_final_path
from llama_c4.storage.checkpoint.rebuild_weights import remove_padding

FOREIGN_OVERRIDES = ["experiment=speedrun_full_batch"]
"""Overrides that reproduce the config of the published shawnghu/nanogpt-fullbatch runs."""
_TIED_EMBEDDING = "embed"
"""A published tensor that duplicates `lm_head`."""

_TINY_LLM_VERSIONS = {"synchronous": 2, "packed": 3}
_TINY_LLM_NUMPY_TYPES: tuple[Any, ...] = (np.ndarray, np.dtype, np.dtypes.UInt32DType, np.empty(0).__reduce__()[0])
"""The types of NumPy's random state, which tiny-llm stores, and the function with which pickle rebuilds an array."""
_TINY_LLM_MODEL_KEYS = {
    **{key: key for key in ("vocab_size", "context_length", "rope_theta", "norm_eps", "init_std")},
    "layers": "num_layers",
    "width": "hidden_size",
    "heads": "num_heads",
    "ffn_width": "intermediate_size",
}
_TINY_LLM_MODULES = {
    "blocks": "layers",
    "q_proj": "wq",
    "k_proj": "wk",
    "v_proj": "wv",
    "out_proj": "wo",
    "gate_proj": "w_gate",
    "up_proj": "w_up",
    "down_proj": "w_down",
}


def convert_to_checkpoints(files: Mapping[int, Path], run_dir: Path, *, published: Path) -> None:
    """Convert each weight file to a checkpoint that has no optimizer state and keeps the file's mtime.

    Args:
        files: Number of completed updates → weight file.
        run_dir: The folder for the checkpoints.
        published: The folder of the published run. If another program trained it, it must use the NanoGPT speedrun
            model (`model=speedrun`).
    Raises:
        CheckpointError: A file is corrupt or holds a different model.
        TrainingError: A checkpoint cannot be written.
    """
    is_foreign_run = is_foreign(published)
    if is_foreign_run:
        check_architecture(RunFiles(published))
        config = finish(CommandDraft(FOREIGN_OVERRIDES), None)
    else:
        config = load_config(published)
    read_weights = _read_foreign_weights if is_foreign_run else read_weights_file
    header = replace(
        _build_header(config, build_run_plan(config).total_targets),
        recipe_identity=recipe_identity(config),
        recipe=select_settings(config, "recipe"),
        machine=select_settings(config, "machine"),
    )

    for update, file in files.items():
        mtime_ns = file.stat().st_mtime_ns
        weights = read_weights(file, config.model)
        sequences = update * config.training.batch_tokens // config.model.context_length
        position = Position(update=update, sequences=sequences, micro_step=0)
        _write_weights(run_dir / get_final_path(update), weights, header, position, mtime_ns=mtime_ns)


def _write_weights(
    path: Path, weights: Mapping[str, Tensor], header: CheckpointHeader, position: Position, *, mtime_ns: int
) -> None:
    """Atomically write a checkpoint without optimizer state, with the modification time of its source."""
    state_dicts = {"engine": {"model": weights, "optimizer": None}}
    with explain_write_errors(path):
        path.parent.mkdir(parents=True, exist_ok=True)
        with TemporaryDirectory(dir=path.parent) as temp_folder:  # several processes may do this at once
            temp_file = Path(temp_folder) / "state.pt"
            write_checkpoint(temp_file, state_dicts, header=header.to_json(), progress=asdict(position))
            os.utime(temp_file, ns=(mtime_ns, mtime_ns))
            temp_file.replace(path)


def _read_foreign_weights(file: Path, model: ModelConfig) -> dict[str, Tensor]:
    """Read shawnghu/nanogpt-fullbatch weights and convert them to llama_c4's names and shapes, keeping their dtypes.

    Raises:
        CheckpointError: The file is corrupt or holds a different model.
    """
    try:
        tensors = {name.removesuffix(".weight"): tensor for name, tensor in load_file(file).items()}
    except (OSError, SafetensorError) as error:
        raise CheckpointError(f"{file} cannot be read as safetensors ({error})") from error

    shapes = get_family(model).parameter_shapes
    weights: dict[str, Tensor] = {}
    for name, shape in shapes.items():
        tensor = remove_padding(tensors[name], shape) if name in tensors else None
        if tensor is None:
            actual = f"has shape {list(tensors[name].shape)}" if name in tensors else "is missing"
            raise CheckpointError(f"{file} is not the speedrun model: {name} {actual}, expected shape {list(shape)}")
        weights[name] = tensor
    if unexpected := tensors.keys() - {*shapes, _TIED_EMBEDDING}:
        raise CheckpointError(f"{file} is not the speedrun model: unexpected tensors {', '.join(sorted(unexpected))}")
    return weights


def _build_header(config: RunConfig, total_targets: int) -> CheckpointHeader:
    return CheckpointHeader(
        recipe_identity="",
        recipe={},
        machine={},
        config=to_yaml(config),
        cache_identity="",
        loader="unknown",
        precision="unknown",
        total_targets=total_targets,
        code_version=__version__,
    )


# --- tiny-llm ---------------------------------------------------------------------------------------------------------


def convert_tiny_llm_checkpoint(source: Path, destination: Path) -> None:
    """Convert the weights in a checkpoint of tiny-llm. Packed workers give their mean, which tiny-llm evaluates.

    Commands convert the weights once, into `outputs/caches/published`. The training settings in the config of the
    result are placeholders.

    A run that starts from these weights reads its cache from the start. On tiny-llm's imported cache and with the same
    seed, it therefore repeats tiny-llm's batches, and its log does not note this. That cache has no tokenizer, so a run
    on it generates no text.

    Raises:
        CheckpointError: The file is corrupt, has an unknown format, or pickles anything but tensors and plain data.
        TrainingError: The destination cannot be written.
    """
    mtime_ns = source.stat().st_mtime_ns
    state = _load_tiny_llm_state(source)
    try:
        config = _build_tiny_llm_config(state["config"])
        is_packed = state["version"] == _TINY_LLM_VERSIONS["packed"]
        tensors = _average_workers(state["model"]) if is_packed else state["model"]
        weights = _rename_tiny_llm_weights(tensors, config.model)
        position = Position(update=int(state["step"]), sequences=int(state["cursor"]), micro_step=0)
    except KeyError as error:
        raise CheckpointError(f"{source} is not a checkpoint of tiny-llm: {error} is missing") from error
    except (AttributeError, TypeError, ValueError, IndexError, RuntimeError, ConfigError) as error:
        raise CheckpointError(f"{source} is not a supported checkpoint of tiny-llm: {error}") from error

    header = _build_header(config, position.sequences * config.model.context_length)
    _write_weights(destination, weights, header, position, mtime_ns=mtime_ns)


def _load_tiny_llm_state(file: Path) -> dict[str, Any]:
    """Load a checkpoint without running any code from it, and check its format version."""
    # The context removes its entries on exit, so it must not include those that the user has allowed.
    allowed = [entry for entry in _TINY_LLM_NUMPY_TYPES if entry not in torch.serialization.get_safe_globals()]
    try:
        with zipfile.ZipFile(file) as archive:  # torch verifies no checksums
            if (member := archive.testzip()) is not None:
                raise zipfile.BadZipFile(f"wrong checksum of {member}")
        with torch.serialization.safe_globals(allowed):
            state = torch.load(file, map_location="cpu", weights_only=True)
    except OSError as error:
        raise_if_disk_failure(error, file)
        raise CheckpointError(f"{file} cannot be read ({error.strerror}). Check its permissions.") from error
    except pickle.UnpicklingError as error:
        match = re.search(r"GLOBAL (\S+)", str(error))
        raise CheckpointError(
            f"{file} pickles {match[1] if match else 'an object'}, which tiny-llm does not store. It is not loaded, "
            "because it could run code. Use the file as tiny-llm wrote it."
        ) from error
    except (zipfile.BadZipFile, RuntimeError, EOFError, ValueError) as error:
        reason = str(error).partition("\n")[0]
        raise CheckpointError(f"{file} is truncated or corrupt ({reason}). Copy it again.") from error

    version = state.get("version") if isinstance(state, dict) else None
    if type(version) is not int or version not in _TINY_LLM_VERSIONS.values():
        expected = " or ".join(f"{number} ({kind})" for kind, number in _TINY_LLM_VERSIONS.items())
        raise CheckpointError(
            f"{file} has format version {version!r}; expected version {expected}, as in tiny-llm's final.pt."
        )
    return state


def _build_tiny_llm_config(settings: Mapping[str, Any]) -> RunConfig:
    """Translate the model, the corpus and the evaluation of a run. The training settings are placeholders."""
    model = settings["model"]
    if unknown := sorted(model.keys() - _TINY_LLM_MODEL_KEYS.keys()):
        raise ValueError(f"unknown setting model.{unknown[0]}")

    tree = asdict(compose_without_inputs(["model=20m"]))
    for their_key, our_key in _TINY_LLM_MODEL_KEYS.items():
        tree["model"][our_key] = model[their_key]
    for key, value in translate_corpus(flatten_keys(settings)).items():
        tree["data"][key.removeprefix("data.")] = value

    evaluation = settings["evaluation"]
    tree["evaluation"]["subset_blocks"] = evaluation["subset_blocks"]
    tree["evaluation"]["subset_seed"] = evaluation["seed"]
    tree["evaluation"]["batch_size"] = evaluation["batch_size"]
    tree["training"]["batch_tokens"] = tree["training"]["micro_batch_size"] * model["context_length"]
    return restore_config(tree)


def _average_workers(packed: Mapping[str, Any]) -> dict[str, Tensor]:
    """Average a parameter arena, [workers, elements], over its workers, and split it into tensors by its layout."""
    if packed["version"] != 1:
        raise ValueError(f"its parameter arena has version {packed['version']!r}; expected version 1")
    mean = packed["parameter_storage"].mean(dim=0)
    tensors = {}
    for entry in packed["layout"]:
        elements = mean.narrow(0, entry["start"], entry["numel"])
        tensors[entry["name"]] = elements.reshape(entry["shape"]).clone()
    return tensors


def _rename_tiny_llm_weights(tensors: Mapping[str, Tensor], model: ModelConfig) -> dict[str, Tensor]:
    """Give tensors our names. Both programs use the half-split RoPE layout, so no matrix needs permuting."""
    weights = {}
    for their_name, tensor in tensors.items():
        parts = [_TINY_LLM_MODULES.get(part, part) for part in their_name.split(".")]
        weights[".".join(parts)] = tensor

    expected = {name: list(shape) for name, shape in get_family(model).parameter_shapes.items()}
    actual = {name: list(tensor.shape) for name, tensor in weights.items()}
    for name in sorted(expected | actual):
        if actual.get(name) != expected.get(name):
            raise ValueError(f"{name} has shape {actual.get(name)}, but its model needs {expected.get(name)}")
    return weights
