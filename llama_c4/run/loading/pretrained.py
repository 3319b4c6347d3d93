"""Build the config and read the weights of a model in the transformers format.

A *foreign* model has no llama_c4 config. It gets the default config, of which only `model`, `evaluation`, `runtime` and
an overridden `data.cache_dir` are meaningful.
"""

import dataclasses
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

from llama_c4.config.composition.command import compose_without_inputs
from llama_c4.config.custom_model import with_parameter_counts
from llama_c4.config.dotted_keys import flatten_keys
from llama_c4.config.errors import CheckpointError, ConfigError, DataError
from llama_c4.config.overrides.parser import read_overrides, read_values
from llama_c4.config.pretrained.config_json import IGNORE_KEY
from llama_c4.config.pretrained.source import PretrainedModel, find_model_files, find_pretrained
from llama_c4.config.schema import DataConfig, RunConfig
from llama_c4.config.stored import load_config, restore_config
from llama_c4.config.yaml_io import read_tree
from llama_c4.data.cache import TokenCache
from llama_c4.data.tokenization.tokenizer import Tokenizer
from llama_c4.storage.checkpoint.huggingface import read_hugging_face
from llama_c4.storage.checkpoint.json_records import CONVENTIONS_FILE, Conventions, collect_conventions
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
_SHAPE_KEY = re.compile(
    r"name|class_path|(init_args\.config\.)?(model_type|(vocab|hidden|intermediate)_size|num_(hidden_)?layers|n_embd"
    r"|n_layer)"
)


@dataclass(frozen=True, kw_only=True)
class PretrainedWeights(Weights):
    """Weights in the transformers format."""

    pretrained: PretrainedModel

    def find_conventions(self) -> Conventions | None:
        if (stored := super().find_conventions()) is None:
            return None
        conventions = collect_conventions(self.pretrained)  # the files of a transformers folder take precedence
        return dataclasses.replace(conventions, files={**stored.files, **conventions.files})


@dataclass(frozen=True, kw_only=True)
class ForeignWeights(PretrainedWeights):
    """The weights of a foreign model, whose files also define its tokenizer.

    Attributes:
        has_cache: The user has set `data.cache_dir`.
    """

    has_cache: bool
    is_foreign: ClassVar[bool] = True

    @property
    def folder(self) -> Path:
        return self.pretrained.folder

    @property
    def run_folder(self) -> None:
        return None

    def read_own_tokenizer(self, vocab_size: int) -> Tokenizer:
        pretrained = self.pretrained
        file = pretrained.find_tokenizer_file()
        tokenizer = Tokenizer(file.read_bytes(), eos_token=pretrained.read_eos_token(), name=pretrained.name)
        if tokenizer.vocab_size > vocab_size:
            raise DataError(
                f"{file} has {tokenizer.vocab_size} entries, more than vocab_size={vocab_size} in config.json. Use the "
                "tokenizer that the model was trained with."
            )
        return tokenizer

    def name_tokenizer(self, data: DataConfig) -> tuple[str | None, str | None, str] | None:
        model = self.pretrained
        if not model.find_file(TOKENIZER_FILE):
            return None
        return model.repository, model.commit, model.read_eos_token()

    def find_conventions(self) -> Conventions | None:
        return collect_conventions(self.pretrained) if self.pretrained.find_file(TOKENIZER_FILE) else None

    def open_cache(self, data: DataConfig) -> TokenCache:
        """Open the token cache that the user has chosen. Raises DataError if there is none."""
        if not self.has_cache:
            tokenizer = self.pretrained.repository or self.folder / TOKENIZER_FILE
            raise DataError(
                f"{self.path} was not trained by llama_c4, so it has no token cache. Prepare one with its tokenizer "
                f"(`llama-c4 prepare data.tokenizer={tokenizer} data.cache_dir=FOLDER`), and add data.cache_dir=FOLDER."
            )
        return TokenCache.open(Path(data.cache_dir))


def has_only_weights(path: Path) -> bool:
    """Check whether a path is a Hugging Face model or a safetensors export, which have no training state."""
    is_in_epoch_checkpoint = any((folder / STATE_FILE).is_file() for folder in path.parents[:2])
    return not is_in_epoch_checkpoint and bool(find_standalone_weights(path) or find_model_files(path))


