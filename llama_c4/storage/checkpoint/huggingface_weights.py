"""Read the weights of a model in the transformers format one tensor at a time, so that loading needs little memory."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, cast

import torch
from safetensors import SafetensorError, safe_open
from torch import Tensor

from llama_c4.config.architecture import get_head_size
from llama_c4.config.errors import CheckpointError
from llama_c4.config.schema import LlamaConfig
from llama_c4.log import get_logger
from llama_c4.storage.checkpoint.huggingface import check_shapes, map_to_hf_names

logger = get_logger(__name__)

_FLOAT_TYPES = ("F32", "BF16", "F16", "F64")
_EMBEDDING, _HEAD = "model.embed_tokens.weight", "lm_head.weight"
_ROPE_BUFFER = re.compile(r"model\.(layers\.\d+\.self_attn\.)?rotary_emb\.inv_freq")


class LazyWeights(Mapping[str, Tensor]):
    """A state dict with llama_c4's names, whose tensors are read from safetensors files on each access.

    Half-precision tensors are converted to float32. Construction verifies that the files hold exactly the model's
    tensors. Stored RoPE frequencies must agree with the model.

    Args:
        files: The safetensors files.
        config: The model that the files must match.
        source: The model's name in messages.
    Attributes:
        config: The model that the files hold. As in transformers 5, a head that differs from the embedding is untied.
    Raises:
        CheckpointError: A file is corrupt, or a tensor is missing, unexpected, quantized or of the wrong shape.
    """

    def __init__(self, files: Sequence[Path], config: LlamaConfig, *, source: str) -> None:
        self._files: dict[str, Path] = {}
        shapes = {}
        for file in files:
            with _open(file) as content:
                for name in content.keys():  # noqa: SIM118 - not a dict
                    if name in self._files:
                        raise CheckpointError(f"{source}: {name} is in both {self._files[name].name} and {file.name}")
                    tensor = content.get_slice(name)
                    if tensor.get_dtype() not in _FLOAT_TYPES:
                        raise CheckpointError(
                            f"{source}: {name} has dtype {tensor.get_dtype()}; expected {', '.join(_FLOAT_TYPES)}. "
                            "Quantized weights are not supported; use the unquantized model."
                        )
                    self._files[name], shapes[name] = file, tuple(tensor.get_shape())
        self._stored_names = map_to_hf_names(config)
        if config.tie_embeddings and _HEAD in shapes:
            if _EMBEDDING not in shapes:  # either name of a tied pair may be the one that was saved
                self._stored_names["embedding.weight"] = _HEAD
            elif torch.equal(self._read(_HEAD), self._read(_EMBEDDING)):
                del shapes[_HEAD]
            else:
                logger.warning(
                    f"{source}: config.json has tie_word_embeddings=true, but {_HEAD} differs from {_EMBEDDING}, so "
                    "they are not tied. Set it to false to silence this warning."
                )
                config = replace(cast("Any", config), tie_embeddings=False)
                self._stored_names = map_to_hf_names(config)
        self.config = config
        for name in list(filter(_ROPE_BUFFER.fullmatch, shapes)):  # saved by old versions of transformers
            if not _are_rope_frequencies(self._read(name), config):
                raise CheckpointError(f"{source}: {name} contradicts rope_theta={config.rope_theta} in config.json.")
            del shapes[name]
        native_names = {stored: name for name, stored in self._stored_names.items()}
        check_shapes({native_names.get(name, name): shape for name, shape in shapes.items()}, config, source=source)

    def __getitem__(self, name: str) -> Tensor:
        stored_name = self._stored_names[name]
        return self._read(stored_name if stored_name in self._files else name)

    def __iter__(self) -> Iterator[str]:
        return iter(self._stored_names)

    def __len__(self) -> int:
        return len(self._stored_names)

    def _read(self, stored_name: str) -> Tensor:
        # The file is memory-mapped. Copying the tensor and closing the file releases the pages that were read.
        with _open(self._files[stored_name]) as content:
            tensor: Tensor = content.get_tensor(stored_name)
            return tensor.to(torch.promote_types(tensor.dtype, torch.float32), copy=True)


@contextmanager
def _open(file: Path) -> Iterator[Any]:
    try:
        with safe_open(file, framework="pt") as content:
            yield content
    except (OSError, SafetensorError) as error:
        raise CheckpointError(
            f"{file} cannot be read as safetensors ({error}). If it is truncated or a Git LFS pointer, delete "
            f"{file.resolve() if file.is_symlink() else 'it'} and copy or download it again."
        ) from error


def _are_rope_frequencies(stored: Tensor, config: LlamaConfig) -> bool:
    head_size = get_head_size(config)
    expected = config.rope_theta ** -(torch.arange(0, head_size, 2, dtype=stored.dtype) / head_size)
    return stored.shape == expected.shape and torch.allclose(stored, expected, rtol=1e-2, atol=1e-7)  # half precision
