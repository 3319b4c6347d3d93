"""Build the config and read the weights of a model in the transformers format.

A *foreign* model has no llama_c4 config. It gets the default config, of which only `model`, `evaluation`, `runtime` and
an overridden `data.cache_dir` are meaningful.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from llama_c4.config.architecture import require_llama
from llama_c4.config.composition.command import compose_without_inputs
from llama_c4.config.errors import CheckpointError, ConfigError
from llama_c4.config.overrides.parser import read_overrides, read_values
from llama_c4.config.pretrained.config_json import IGNORE_KEY
from llama_c4.config.pretrained.source import PretrainedModel, find_model_files, find_pretrained
from llama_c4.config.schema import RunConfig
from llama_c4.config.stored import load_config, restore_config
from llama_c4.config.yaml_io import read_tree
from llama_c4.storage.checkpoint.huggingface import LazyWeights
from llama_c4.storage.checkpoint.json_records import (
    CONVENTIONS_FILE,
    Conventions,
    collect_conventions,
    read_conventions,
)
from llama_c4.storage.checkpoint.paths import (
    CONFIG_FILE,
    STATE_FILE,
    TOKENIZER_FILE,
    find_run_folder,
    find_standalone_weights,
)
from llama_c4.storage.checkpoint.weights import Weights

DEFAULT_SEQUENCE_LENGTH = 1024
"""The sequence length at which a foreign model is evaluated and analyzed, unless its limit is lower."""
EVALUATION_BATCH_TOKENS = 4096
"""Tokens per evaluation batch of a foreign model."""
_SHAPE_KEYS = ("vocab_size", "hidden_size", "num_layers", "intermediate_size")


@dataclass(frozen=True, kw_only=True)
class PretrainedWeights(Weights):
    """Weights in the transformers format.

    Attributes:
        pretrained: The model's files and description.
        is_foreign: No llama_c4 config describes how the model was trained.
        has_cache: `data.cache_dir` is meaningful: it is the training cache, or the user has set it.
    """

    pretrained: PretrainedModel
    is_foreign: bool
    has_cache: bool


def has_only_weights(path: Path) -> bool:
    """Check whether a path is a Hugging Face model or a safetensors export, which have no training state."""
    is_in_epoch_checkpoint = any((folder / STATE_FILE).is_file() for folder in path.parents[:2])
    return not is_in_epoch_checkpoint and bool(find_standalone_weights(path) or find_model_files(path))


def find_conventions(weights: Weights) -> Conventions | None:
    """Find the conventions of a Hugging Face model, or of the one that a run or export descends from.

    Returns:
        None if there is no such model, or if it has no tokenizer.
    Raises:
        CheckpointError: A file is corrupt.
    """
    if isinstance(weights, PretrainedWeights) and weights.is_foreign:
        return collect_conventions(weights.pretrained) if weights.pretrained.find_file(TOKENIZER_FILE) else None
    folder = weights.path if weights.path.is_dir() else weights.path.parent
    stored = read_conventions(folder) or read_conventions(find_run_folder(weights.path) or folder)
    if stored is None or not isinstance(weights, PretrainedWeights):
        return stored
    own = collect_conventions(weights.pretrained)  # the files of a transformers folder take precedence
    return dataclasses.replace(own, files={**stored.files, **own.files})


def read_pretrained(path: Path, overrides: Sequence[str]) -> tuple[PretrainedWeights, RunConfig] | None:
    """Build a model's config, then download its weights if necessary and verify them. Return None for other formats.

    The architecture comes from config.json, except that a stored head which differs from the embedding is not tied. The
    other settings come from the run that trained the model, if there is one.

    Raises:
        CheckpointError: The model is not supported, or its weights are missing, corrupt or do not match config.json.
        ConfigError: An override is invalid.
    """
    requested = read_values(read_overrides(overrides).values.values())[0]
    ignored = requested.get(IGNORE_KEY)
    if (pretrained := find_pretrained(path, ignored if isinstance(ignored, list | tuple) else ())) is None:
        return None
    limit, length = pretrained.max_context_length, requested.get("evaluation.context_length")
    if isinstance(length, int) and length > limit:
        raise ConfigError(
            f"evaluation.context_length={length}: {pretrained.name} supports at most {limit} tokens "
            "(max_position_embeddings or sliding_window in config.json). Use a smaller length."
        )
    run_config = _find_run_config(pretrained)
    tree = dataclasses.asdict(run_config or compose_without_inputs(["model=20m"]))
    tree["model"] |= pretrained.settings
    trained_length = tree["model"]["context_length"]
    # The limit of a fine-tuned model is its source's, which can be far too long as a default for further work.
    keeps_length = run_config is not None and pretrained.find_file(CONVENTIONS_FILE) is not None
    keeps_length &= (length if isinstance(length, int) else 0) <= trained_length <= limit
    if run_config is None or (trained_length != limit and not keeps_length):
        _set_context_length(tree, limit)
    if run_config is None:
        evaluation = tree["evaluation"]
        evaluation["context_length"] = min(limit, DEFAULT_SEQUENCE_LENGTH)
        length = (length or limit) if "evaluation.context_length" in requested else evaluation["context_length"]
        evaluation["batch_size"] = max(1, EVALUATION_BATCH_TOKENS // length) if isinstance(length, int) else 1
    try:
        restore_config(tree)
    except ConfigError as error:
        raise CheckpointError(f"{pretrained.name}: config.json is not supported: {error}") from error
    config = restore_config(tree, overrides)
    files = pretrained.find_weight_files()
    tensors = LazyWeights(files, require_llama(config.model, "the transformers format"), source=pretrained.name)
    weights = PretrainedWeights(
        path=files[0] if pretrained.repository is None and len(files) == 1 else Path(pretrained.name),
        weights=tensors,
        workers={},
        pretrained=pretrained,
        is_foreign=run_config is None,
        has_cache=run_config is not None or "data.cache_dir" in requested,
    )
    return weights, dataclasses.replace(config, model=tensors.config)


def _find_run_config(pretrained: PretrainedModel) -> RunConfig | None:
    """Load the config.yaml next to a local model, or of the run folder around it, if it describes the same shapes."""
    if pretrained.repository is not None:
        return None
    folder = pretrained.folder if pretrained.find_file(CONFIG_FILE) else find_run_folder(pretrained.folder)
    try:
        tree = {} if folder is None else read_tree(folder / CONFIG_FILE)
    except ConfigError:  # other programs also write a config.yaml
        return None
    model = tree.get("model")
    if folder is None or "topology" not in tree or not isinstance(model, dict) or model.get("name") != "llama":
        return None
    return load_config(folder) if all(model.get(key) == pretrained.settings[key] for key in _SHAPE_KEYS) else None


def _set_context_length(tree: dict[str, Any], limit: int) -> None:
    """Set `model.context_length` to the model's limit, and evaluate at the previous length if that is shorter."""
    evaluation, previous = tree["evaluation"], tree["model"]["context_length"]
    evaluation["context_length"] = min(limit, evaluation["context_length"] or previous)
    evaluation["sampled_train_tokens"] = evaluation["sample_blocks"] = None
    tree["model"]["context_length"] = limit
    # These settings must stay multiples of the context length.
    for section, key in (("training", "batch_tokens"), ("data", "fixed_tokens")):
        if tree[section].get(key) is not None:
            tree[section][key] = tree[section][key] // previous * limit
