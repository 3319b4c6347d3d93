"""The speedrun model against an independent float64 implementation, and its variants against each other."""

import math
from typing import Any

import pytest
import torch
from torch import Tensor

from llama_c4.config import speedrun_layout as layout
from llama_c4.config.schema import SpeedrunConfig
from llama_c4.dynamics.twice_differentiable import twice_differentiable
from llama_c4.model import accounting
from llama_c4.model.compiled import compile_loss
from llama_c4.model.family import get_family
from llama_c4.model.ops.attention import find_earliest_keys, reference_attention
from llama_c4.model.ops.sliced_attention import build_sliced_masks, sliced_attention
from llama_c4.model.speedrun import layers
from llama_c4.model.speedrun.layers import compute_frequencies_and_scale
from llama_c4.model.speedrun.model import Speedrun
from llama_c4.run.compose import compose_config
from tests.tiny_speedrun import BEGIN, tiny_speedrun

TOKENS = torch.tensor([63, 11, 35, 10, 62, 2, 63, 50, 32, 28, 38, 62, 37, 26, 29, 46, 63])
CONSTANT = ("scalars", "post_lambdas", "resid_lambdas", "mudd_b2", "mudd_gate_b2")
"""Parameters that are initialized to constants."""
LOSSES = (
    4.605910557, 3.386377441, 4.474979588, 4.114793126, 4.486515987, 4.988913568, 5.241232309, 4.536418443,
    5.602447650, 4.527557413, 3.967557430, 4.791214297, 4.546010915, 5.133491061, 3.257457543, 4.183837703,
)  # fmt: skip
GRADIENT_NORMS = {
    "qk_bank": 13.817484, "vo_bank": 23.079122, "mlp_bank": 61.745558, "lm_head": 43.024551, "value_embeds": 2.550070,
    "smear_gate": 0.158633, "ve_gate_bank": 0.347923, "scalars": 2.828555, "mudd_w1": 9.261254, "mudd_w2g": 6.654419,
    "mudd_gate_w2": 1.595696,
}  # fmt: skip


def golden_model(**changes: Any) -> Speedrun:
    """Build a model whose element n of parameter p is its constant part plus 0.2 sin((n + p)² mod 1009)."""
    model = tiny_speedrun(**changes)
    with torch.no_grad():
        for number, (name, p) in enumerate(model.named_parameters(), 1):
            wave = 0.2 * torch.sin((torch.arange(p.numel(), dtype=p.dtype) + number).square() % 1009).view(p.shape)
            p.copy_(wave + (p if name in CONSTANT else 0))
        model._mudd_gate_scale.fill_(0.1)
    return model


def gradients(model: Speedrun, *, create_graph: bool = False) -> tuple[Tensor, ...]:
    loss = model.loss_sum(TOKENS[:-1], TOKENS[1:])
    return torch.autograd.grad(loss, list(model.parameters()), create_graph=create_graph)


def curvature_along_gradient(model: Speedrun) -> float:
    g = gradients(model, create_graph=True)
    fixed = [x.detach() for x in g]
    along = torch.autograd.grad(sum((a * b).sum() for a, b in zip(g, fixed, strict=True)), list(model.parameters()))
    return float(sum((a * b).sum() for a, b in zip(along, fixed, strict=True)) / sum(x.square().sum() for x in fixed))


def test_losses_and_derivatives_match_the_independent_implementation() -> None:
    model = golden_model()
    losses = model.token_losses(TOKENS[:-1], TOKENS[1:])
    torch.testing.assert_close(losses, torch.tensor(LOSSES, dtype=torch.float64), rtol=0, atol=6e-10)
    assert float(losses.sum()) == pytest.approx(71.8447150327, abs=1e-10)
    grads = dict(zip(dict(model.named_parameters()), gradients(model), strict=True))
    assert float(sum(g.square().sum() for g in grads.values())) == pytest.approx(6727.694264, abs=1e-6)
    assert {name: pytest.approx(float(grads[name].norm()), abs=1e-6) for name in GRADIENT_NORMS} == GRADIENT_NORMS
    assert curvature_along_gradient(model) == pytest.approx(300.544544, abs=1e-6)


@pytest.mark.parametrize("form", ["chunked", "recomputed", "fused attention", "rows of a batch"])
def test_all_implementations_give_the_same_gradients(form: str) -> None:
    expected = gradients(golden_model())
    model = golden_model(
        loss="chunked" if form == "chunked" else "plain", attention="auto" if form == "fused attention" else "reference"
    )
    model.recompute = form == "recomputed"
    if form == "rows of a batch":
        rows = TOKENS.repeat(2, 1)
        loss = model.loss_sum(rows[:, :-1], rows[:, 1:]) / 2
        grads = torch.autograd.grad(loss, list(model.parameters()))
    else:
        grads = gradients(model)
    torch.testing.assert_close(grads, expected, rtol=1e-10, atol=1e-12)


