"""Weights to the folder format of Hugging Face's Llama or to plain safetensors, without importing transformers.

Both sides use the half-split rotary layout, so every matrix is copied as it is. A folder holds config.json,
model.safetensors, generation_config.json and, when given, the tokenizer and the configuration of the run.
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

from llama_c4.checkpoint.huggingface_config import beyond_transformers, their_config
from llama_c4.checkpoint.paths import CONFIG_FILE
from llama_c4.config.errors import CheckpointError, TrainingError
from llama_c4.config.schema import LlamaConfig, ModelConfig, SpeedrunConfig
from llama_c4.data.tokenization.tokenizer_json import for_transformers, parse
from llama_c4.model.speedrun_layout import parameter_shapes
from llama_c4.runtime.atomic_io import json_text, new_folder, sync_file

WEIGHTS = "model.safetensors"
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
NORM_NAME = {"norm.weight": "model.norm.weight"}


def export_hugging_face(
    state: Mapping[str, Tensor],
    config: LlamaConfig,
    folder: Path,
    *,
    tokenizer_json: bytes | None = None,
    eos_token: str | None = None,
    eos_id: int | None = None,
    run_config: str | None = None,
) -> None:
    """Write a folder that `LlamaForCausalLM.from_pretrained` and `AutoTokenizer.from_pretrained` read.

    The folder appears whole or not at all. A document begins after the end token of the one before it, so that token
    is the beginning token as well, and the tokenizer puts it before every text.

    Args:
        state: Weights by our names, of one ordinary model.
        run_config: The configuration of the run, YAML, with which llama_c4 itself reads the folder.
    Raises:
        CheckpointError: the folder exists, the state is not that of the configuration, or theirs cannot express the
            model.
        TrainingError: the folder cannot be written.
    """
    if beyond := beyond_transformers(config):
        raise CheckpointError(
            f"{folder}: transformers' Llama has no {' and no '.join(beyond)}, so its logits would differ; "
            "use --as safetensors"
        )
    names = their_names(config)
    _check_state(state, config, names, source="the state to export")
    dtype = str(state["embedding.weight"].dtype).removeprefix("torch.")
    tensors = {theirs: state[ours].detach().cpu().contiguous() for ours, theirs in names.items()}
    with _export_folder(Path(folder)) as side:
        save_file(tensors, side / WEIGHTS, metadata={"format": "pt"})
        _write_json(side / "config.json", their_config(config, dtype=dtype, eos_id=eos_id))
        generation = {"bos_token_id": eos_id, "eos_token_id": eos_id, "max_length": config.context_length}
        _write_json(side / "generation_config.json", generation)
        if run_config is not None:
            (side / CONFIG_FILE).write_text(run_config, encoding="utf-8")
        if tokenizer_json is not None:
            assert eos_token is not None and eos_id is not None
            settings = for_transformers(parse(tokenizer_json, "tokenizer.json"), eos_token=eos_token, eos_id=eos_id)
            (side / "tokenizer.json").write_text(json.dumps(settings, ensure_ascii=False), encoding="utf-8")
            _write_json(side / "tokenizer_config.json", _tokenizer_config(config, eos_token))


def export_safetensors(state: Mapping[str, Tensor], folder: Path, *, files: Mapping[str, bytes]) -> None:
    """Atomically write a folder with model.safetensors, keeping the tensors' names, shapes and dtypes.

    Args:
        files: Name → content of further files, such as the configuration.
    Raises:
        CheckpointError: The folder exists.
        TrainingError: The folder cannot be written.
    """
    tensors = {name: tensor.contiguous() for name, tensor in state.items()}
    with _export_folder(folder) as side:
        save_file(tensors, side / WEIGHTS, metadata={"format": "pt"})
        for name, content in files.items():
            (side / name).write_bytes(content)


@contextmanager
def _export_folder(folder: Path) -> Iterator[Path]:
    try:
        with new_folder(folder) as side:
            yield side
            for file in side.iterdir():
                sync_file(file)
    except FileExistsError as error:
        raise CheckpointError(f"{folder}: exists already and is not overwritten; choose another folder") from error
    except (OSError, SafetensorError) as error:
        reason = getattr(error, "strerror", None) or error
        raise TrainingError(f"{folder}: cannot be written ({reason}); nothing of it was written") from error


def read_weights_file(file: Path, config: ModelConfig) -> dict[str, Tensor]:
    """Our name → tensor of a safetensors file with our names or theirs.

    Raises:
        CheckpointError: It cannot be read, or holds another model than the configuration says.
    """
    try:
        state = load_file(file)
    except (OSError, SafetensorError) as error:
        raise CheckpointError(f"{file}: cannot be read as safetensors ({error})") from error
    names = dict.fromkeys(parameter_shapes(config), "") if isinstance(config, SpeedrunConfig) else their_names(config)
    ours = {theirs: name for name, theirs in names.items()}
    state = {ours.get(name, name): tensor for name, tensor in state.items()}
    _check_state(state, config, names, source=str(file))
    return state


def their_names(config: LlamaConfig) -> dict[str, str]:
    """Our name of every tensor → theirs, in the order of our state."""
    layers = {
        f"layers.{i}.{ours}": f"model.layers.{i}.{theirs}"
        for i in range(config.num_layers)
        for ours, theirs in LAYER_NAMES.items()
    }
    return {**EMBEDDING_NAME, **layers, **NORM_NAME}


def _shape(name: str, config: ModelConfig) -> tuple[int, ...]:
    if isinstance(config, SpeedrunConfig):
        return parameter_shapes(config)[name]
    size, inner = config.hidden_size, config.intermediate_size
    if name.endswith("norm.weight"):
        return (size,)
    if name == "embedding.weight":
        return (config.vocab_size, size)
    if name.endswith(("w_gate.weight", "w_up.weight")):
        return (inner, size)
    return (size, inner) if name.endswith("w_down.weight") else (size, size)


def _check_state(state: Mapping[str, Tensor], config: ModelConfig, names: dict[str, str], *, source: str) -> None:
    missing, surplus = sorted(set(names) - set(state)), sorted(set(state) - set(names))
    if missing or surplus:
        faults = [f"lacks {name} ({names[name]})" for name in missing[:3]] + [f"has {name}" for name in surplus[:3]]
        raise CheckpointError(f"{source}: {len(missing)} tensors missing, {len(surplus)} unknown: {'; '.join(faults)}")
    for name, tensor in state.items():
        if tuple(tensor.shape) != _shape(name, config):
            raise CheckpointError(
                f"{source}: {name} has shape {list(tensor.shape)}, the configuration says {list(_shape(name, config))}"
            )


def _tokenizer_config(config: LlamaConfig, eos_token: str | None) -> dict[str, Any]:
    return {
        "tokenizer_class": "PreTrainedTokenizerFast",
        "eos_token": eos_token,
        "bos_token": eos_token,
        "model_max_length": config.context_length,
        "clean_up_tokenization_spaces": False,
    }


def _write_json(path: Path, value: dict[str, Any]) -> None:
    path.write_text(json_text(value), encoding="utf-8")
