"""Document masking and sliding windows, against isolated documents and masks built with plain loops."""

from typing import Any

import pytest
import torch
from torch import Tensor

from llama_c4.config.errors import CheckpointError
from llama_c4.dynamics.twice_differentiable import twice_differentiable
from llama_c4.model.llama import Llama, build_model
from llama_c4.model.ops import attention as attention_masks
from llama_c4.model.ops.attention import build_layer_masks, find_document_starts, find_segment_starts
from llama_c4.storage.checkpoint.huggingface import export_hugging_face
from tests.tiny_llama import llama_config

END, T = 0, 12
PATHS = ["reference", "auto"]
TOKENS = torch.tensor([[3, 5, 0, 7, 7, 2, 9, 0, 0, 4, 1, 6], [2] * 11 + [0]])
"""Row 0 has documents of 3, 5, 1 and 3 tokens. Row 1 is a single document."""


def model(attention: str, *, workers: int | None = None, **changes: Any) -> Llama:
    config = llama_config(**({"context_length": T, "num_layers": 2, "document_end": END} | changes))
    return build_model(
        config, seed=1, device="cpu", dtype=torch.float64, attention=attention, loss="plain", num_workers=workers
    )


def reference_mask(tokens: list[int], *, cap: int | None, window: int | None) -> list[list[bool]]:
    """Build the mask from its definition: same document, same segment, inside the window, and causal."""
    piece, begin, number = [], 0, 0
    for t in range(len(tokens)):
        if t > 0 and (tokens[t - 1] == END or (cap is not None and t - begin == cap)):
            begin, number = t, number + 1
        piece.append(number)
    return [
        [s <= t and piece[s] == piece[t] and (window is None or t - s <= window) for s in range(len(tokens))]
        for t in range(len(tokens))
    ]


def gradients(llama: Llama, loss: Tensor) -> Tensor:
    return torch.cat([g.flatten() for g in torch.autograd.grad(loss, list(llama.parameters()))])


def logits_and_gradients_from(first: int, llama: Llama, tokens: Tensor) -> tuple[Tensor, Tensor]:
    """Return logits and gradients for the first sequence's targets from position `first` on."""
    targets = torch.full_like(tokens, -100)
    targets[0, first:] = 5
    return llama(tokens)[0, first:].detach(), gradients(llama, llama.loss_sum(tokens, targets))


@pytest.mark.parametrize("attention", PATHS)
def test_second_document_does_not_attend_to_the_first(attention: str) -> None:
    other = TOKENS.clone()
    other[0, :2] = torch.tensor([11, 16])
    masked, unmasked = model(attention), model(attention, document_end=None)
    (a, u), (b, v) = (logits_and_gradients_from(3, masked, tokens) for tokens in (TOKENS, other))
    assert torch.equal(a, b)
    torch.testing.assert_close(u, v, rtol=0, atol=1e-12)
    (a, u), (b, v) = (logits_and_gradients_from(3, unmasked, tokens) for tokens in (TOKENS, other))
    assert (a - b).abs().max() > 1e-3 and (u - v).abs().max() > 1e-3


@pytest.mark.parametrize("attention", PATHS)
@pytest.mark.parametrize("cap", [None, 2])
def test_every_segment_gives_the_same_logits_as_in_isolation(attention: str, cap: int | None) -> None:
    masked = model(attention, segment_cap=cap)
    together = masked(TOKENS[:1])[0]
    pieces = [(0, 3), (3, 8), (8, 9), (9, 12)]
    if cap == 2:
        pieces = [(0, 2), (2, 3), (3, 5), (5, 7), (7, 8), (8, 9), (9, 11), (11, 12)]
    separate = [masked(TOKENS[:1, first:end])[0] for first, end in pieces]
    torch.testing.assert_close(together, torch.cat(separate), rtol=0, atol=1e-12)


@pytest.mark.parametrize("cap", [None, 1, 4])
@pytest.mark.parametrize("windows", [None, (1,), (2, 1, 2)])
def test_masks_match_the_definition(
    cap: int | None, windows: tuple[int, ...] | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(attention_masks, "WINDOW_UNIT", 2)
    config = llama_config(document_end=END, segment_cap=cap, window_blocks=windows)
    masks = build_layer_masks(TOKENS, config)
    assert len(masks) == len(windows or (None,))
    for mask, window in zip(masks, windows or (None,), strict=True):
        assert mask is not None and mask.shape == (2, 1, T, T)
        positions = None if window is None else 2 * window
        assert mask[:, 0].tolist() == [reference_mask(row, cap=cap, window=positions) for row in TOKENS.tolist()]


def test_window_without_documents_is_one_mask_for_all_sequences() -> None:
    (mask,) = build_layer_masks(torch.ones(5, 300, dtype=torch.int64), llama_config(window_blocks=(1,)))
    assert mask is not None and mask.shape == (300, 300)
    assert [int(row.sum()) for row in mask[[0, 127, 128, 129, 299]]] == [1, 128, 129, 129, 129]


@pytest.mark.parametrize("windows", [None, (1, 3)])
def test_fused_attention_with_masks_equals_the_reference(
    windows: tuple[int, ...] | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(attention_masks, "WINDOW_UNIT", 2)
    fused, reference = (model(name, window_blocks=windows, segment_cap=7) for name in ("auto", "reference"))
    losses = [m.loss_sum(TOKENS, TOKENS.roll(-1)) for m in (fused, reference)]
    torch.testing.assert_close(losses[0], losses[1], rtol=1e-12, atol=0)
    torch.testing.assert_close(gradients(fused, losses[0]), gradients(reference, losses[1]), rtol=0, atol=1e-12)
    with twice_differentiable(fused):  # checks second derivatives on entry
        torch.testing.assert_close(fused.loss_sum(TOKENS, TOKENS.roll(-1)), losses[1], rtol=1e-12, atol=0)


@pytest.mark.parametrize("attention", PATHS)
def test_packed_workers_mask_documents_like_a_single_model(attention: str) -> None:
    packed, separate = model(attention, workers=2), model(attention)
    tokens = torch.stack((TOKENS, TOKENS.flip(1)))  # [N, B, T]
    torch.testing.assert_close(
        packed(tokens), torch.stack([separate(worker_tokens) for worker_tokens in tokens]), rtol=0, atol=1e-12
    )


def test_segments_start_after_an_end_token() -> None:
    assert find_segment_starts(find_document_starts(TOKENS, END), cap=None)[0].tolist() == [
        0,
        0,
        0,
        3,
        3,
        3,
        3,
        3,
        8,
        9,
        9,
        9,
    ]


def test_export_rejects_masks_that_transformers_cannot_compute(tmp_path: Any) -> None:
    for changes in ({"segment_cap": 4}, {"document_end": None, "window_blocks": (1,)}):
        short = model("auto", **changes)
        with pytest.raises(CheckpointError, match=rf"model\.{[*changes][-1]}="):
            export_hugging_face(short.state_dict(), short.config, tmp_path / "out")
    export_hugging_face(model("auto").state_dict(), model("auto").config, tmp_path / "out")