@pytest.mark.parametrize("recompute", [False, True])
def test_double_backward_backend_gives_the_same_curvature(recompute: bool) -> None:
    model = golden_model(attention="auto", loss="chunked")
    model.recompute = recompute
    with twice_differentiable(model):
        assert curvature_along_gradient(model) == pytest.approx(300.544544, abs=1e-6)


def test_initial_residual_stream_and_loss_match_worked_values(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    model = tiny_speedrun(vocab_size=48, document_begin=47)
    factors = []
    for name in ("_apply_layer", "_apply_last_layer", "_apply_final_mix"):
        method = getattr(model, name)

        def keep(*arguments: Any, method: Any = method) -> Any:
            result = method(*arguments)
            stream = result if isinstance(result, Tensor) else result[0]
            saved = next(a for a in arguments if isinstance(a, dict))
            factors.append(float(stream.sum() / saved["x0"].sum()))
            torch.testing.assert_close(stream, factors[-1] * saved["x0"])
            return result

        monkeypatch.setattr(model, name, keep)
    with torch.no_grad():
        model.vo_bank[1::2] = 0
        model.lm_head.copy_(0.7 * torch.eye(48))
        losses = model.token_losses(torch.tensor([5, 5]), torch.tensor([6, 5]))
    expected = [1.1, 1.21, 1.331, 1.4641, 1.61051, 1.771561, 1.998091615, 2.197900776]
    assert factors[:8] == pytest.approx(expected, abs=1e-9)
    assert factors[-2:] == pytest.approx([2.925405933, 1.826455545], abs=1e-9)
    assert losses.tolist() == pytest.approx([4.1849758, 1.2568850], abs=5e-8)


def test_some_gradients_are_zero_at_initialization() -> None:
    model = tiny_speedrun()
    grads = dict(zip(dict(model.named_parameters()), gradients(model), strict=True))
    assert not any(grads[name].any() for name in ("mudd_w1", "mudd_gate_w1", "smear_gate"))
    up, down = grads["mlp_bank"].unbind(1)
    assert not up.any()
    assert [bool(entry.any()) for entry in down] == [entry != layout.UNUSED_MLP_INDEX for entry in range(12)]


def test_changing_a_token_leaves_earlier_losses_bitwise_unchanged() -> None:
    model, changed = golden_model(), TOKENS.clone()
    changed[9] = 3
    a, b = (model.token_losses(tokens[:-1], TOKENS[1:]) for tokens in (TOKENS, changed))
    assert torch.equal(a[:9], b[:9])
    assert not torch.equal(a[9:], b[9:])


def test_documents_are_independent_except_for_smearing_and_key_shift(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def shift_within_documents(k: Tensor) -> Tensor:
        shifted = torch.cat((k[:1], k[:-1]))
        return torch.where((tokens == BEGIN).view(-1, 1, 1), k, shifted)

    model = golden_model(segment_cap=None)
    with torch.no_grad():
        model.scalars[22] = 0
    monkeypatch.setattr(layers, "_shift_keys", shift_within_documents)
    tokens = TOKENS[:-1]
    unsplit, parts = model.token_losses(tokens, TOKENS[1:]), []
    for part in (slice(0, 6), slice(6, 16)):
        tokens = TOKENS[part]
        parts.append(model.token_losses(tokens, TOKENS[part.start + 1 : part.stop + 1]))
    torch.testing.assert_close(unsplit, torch.cat(parts), rtol=0, atol=1e-13)


def test_segment_cap_is_ignored_beyond_the_context_length() -> None:
    model, uncapped = golden_model(segment_cap=2), golden_model(segment_cap=None)
    row = torch.cat((TOKENS[:-1], TOKENS))  # more than the context length
    torch.testing.assert_close(
        model.token_losses(row[:-1], row[1:]), uncapped.token_losses(row[:-1], row[1:]), rtol=0, atol=0
    )
    assert not torch.equal(model.token_losses(TOKENS[:-1], TOKENS[1:]), uncapped.token_losses(TOKENS[:-1], TOKENS[1:]))


@pytest.mark.parametrize(("length", "window"), [(40, 5), (700, 130), (1000, 300)])
def test_sliced_attention_matches_dense_mask(length: int, window: int) -> None:
    random = torch.Generator().manual_seed(1)
    q, k, v = (torch.randn(2, length, 3, size, generator=random, dtype=torch.float64) for size in (8, 8, 4))
    starts = torch.tensor([0, length // 3])[:, None] * (torch.arange(length) >= length // 3)
    t = torch.arange(length)
    mask = (t[:, None] - t <= window) & (t <= t[:, None]) & (t >= starts[..., None])
    unsplit = reference_attention(*(x.transpose(1, 2) for x in (q, k, v)), mask[:, None]).transpose(1, 2)
    masks = build_sliced_masks(find_earliest_keys(starts, window=window), window=window)
    assert masks.numel() <= 2 * (length + max(window, 128)) * 2 * max(window, 128)
    torch.testing.assert_close(sliced_attention(q, k, v, masks, attend=reference_attention), unsplit)


def test_grown_windows_have_the_published_frequencies_and_scales() -> None:
    config = compose_config(["model=speedrun"]).model
    assert isinstance(config, SpeedrunConfig)
    indices = (0, 4, 8, 12, 16, 24, 31)
    for window, scale, expected in (
        (
            config.short_window,
            0.174763622,
            (0.749931886, 0.149622116, 0.0410587167, 0.0141444111, 0.00558890583, 9.34275995e-4, 1.953125e-4),
        ),
        (
            config.long_window,
            0.108389895,
            (1, 0.356010507, 0.0792314602, 0.0226511367, 0.00796325768, 1.27401272e-3, 2.66335227e-4),
        ),
    ):
        frequencies, actual_scale = compute_frequencies_and_scale(window, 32)
        assert actual_scale == pytest.approx(scale, rel=3e-9)
        assert [float(frequencies[j]) for j in indices] == pytest.approx(expected, rel=4e-9)


def test_published_config_has_the_published_counts() -> None:
    config = compose_config(["model=speedrun"]).model
    assert isinstance(config, SpeedrunConfig)
    sizes = {name: math.prod(shape) for name, shape in layout.parameter_shapes(config).items()}
    assert (sizes["qk_bank"], sizes["vo_bank"], sizes["mlp_bank"]) == (8_257_536, 8_257_536, 51_904_512)
    assert (sizes["lm_head"], sizes["value_embeds"]) == (38_633_472, 154_533_888)
    assert (accounting.num_parameters(config), get_family(config).num_non_embedding_parameters) == (
        261_799_411,
        68_632_051,
    )
    assert layout.matmul_macs_per_token(config) == 98_806_656
    model = Speedrun(config, attention="auto", loss="plain", device="meta")
    assert {name: p.numel() for name, p in model.named_parameters()} == sizes
    assert {name: math.prod(model.get_parameter(name).shape[:-2]) for name in model.banks} == {
        name: len(multipliers) for name, multipliers in model.banks.items()
    }


def test_initial_loss_is_close_to_uniform() -> None:
    model = tiny_speedrun(vocab_size=1000, document_begin=999)
    tokens = torch.randint(0, 999, (17,), generator=torch.Generator().manual_seed(2))
    loss = float(model.token_losses(tokens[:-1], tokens[1:]).mean())
    assert loss == pytest.approx(math.log(1000), abs=0.05)


@pytest.mark.slow
@pytest.mark.parametrize("mode", [None, "default"])
@torch.no_grad()
def test_long_rows_are_evaluated_in_pieces_with_the_same_result(
    mode: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    model = golden_model()
    length = 14 * layout.receptive_field(model.config) + 1
    tokens = torch.randint(BEGIN, (2, length), generator=torch.Generator().manual_seed(0))
    tokens[1, ::37] = BEGIN  # the other row is one document
    hidden, lengths = model.hidden, []
    unsplit = hidden(tokens)
    torch.testing.assert_close(model.hidden_by_subsequence(tokens, hidden), unsplit, rtol=0, atol=1e-11)

    def traced(piece: Tensor) -> Tensor:
        lengths.append(piece.shape[-1])
        return hidden(piece)

    monkeypatch.setattr(*((torch, "compile", lambda f, **_: traced) if mode else (model, "hidden", traced)))
    loss = compile_loss(model, shape=(2, length), mode=mode)(tokens, tokens)
    torch.testing.assert_close(loss, model.loss_from_hidden(unsplit, tokens), rtol=1e-12, atol=0)
    assert len(lengths) == 3 and max(lengths) < length / 2


def test_hook_on_the_model_takes_effect_in_its_losses() -> None:
    model = golden_model()
    with model.register_forward_hook(lambda _, inputs, logits: torch.zeros_like(logits)):
        losses, total = model.token_losses(TOKENS[:-1], TOKENS[1:]), model.loss_sum(TOKENS[:-1], TOKENS[1:])
    uniform = torch.full_like(losses, model.config.vocab_size).log()
    torch.testing.assert_close((losses, total), (uniform, uniform.sum()))