def read_pretrained(path: Path, overrides: Sequence[str]) -> tuple[PretrainedWeights, RunConfig] | None:
    """Build a model's config, then download its weights if necessary and verify them. Return None for other formats.

    The architecture comes from config.json, except that a stored head which differs from the embedding is not tied. The
    other settings come from the run that trained the model, if there is one.

    Raises:
        CheckpointError: The model is not supported, or its weights are missing, corrupt or do not match config.json.
        ConfigError: An override is invalid.
    """
    request = read_overrides(overrides)
    requested = read_values(request.values.values())[0]
    ignored_fields = requested.get(IGNORE_KEY)
    if not isinstance(ignored_fields, list | tuple):
        ignored_fields = ()
    pretrained = find_pretrained(path, ignored_fields)
    if pretrained is None:
        return None

    limit = pretrained.max_context_length
    requested_length = requested.get("evaluation.context_length")
    if isinstance(requested_length, int) and requested_length > limit:
        raise ConfigError(
            f"evaluation.context_length={requested_length}: {pretrained.name} supports at most {limit} tokens "
            "(max_position_embeddings or sliding_window in config.json). Use a smaller length."
        )

    run_config = _find_run_config(pretrained)
    tree = dataclasses.asdict(run_config or compose_without_inputs(["model=20m"]))
    trained_length = tree["model"]["context_length"]
    defaults = {"context_length": trained_length} if "name" in pretrained.settings else tree["model"]
    tree["model"] = {**defaults, **pretrained.settings}

    if run_config is None:
        _set_context_length(tree, limit)
        evaluation = tree["evaluation"]
        evaluation["context_length"] = min(limit, DEFAULT_SEQUENCE_LENGTH)
        if "evaluation.context_length" in requested:
            length = requested_length or limit  # null selects the model's context length
        else:
            length = evaluation["context_length"]
        evaluation["batch_size"] = max(1, EVALUATION_BATCH_TOKENS // length) if isinstance(length, int) else 1
    else:
        # The limit of a fine-tuned model is its source's, which can be far too long as a default for further work.
        is_fine_tuned = pretrained.find_file(CONVENTIONS_FILE) is not None
        needed_length = requested_length if isinstance(requested_length, int) else 0
        keeps_length = is_fine_tuned and needed_length <= trained_length <= limit
        if trained_length != limit and not keeps_length:
            _set_context_length(tree, limit)

    try:
        with_parameter_counts(restore_config(tree))  # transformers may lack the architecture
    except ConfigError as error:
        raise CheckpointError(f"{pretrained.name}: config.json is not supported: {error}") from error
    config = with_parameter_counts(restore_config(tree, overrides))

    files = pretrained.find_weight_files()
    tensors, model = read_hugging_face(files, config.model, source=pretrained.name)
    path = files[0] if pretrained.repository is None and len(files) == 1 else Path(pretrained.name)
    fields: dict[str, Any] = {"path": path, "weights": tensors, "workers": {}, "pretrained": pretrained}
    has_cache = "data.cache_dir" in requested
    weights = ForeignWeights(**fields, has_cache=has_cache) if run_config is None else PretrainedWeights(**fields)
    return weights, dataclasses.replace(config, model=model)


def _find_run_config(pretrained: PretrainedModel) -> RunConfig | None:
    """Load the config.yaml next to a local model, or of the run folder around it, if it describes the same shapes."""
    if pretrained.repository is not None:
        return None
    folder = pretrained.folder if pretrained.find_file(CONFIG_FILE) else find_run_folder(pretrained.folder)
    if folder is None:
        return None
    try:
        tree = read_tree(folder / CONFIG_FILE)
    except ConfigError:  # other programs also write a config.yaml
        return None
    model = tree.get("model")
    if "topology" not in tree or not isinstance(model, dict):
        return None
    return load_config(folder) if _select_shapes(model) == _select_shapes(pretrained.settings) else None


def _select_shapes(model: Mapping[str, Any]) -> dict[str, Any]:
    """Select the settings of a `model` section that give its architecture and its size."""
    return {"name": "llama"} | {key: value for key, value in flatten_keys(model).items() if _SHAPE_KEY.fullmatch(key)}


def _set_context_length(tree: dict[str, Any], limit: int) -> None:
    """Set `model.context_length` to the model's limit, and evaluate at the previous length if that is shorter."""
    evaluation = tree["evaluation"]
    previous = tree["model"]["context_length"]
    evaluation["context_length"] = min(limit, evaluation["context_length"] or previous)
    evaluation["sampled_train_tokens"] = evaluation["sample_blocks"] = None
    tree["model"]["context_length"] = limit
    # These settings must stay multiples of the context length.
    for section, key in (("training", "batch_tokens"), ("data", "fixed_tokens")):
        if tree[section].get(key) is not None:
            tree[section][key] = tree[section][key] // previous * limit
