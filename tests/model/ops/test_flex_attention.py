"""Block masks against torch's `create_block_mask`, and FlexAttention models against dense masks."""

from typing import Any
from unittest.mock import Mock

import pytest
import torch
from torch import Tensor
from torch.nn.attention import flex_attention
from torch.nn.attention.flex_attention import BlockMask, create_block_mask, create_mask

from llama_c4.model.llama import build_model
from llama_c4.model.ops import attention
from llama_c4.model.ops.attention import build_layer_masks
from llama_c4.model.speedrun import layers
from tests.tiny_llama import llama_config
from tests.tiny_speedrun import tiny_speedrun

END = 0


def documents(*shape: int) -> Tensor:
    """Draw tokens in which about 1% are end-of-document tokens."""
    random = torch.Generator().manual_seed(4)
    return torch.randint(0, 17, shape, generator=random) + (torch.rand(shape, generator=random) > 0.15).long()


@pytest.fixture
def _differentiable_on_a_cpu(monkeypatch: pytest.MonkeyPatch) -> None:
    """Enable FlexAttention's unfused backward pass, which torch otherwise disables on CPU."""
    monkeypatch.setattr(flex_attention, "_validate_device", lambda *operands: None)
    monkeypatch.setattr(attention, "_check_kernel", lambda *arguments, **options: None)


@pytest.mark.parametrize("length", [100, 512, 700])
@pytest.mark.parametrize(
    "masking",
    [
        {"document_end": None},
        {"document_end": None, "window_blocks": (1, 2)},
        {"segment_cap": 130},
        {"segment_cap": 300, "window_blocks": (2,)},
    ],
)
def test_block_masks_match_dense_masks_and_torch_block_tables(length: int, masking: dict[str, Any]) -> None:
    tokens, config = documents(2, length), llama_config(**({"document_end": END, "context_length": length} | masking))
    masks = build_layer_masks(tokens, config, use_block_mask=True)
    for mask, dense in zip(masks, build_layer_masks(tokens, config), strict=True):
        assert isinstance(mask, BlockMask)
        sequences = len(mask.kv_num_blocks)
        materialized = create_mask(mask.mask_mod, sequences, 1, length, length, device="cpu")
        if dense is None:
            dense = torch.ones(length, length, dtype=torch.bool).tril()
        assert torch.equal(materialized, dense.expand_as(materialized))
        expected = create_block_mask(mask.mask_mod, sequences, 1, length, length, device="cpu")
        for name in ("kv", "full_kv", "q", "full_q"):
            numbers = [block_indices(m, name) for m in (mask, expected)]
            assert numbers[0] == numbers[1]


def block_indices(mask: BlockMask, name: str) -> list[list[int]]:
    """Return the block indices that each row of a BlockMask table lists."""
    counts, indices = (getattr(mask, f"{name}_{part}").flatten(0, 2) for part in ("num_blocks", "indices"))
    return [row[:count].tolist() for count, row in zip(counts.tolist(), indices, strict=True)]


@pytest.mark.slow
@pytest.mark.usefixtures("_differentiable_on_a_cpu")
@pytest.mark.parametrize("workers", [None, pytest.param(2, marks=pytest.mark.release)])
def test_a_compiled_llama_equals_the_reference(workers: int | None) -> None:
    config = llama_config(
        context_length=300, num_layers=2, hidden_size=16, document_end=END, segment_cap=140, window_blocks=(1, 2)
    )
    tokens, results = documents(*(() if workers is None else (workers,)), 2, 300) % 17, {}
    for name in ("flex", "reference"):
        options: Any = {"seed": 1, "device": "cpu", "dtype": torch.float64, "loss": "plain", "num_workers": workers}
        model = build_model(config, attention=name, **options)
        loss_sum = model.loss_sum
        if name == "flex":
            loss_sum = torch.compile(loss_sum, backend="aot_eager", fullgraph=True, dynamic=False)
        loss = loss_sum(tokens, tokens.roll(-1)).sum()
        results[name] = (loss.detach(), torch.autograd.grad(loss, list(model.parameters())))
    torch.testing.assert_close(results["flex"], results["reference"], rtol=1e-12, atol=1e-12)


@pytest.mark.slow
@pytest.mark.usefixtures("_differentiable_on_a_cpu")
def test_the_speedrun_model_equals_the_reference(monkeypatch: pytest.MonkeyPatch) -> None:
    tokens, results = documents(1, 300), {}
    monkeypatch.setattr(layers, "build_block_mask", Mock(side_effect=layers.build_block_mask))
    for name in ("reference", "flex"):
        model = tiny_speedrun(attention=name, document_begin=END, context_length=300, segment_cap=140)
        monkeypatch.setattr(torch.compiler, "is_compiling", lambda name=name: name == "flex")
        loss = model.loss_sum(tokens, tokens.roll(-1))
        results[name] = (loss.detach(), torch.autograd.grad(loss, list(model.parameters())))
    assert layers.build_block_mask.call_count == 3  # once per kind of layer
    torch.testing.assert_close(results["flex"], results["reference"], rtol=1e-11, atol=1e-11)
