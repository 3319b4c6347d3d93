"""Export weights in the transformers format (Llama or Qwen3) or as plain safetensors, without importing transformers.

llama_c4 and transformers both use the half-split RoPE layout, so no matrix needs permuting. A Hugging Face export
contains config.json, model.safetensors, generation_config.json and, optionally, the tokenizer and the run's config.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from safetensors import SafetensorError
from safetensors.torch import load_file, save_file
from torch import Tensor

from llama_c4.config.errors import CheckpointError, TrainingError
from llama_c4.config.schema import CustomModelConfig, LlamaConfig, ModelConfig, SpeedrunConfig
from llama_c4.data.tokenization.tokenizer_json import adapt_for_transformers, parse
from llama_c4.model.accounting import get_parameter_shapes
from llama_c4.model.speedrun.layout import parameter_shapes
from llama_c4.runtime.atomic_io import atomic_folder, format_strict_json, sync_file
from llama_c4.storage.checkpoint.huggingface_config import build_hf_config, list_unsupported_settings
from llama_c4.storage.checkpoint.paths import CONFIG_FILE

WEIGHTS_FILE = "model.safetensors"
EMBEDDING_NAME = {"embedding.weight": "model.embed_tokens.weight"}
LAYER_NAMES = {
    "attention_norm.weight": "input_layernorm.weight",
    "attention.wq.weight": "self_attn.q_proj.weight",
    "attention.wk.weight": "self_attn.k_proj.weight",
    "attention.wv.weight": "self_attn.v_proj.weight",
    "attention.wo.weight": "self_attn.o_proj.weight",
    "ffn_norm.weight": "post_attention_layernorm.weight",
    "ffn.w_gate.weight": "mlp.gate_proj.weight",
    "ffn.w_up.weight": "mlp.up_proj.weight",
    "ffn.w_down.weight": "mlp.down_proj.weight",
}
QK_NORM_NAMES = {
    "attention.q_norm.weight": "self_attn.q_norm.weight",
    "attention.k_norm.weight": "self_attn.k_norm.weight",
}
NORM_NAME = {"norm.weight": "model.norm.weight"}
HEAD_NAME = {"lm_head.weight": "lm_head.weight"}


def export_hugging_face(
    state_dict: Mapping[str, Tensor],
    config: LlamaConfig,
    folder: Path,
    *,
    tokenizer_json: bytes | None = None,
    eos_token: str | None = None,
    eos_id: int | None = None,
    run_config: str | None = None,
    files: Mapping[str, bytes] | None = None,
    config_fields: Mapping[str, Any] | None = None,
) -> None:
    """Atomically write a folder that `AutoModelForCausalLM` and `AutoTokenizer` can load.

    In training, each document follows the previous document's EOS token. EOS is therefore also the BOS token, and the
    exported tokenizer prepends it to every text. The tokenizer also pads with EOS, on the left as generation requires.

    Args:
        state_dict: The weights of a single model, with llama_c4's parameter names.
        tokenizer_json: The contents of tokenizer.json; None exports no tokenizer.
        eos_token: The text of the EOS token. Required with `tokenizer_json`.
        eos_id: The id of the EOS token. Required with `tokenizer_json`.
        run_config: The run's config as YAML, which lets llama_c4 load the export too.
        files: Name → content of additional files, which replace generated files of the same name.
        config_fields: Fields that replace the generated ones in config.json.
    Raises:
        CheckpointError: The folder exists, the weights do not match the config, or transformers' Llama cannot represent
            the model.
        TrainingError: The folder cannot be written.
    """
    if unsupported := list_unsupported_settings(config):
        raise CheckpointError(
            f"{folder}: transformers' Llama does not support {' or '.join(unsupported)}, so the logits would differ; "
            "use --as safetensors"
        )
    check_shapes(_list_shapes(state_dict), config, source="the weights to export")
    names = map_to_hf_names(config)
    tensors = {hf_name: state_dict[name].detach().cpu().contiguous() for name, hf_name in names.items()}
    dtype = str(tensors[names["embedding.weight"]].dtype).removeprefix("torch.")
    with _create_export_folder(Path(folder)) as temp_folder:
        _save_tensors(tensors, temp_folder / WEIGHTS_FILE)
        fields = build_hf_config(config, dtype=dtype, eos_id=eos_id) | dict(config_fields or {})
        _write_json(temp_folder / "config.json", fields)
        # The padding id is not in config.json, where it would stop the gradient of the EOS token's embedding.
        generation = {"bos_token_id": eos_id, "eos_token_id": eos_id, "pad_token_id": eos_id}
        _write_json(temp_folder / "generation_config.json", generation)
        if run_config is not None:
            (temp_folder / CONFIG_FILE).write_text(run_config, encoding="utf-8")
        if tokenizer_json is not None:
            assert eos_token is not None and eos_id is not None
            settings = adapt_for_transformers(
                parse(tokenizer_json, "tokenizer.json"), eos_token=eos_token, eos_id=eos_id
            )
            (temp_folder / "tokenizer.json").write_text(json.dumps(settings, ensure_ascii=False), encoding="utf-8")
            _write_json(temp_folder / "tokenizer_config.json", _build_tokenizer_config(config, eos_token))
        for name, content in (files or {}).items():
            (temp_folder / name).write_bytes(content)


def export_safetensors(state_dict: Mapping[str, Tensor], folder: Path, *, files: Mapping[str, bytes]) -> None:
    """Atomically write a folder with model.safetensors, keeping the tensors' names, shapes and dtypes.

    Args:
        files: Name → content of additional files, such as the configuration.
    Raises:
        CheckpointError: The folder exists.
        TrainingError: The folder cannot be written.
    """
    tensors = {name: tensor.contiguous().clone() for name, tensor in state_dict.items()}  # tied tensors share memory
    with _create_export_folder(folder) as temp_folder:
        _save_tensors(tensors, temp_folder / WEIGHTS_FILE)
        for name, content in files.items():
            (temp_folder / name).parent.mkdir(parents=True, exist_ok=True)
            (temp_folder / name).write_bytes(content)


def _save_tensors(tensors: dict[str, Tensor], file: Path) -> None:
    """Write a safetensors file with the permissions of any new file. `save_file` alone lets only the owner read it."""
    file.touch()
    mode = file.stat().st_mode
    save_file(tensors, file, metadata={"format": "pt"})
    file.chmod(mode)


@contextmanager
def _create_export_folder(folder: Path) -> Iterator[Path]:
    try:
        with atomic_folder(folder) as temp_folder:
            yield temp_folder
            for file in filter(Path.is_file, temp_folder.rglob("*")):
                sync_file(file)
    except FileExistsError as error:
        raise CheckpointError(f"{folder}: already exists and will not be overwritten; choose another folder") from error
    except (OSError, SafetensorError) as error:
        reason = getattr(error, "strerror", None) or error
        raise TrainingError(f"{folder} cannot be written ({reason}); no files were left behind") from error


def read_weights_file(file: Path, config: ModelConfig) -> dict[str, Tensor]:
    """Read a safetensors file with llama_c4 or Hugging Face parameter names, and return a llama_c4 state dict.

    Raises:
        CheckpointError: The file cannot be read, or its tensors do not match the config.
    """
    try:
        state_dict = load_file(file)
    except (OSError, SafetensorError) as error:
        raise CheckpointError(f"{file} cannot be read as safetensors ({error})") from error
    if isinstance(config, CustomModelConfig):  # only the model's code knows its tensors
        return state_dict
    if isinstance(config, LlamaConfig):
        native_names = {hf_name: name for name, hf_name in map_to_hf_names(config).items()}
        state_dict = {native_names.get(name, name): tensor for name, tensor in state_dict.items()}
    check_shapes(_list_shapes(state_dict), config, source=str(file))
    return state_dict


def map_to_hf_names(config: LlamaConfig) -> dict[str, str]:
    """Map each llama_c4 parameter name to its Hugging Face name."""
    layers = {
        f"layers.{i}.{name}": f"model.layers.{i}.{hf_name}"
        for i in range(config.num_layers)
        for name, hf_name in (LAYER_NAMES | (QK_NORM_NAMES if config.qk_norm else {})).items()
    }
    return {**EMBEDDING_NAME, **layers, **NORM_NAME, **({} if config.tie_embeddings else HEAD_NAME)}


def _list_shapes(state_dict: Mapping[str, Tensor]) -> dict[str, tuple[int, ...]]:
    return {name: tuple(tensor.shape) for name, tensor in state_dict.items()}


def check_shapes(shapes: Mapping[str, tuple[int, ...]], config: LlamaConfig | SpeedrunConfig, *, source: str) -> None:
    """Raise CheckpointError unless `shapes` has exactly the model's parameter names and shapes."""
    expected, hf_names = (
        (parameter_shapes(config), {})
        if isinstance(config, SpeedrunConfig)
        else (get_parameter_shapes(config), map_to_hf_names(config))
    )
    labels = {name: f"{name} ({hf_names[name]})" if hf_names.get(name, name) != name else name for name in expected}
    missing, unexpected = sorted(expected.keys() - shapes.keys()), sorted(shapes.keys() - expected.keys())
    if missing or unexpected:
        errors = [f"missing {labels[name]}" for name in missing[:3]] + [f"unexpected {name}" for name in unexpected[:3]]
        raise CheckpointError(
            f"{source}: {len(missing)} tensors missing, {len(unexpected)} unexpected: {'; '.join(errors)}"
        )
    for name, shape in shapes.items():
        if shape != expected[name]:
            raise CheckpointError(
                f"{source}: {name} has shape {list(shape)}, but the config requires {list(expected[name])}"
            )


def _build_tokenizer_config(config: LlamaConfig, eos_token: str | None) -> dict[str, Any]:
    return {
        "tokenizer_class": "PreTrainedTokenizerFast",
        "eos_token": eos_token,
        "bos_token": eos_token,
        "pad_token": eos_token,
        "padding_side": "left",
        "model_input_names": ["input_ids", "attention_mask"],
        "model_max_length": config.context_length,
        "clean_up_tokenization_spaces": False,
    }


def _write_json(path: Path, value: dict[str, Any]) -> None:
    path.write_text(format_strict_json(value), encoding="utf-8")
