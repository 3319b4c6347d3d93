"""Convert published weight files to llama_c4 checkpoints, so that every command can read them."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from tempfile import TemporaryDirectory

from safetensors import SafetensorError
from safetensors.torch import load_file
from torch import Tensor

from llama_c4 import __version__
from llama_c4.config.composition.command import CommandDraft
from llama_c4.config.composition.draft import finish
from llama_c4.config.errors import CheckpointError
from llama_c4.config.identity import recipe_identity, select_settings
from llama_c4.config.schema import ModelConfig, RunConfig
from llama_c4.config.stored import load_config, to_yaml
from llama_c4.model.family import get_family
from llama_c4.results.published.linked_folder import is_foreign
from llama_c4.results.published.readers.foreign_run import RunFiles
from llama_c4.results.published.readers.nanogpt_fullbatch import check_architecture
from llama_c4.run.checks.estimate import build_run_plan
from llama_c4.storage.checkpoint.format import write_checkpoint
from llama_c4.storage.checkpoint.header import CheckpointHeader
from llama_c4.storage.checkpoint.huggingface import read_weights_file
from llama_c4.storage.checkpoint.paths import get_final_path
from llama_c4.storage.checkpoint.rebuild_weights import remove_padding

FOREIGN_OVERRIDES = ["experiment=speedrun_full_batch"]
"""Overrides that reproduce the config of the published shawnghu/nanogpt-fullbatch runs."""
_TIED_EMBEDDING = "embed"
"""A published tensor that duplicates `lm_head`."""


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
    header = _build_header(config).to_json()

    for update, file in files.items():
        mtime_ns = file.stat().st_mtime_ns
        state_dicts = {"engine": {"model": read_weights(file, config.model), "optimizer": None}}
        sequences = update * config.training.batch_tokens // config.model.context_length
        progress = {"update": update, "sequences": sequences, "micro_step": 0}
        with TemporaryDirectory(dir=run_dir) as temp_folder:  # several processes may do this at once
            temp_file = Path(temp_folder) / "state.pt"
            write_checkpoint(temp_file, state_dicts, header=header, progress=progress)
            os.utime(temp_file, ns=(mtime_ns, mtime_ns))
            temp_file.replace(run_dir / get_final_path(update))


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


def _build_header(config: RunConfig) -> CheckpointHeader:
    return CheckpointHeader(
        recipe_identity=recipe_identity(config),
        recipe=select_settings(config, "recipe"),
        machine=select_settings(config, "machine"),
        config=to_yaml(config),
        cache_identity="",
        loader="unknown",
        precision="unknown",
        total_targets=build_run_plan(config).total_targets,
        code_version=__version__,
    )
