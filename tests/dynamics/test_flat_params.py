"""Flat vectors, blocks, and sums in float64."""

import math

import pytest
import torch

from llama_c4.dynamics.flat_params import FlatLayout, block_dots, by_kind, by_layer, by_tensor, dot, norm
from llama_c4.model.llama import build_model
from tests.dynamics.cases import trained_llama
from tests.tiny_llama import llama_config


@pytest.mark.slow
def test_flatten_round_trips() -> None:
    model = trained_llama()
    layout = FlatLayout.from_model(model)
    vector = layout.flatten(list(model.parameters()))
    assert layout.size == len(vector) == sum(p.numel() for p in model.parameters())
    assert torch.equal(vector, torch.cat([p.detach().flatten() for p in model.parameters()]))
    for (name, part), (expected, p) in zip(layout.named_views(vector), model.named_parameters(), strict=True):
        assert name == expected and torch.equal(part, p)
    assert torch.equal(vector, layout.flatten(dict(reversed(list(model.named_parameters())))))


def test_mismatched_tensors_are_rejected() -> None:
    layout = FlatLayout.from_shapes({"a": (2,), "b": (3,)})
    with pytest.raises(ValueError, match=r"\['a', 'c'\].*\['a', 'b'\]"):
        layout.flatten({"a": torch.zeros(2), "c": torch.zeros(3)})
    with pytest.raises(ValueError, match="shapes"):
        layout.flatten([torch.zeros(3), torch.zeros(2)])


@pytest.mark.parametrize("partition", [by_tensor, by_layer, by_kind])
def test_partitions_cover_all_tensors_and_dots_add_up(partition) -> None:  # type: ignore[no-untyped-def]
    model = build_model(
        llama_config(num_layers=2), seed=1, device="cpu", dtype=torch.float64, attention="reference", loss="plain"
    )
    layout = FlatLayout.from_model(model)
    blocks = partition(layout)
    assert sorted(name for names in blocks.values() for name in names) == sorted(layout.slices)
    a, b = torch.randn(2, layout.size, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
    assert math.fsum(block_dots(layout, blocks, a, b).values()) == pytest.approx(float(a @ b), rel=1e-12)


def test_blocks_are_named_after_name_components() -> None:
    names = ("embedding.weight", "layers.0.attention.wq.weight", "layers.1.attention.wq.weight", "norm.weight")
    layout = FlatLayout.from_shapes(dict.fromkeys(names, (1,)))
    assert by_layer(layout) == {
        "embedding": names[:1], "layers.0": names[1:2], "layers.1": names[2:3], "norm": names[3:],
    }  # fmt: skip
    assert by_kind(layout)["attention.wq.weight"] == names[1:3]


def test_dot_accumulates_in_float64() -> None:
    """4096 followed by millions of ones: a float32 sum of squares would stall at 2^24."""
    vector = torch.ones(3 * (1 << 20) + 1)
    vector[0] = 4096.0
    assert dot(vector, vector) == 4096.0**2 + 3 * (1 << 20)
    assert norm(vector) == math.sqrt(4096.0**2 + 3 * (1 << 20))
