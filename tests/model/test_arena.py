"""The arena: layout, padding, views and error handling."""

import pytest
import torch

from llama_c4.config.errors import CheckpointError
from llama_c4.model.arena import ALIGNMENT, Arena, ArenaLayout
from llama_c4.model.llama import Llama
from tests.model.three_workers import N, blocks, packed


def build_arena() -> tuple[Llama, Arena]:
    model = packed()
    return model, Arena(model)


def padding(layout: ArenaLayout) -> torch.Tensor:
    """Return a mask [D] of the padding columns."""
    is_padding = torch.ones(layout.width, dtype=torch.bool)
    for columns in layout.slices.values():
        is_padding[columns.offset : columns.offset + columns.size] = False
    return is_padding


def test_layout_matches_worked_example_with_decayed_tensors_first() -> None:
    layout = ArenaLayout.from_shapes({"scale": (5,), "matrix": (3, 30), "bias": (64,), "other": (2, 2)})
    assert {name: columns.offset for name, columns in layout.slices.items()} == {
        "matrix": 0,  # 90 elements → 128 columns
        "other": 128,  # 4 → 64
        "scale": 192,
        "bias": 256,
    }
    assert (layout.decayed, layout.width) == (192, 320)


def test_tensors_are_aligned_and_do_not_overlap() -> None:
    layout = build_arena()[1].layout
    ends = 0
    for columns in layout.slices.values():
        assert columns.offset % ALIGNMENT == 0 and columns.offset >= ends
        ends = columns.offset + columns.size
    assert layout.width % ALIGNMENT == 0 and layout.decayed % ALIGNMENT == 0
    assert int(padding(layout).sum()) == layout.width - sum(columns.size for columns in layout.slices.values())


def test_parameters_and_gradients_are_views_of_the_arena() -> None:
    plain, (model, arena) = packed(), build_arena()
    assert arena.parameters.is_contiguous() and arena.gradients.is_contiguous()
    for name, p in model.named_parameters():
        assert torch.equal(p, plain.get_parameter(name)) and p.is_leaf and p.requires_grad
        assert p.untyped_storage().data_ptr() == arena.parameters.untyped_storage().data_ptr()
        assert p.grad is not None and p.grad.untyped_storage().data_ptr() == arena.gradients.data_ptr()
    with torch.no_grad():
        arena.parameters.fill_(3)
        assert all(bool((p == 3).all()) for p in model.parameters())
        model.norm.weight[1].fill_(7)
    assert torch.equal(
        arena.layout.view(arena.parameters, "norm.weight")[1], torch.full((8,), 7.0, dtype=torch.float64)
    )


def test_padding_stays_zero_through_forward_and_backward() -> None:
    model, arena = build_arena()
    model.loss_sum(*blocks()).sum().backward()
    is_padding = padding(arena.layout)
    assert not arena.parameters[:, is_padding].any() and not arena.gradients[:, is_padding].any()
    assert is_padding.any() and arena.gradients[:, ~is_padding].any()


def test_state_loads_in_place_and_assign_is_detected() -> None:
    model, arena = build_arena()
    other = {name: p.detach() + 1 for name, p in model.named_parameters()}
    model.load_state_dict(other)
    arena.check()
    for name, value in other.items():
        assert torch.equal(arena.layout.view(arena.parameters, name), value)
    model.load_state_dict(other, assign=True)
    with pytest.raises(RuntimeError, match=r"embedding\.weight .*arena"):
        arena.check()


@pytest.mark.parametrize("move", [Llama.float, Llama.half, lambda m: m.to("meta"), lambda m: m.to(torch.float32)])
def test_moving_or_casting_an_arena_model_is_rejected(move: object) -> None:
    model, arena = build_arena()
    with pytest.raises(RuntimeError, match="arena"):
        move(model)  # type: ignore[operator]
    arena.check()


def test_cast_submodule_and_none_gradient_are_detected() -> None:
    model, arena = build_arena()
    model.norm.float()
    with pytest.raises(RuntimeError, match=r"norm\.weight .*arena"):
        arena.check()
    model, arena = build_arena()
    model.zero_grad(set_to_none=True)
    with pytest.raises(RuntimeError, match="arena"):
        arena.check()
    arena.clear_gradients()
    arena.check()


def test_worker_models_are_views_of_their_rows() -> None:
    model, arena = build_arena()
    tokens, targets = blocks()
    losses = model.loss_sum(tokens, targets)
    losses.sum().backward()
    batched = arena.gradients.clone()
    arena.clear_gradients()
    for i, worker in enumerate(arena.worker_models()):
        loss = worker.loss_sum(tokens[i], targets[i])
        loss.backward()
        torch.testing.assert_close(loss, losses[i], rtol=1e-13, atol=0)
    torch.testing.assert_close(arena.gradients, batched, rtol=1e-11, atol=1e-13)
    with torch.no_grad():
        arena.parameters[1].fill_(5)
    assert [bool((worker.embedding.weight == 5).all()) for worker in arena.worker_models()] == [False, True, False]


def test_editing_the_arena_between_forward_and_backward_is_an_error() -> None:
    model, arena = build_arena()
    loss = model.loss_sum(*blocks()).sum()
    with torch.no_grad():
        arena.parameters.mul_(0.5)
    with pytest.raises(RuntimeError, match="modified by an inplace operation"):
        loss.backward()


def test_layout_mean_averages_rows_and_worker_selects_a_row() -> None:
    model, arena = build_arena()
    mean, worker = arena.layout.mean(arena.parameters), arena.layout.worker_views(arena.parameters, 2)
    for name, p in model.named_parameters():
        torch.testing.assert_close(mean[name], (p[0] + p[1] + p[2]) / N, rtol=1e-15, atol=1e-17)
        assert torch.equal(worker[name], p[2])


def test_model_cannot_join_a_second_arena() -> None:
    model, _ = build_arena()
    with pytest.raises(ValueError, match="worker axis"):
        Arena(model)


def test_layout_round_trips_through_json_and_changes_are_rejected() -> None:
    layout = build_arena()[1].layout
    assert ArenaLayout.from_json(layout.to_json()) == layout
    for key, value in {"decayed": 0, "width": layout.width + 64, "alignment": 32, "places": {}}.items():
        with pytest.raises(CheckpointError, match="layout"):
            ArenaLayout.from_json(layout.to_json() | {key: value})
    with pytest.raises(CheckpointError, match="corrupt"):
        ArenaLayout.from_json({"places": {"norm.weight": 3}})
