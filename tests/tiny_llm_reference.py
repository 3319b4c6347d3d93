"""The toy runs of tiny-llm's own trainer: the numbers that it logged, and the inputs that it was given.

The inputs come from an integer hash, so that they depend on no library's random number generator.
"""

import json
from pathlib import Path

import numpy as np
from safetensors.numpy import save_file

from llama_c4.commands.main import main
from tests.checkout import ROOT

REFERENCE = json.loads((ROOT / "tests/original_code/tiny_llm.json").read_text())
MODEL_CONFIG = REFERENCE["model_config"]
TOKEN_STREAMS = {"train": (1, 40_033), "val": (2, 1_500)}
"""The hash stream and the number of tokens of each split."""
FIRST_WEIGHT_STREAM = 100
PATH_KEYS = ("data.files", "data.cache_dir", "training.init_from")


def generate_uniform(stream: int, count: int) -> np.ndarray:
    """Return `count` numbers in [0, 1): the top 24 bits of SplitMix64's hash of stream * 2^32 + index."""
    state = np.arange(count, dtype=np.uint64) + np.uint64(stream << 32)
    state *= np.uint64(0x9E3779B97F4A7C15)
    state ^= state >> np.uint64(30)
    state *= np.uint64(0xBF58476D1CE4E5B9)
    state ^= state >> np.uint64(27)
    state *= np.uint64(0x94D049BB133111EB)
    return (state >> np.uint64(40)) / 2**24


def generate_tokens(split: str) -> np.ndarray:
    """Generate the little-endian uint16 tokens of `train` or `val`. Three in four follow from the previous two."""
    stream, count = TOKEN_STREAMS[split]
    vocab_size = MODEL_CONFIG["vocab_size"]
    draws = generate_uniform(stream, 2 * count).reshape(count, 2)
    padding = [0, 0]
    tokens = list(padding)
    for rule_draw, token_draw in draws.tolist():
        if rule_draw < 0.5:
            tokens.append((5 * tokens[-1] + 1) % vocab_size)
        elif rule_draw < 0.75:
            tokens.append(tokens[-2])
        else:
            tokens.append(int(vocab_size * token_draw**2))
    return np.array(tokens[len(padding) :], dtype="<u2")


def list_weight_shapes() -> dict[str, tuple[int, ...]]:
    """Return the shapes of the toy Llama's tensors, by their names in transformers. The head is tied."""
    width = MODEL_CONFIG["hidden_size"]
    mlp_width = MODEL_CONFIG["intermediate_size"]
    shapes = {"model.embed_tokens.weight": (MODEL_CONFIG["vocab_size"], width), "model.norm.weight": (width,)}
    for index in range(MODEL_CONFIG["num_hidden_layers"]):
        layer = f"model.layers.{index}"
        for projection in "qkvo":
            shapes[f"{layer}.self_attn.{projection}_proj.weight"] = (width, width)
        shapes[f"{layer}.mlp.gate_proj.weight"] = (mlp_width, width)
        shapes[f"{layer}.mlp.up_proj.weight"] = (mlp_width, width)
        shapes[f"{layer}.mlp.down_proj.weight"] = (width, mlp_width)
        shapes[f"{layer}.input_layernorm.weight"] = (width,)
        shapes[f"{layer}.post_attention_layernorm.weight"] = (width,)
    return shapes


def generate_weights() -> dict[str, np.ndarray]:
    """Generate the initial float32 weights, by their names in transformers and in sorted order."""
    weights = {}
    for index, (name, shape) in enumerate(sorted(list_weight_shapes().items())):
        draws = generate_uniform(FIRST_WEIGHT_STREAM + index, int(np.prod(shape)))
        values = (draws - 0.5) / 8
        if name.endswith("norm.weight"):
            values += 1
        weights[name] = values.astype("<f4").reshape(shape)
    return weights


def write_inputs(folder: Path) -> list[str]:
    """Write the token files to `folder/tokens`, and the initial weights to `folder/initial` as a transformers model.

    Returns:
        The overrides that all cases share. They select these inputs, and `folder/cache` as the token cache.
    """
    tokens_folder = folder / "tokens"
    tokens_folder.mkdir(parents=True)
    for split in TOKEN_STREAMS:
        generate_tokens(split).tofile(tokens_folder / f"{split}.bin")

    weights_folder = folder / "initial"
    weights_folder.mkdir()
    (weights_folder / "config.json").write_text(json.dumps(MODEL_CONFIG))
    save_file(generate_weights(), weights_folder / "model.safetensors")

    overrides = []
    for override in REFERENCE["common_overrides"].split():
        key, value = override.split("=")
        if key in PATH_KEYS:
            value = folder / value
        overrides.append(f"{key}={value}")
    return overrides


def prepare_inputs(folder: Path) -> list[str]:
    """Write the inputs to `folder`, run `prepare` on them, and return the overrides that all cases share."""
    overrides = write_inputs(folder)
    assert main(["prepare", *overrides, "training.total_tokens=30000"]) == 0
    return overrides
