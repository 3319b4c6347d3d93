"""Weights that were published without a state, as states that every command reads."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from tempfile import TemporaryDirectory

from safetensors import SafetensorError
from safetensors.torch import load_file
from torch import Tensor

from llama_c4 import __version__
from llama_c4.checkpoint.format import write_state
from llama_c4.checkpoint.header import StateHeader
from llama_c4.checkpoint.huggingface import read_weights_file
from llama_c4.checkpoint.paths import final_path
from llama_c4.checkpoint.rebuild_weights import unpadded
from llama_c4.config.compose import compose_config, load_config, to_yaml
from llama_c4.config.errors import CheckpointError
from llama_c4.config.identity import recipe_identity, settings_of_kind
from llama_c4.config.schema import ModelConfig, RunConfig, SpeedrunConfig
from llama_c4.model.speedrun_layout import parameter_shapes
from llama_c4.published.linked_folder import is_foreign
from llama_c4.published.readers.files import RunFiles
from llama_c4.published.readers.nanogpt_fullbatch import check_architecture
from llama_c4.run.estimate import plan_of

THEIRS = ["experiment=speedrun_full_batch"]
"""The run whose weights another program has published."""
_COPY = "embed"
"""A tensor that `lm_head` holds too."""


def write_states(files: Mapping[int, Path], run_dir: Path, *, published: Path) -> None:
    """Make a state of every file of weights, without an optimizer and as old as the file.

    Args:
        files: Updates made before → file.
        run_dir: Where the states go.
        published: The published run. Another program's run must have trained the speedrun model.
    Raises:
        CheckpointError: A file is damaged, or holds another model.
        TrainingError: A state cannot be written.
    """
    foreign = is_foreign(published)
    if foreign:
        check_architecture(RunFiles(published))
    config = compose_config(THEIRS) if foreign else load_config(published)
    read = read_their_weights if foreign else read_weights_file
    header = _header(config).to_json()
    for update, file in files.items():
        changed = file.stat().st_mtime_ns
        parts = {"engine": {"model": read(file, config.model), "optimizer": None}}
        sequences = update * config.training.batch_tokens // config.model.context_length
        progress = {"update": update, "sequences": sequences, "micro_step": 0}
        with TemporaryDirectory(dir=run_dir) as side:  # several processes may do this at once
            write_state(Path(side) / "state.pt", parts, header=header, progress=progress)
            os.utime(Path(side) / "state.pt", ns=(changed, changed))
            (Path(side) / "state.pt").replace(run_dir / final_path(update))


def read_their_weights(file: Path, model: ModelConfig) -> dict[str, Tensor]:
    """Published weights of the speedrun model by our names and in our shapes, as precise as they are stored.

    Raises:
        CheckpointError: The file is damaged, or holds another model.
    """
    try:
        found = {name.removesuffix(".weight"): tensor for name, tensor in load_file(file).items()}
    except (OSError, SafetensorError) as error:
        raise CheckpointError(f"{file}: cannot be read as safetensors ({error})") from error
    assert isinstance(model, SpeedrunConfig)
    shapes, weights = parameter_shapes(model), dict[str, Tensor]()
    for name, shape in shapes.items():
        tensor = unpadded(found[name], shape) if name in found else None
        if tensor is None:
            there = f"{name} is {list(found[name].shape)}" if name in found else f"there is no {name}"
            raise CheckpointError(f"{file}: holds another model than the speedrun's: {there}, not {list(shape)}")
        weights[name] = tensor
    if surplus := found.keys() - {*shapes, _COPY}:
        raise CheckpointError(f"{file}: holds another model than the speedrun's, with {', '.join(sorted(surplus))}")
    return weights


def _header(config: RunConfig) -> StateHeader:
    return StateHeader(
        recipe_identity=recipe_identity(config),
        recipe=settings_of_kind(config, "recipe"),
        machine=settings_of_kind(config, "machine"),
        config=to_yaml(config),
        cache_identity="",
        loader="unknown",
        precision="unknown",
        total_targets=plan_of(config).total_targets,
        code_version=__version__,
    )
