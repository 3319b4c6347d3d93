"""A model with a worker axis equals N separate models: values, derivatives and initial weights."""

import random
from typing import Literal

import numpy as np
import pytest
import torch
from torch import Tensor

from llama_c4.data.batch import IGNORE_INDEX
from llama_c4.model.arena import Arena
from llama_c4.model.llama import Llama, build_model
from tests.model.three_workers import CONFIG, N, V, blocks, packed

IMPLEMENTATIONS = [("reference", "plain"), ("auto", "plain"), ("auto", "chunked")]


def extract_worker(
    packed_model: Llama, worker: int, *, attention: str = "reference", loss: Literal["plain", "chunked"] = "plain"
) -> Llama:
    """Copy one worker's weights into a separate model."""
    dtype = packed_model.embedding.weight.dtype
    model = build_model(packed_model.config, seed=0, device="cpu", dtype=dtype, attention=attention, loss=loss)
    model.load_state_dict({name: p[worker] for name, p in packed_model.state_dict().items()})
    return model


@pytest.mark.parametrize(("attention", "loss"), IMPLEMENTATIONS)
def test_losses_and_gradients_match_separate_models(attention: str, loss: Literal["plain", "chunked"]) -> None:
    model, (tokens, targets) = packed(attention=attention, loss=loss), blocks()
    sums = model.loss_sum(tokens, targets)
    assert sums.shape == (N,)
    (sums * torch.tensor([1.0, 0.5, 2.0])).sum().backward()
    for worker, factor in enumerate((1.0, 0.5, 2.0)):
        single = extract_worker(model, worker)
        expected = single.loss_sum(tokens[worker], targets[worker])
        (expected * factor).backward()
        torch.testing.assert_close(sums[worker], expected, rtol=1e-12, atol=0)
        for name, p in single.named_parameters():
            torch.testing.assert_close(model.get_parameter(name).grad[worker], p.grad, rtol=1e-10, atol=1e-13)
    with torch.no_grad():
        torch.testing.assert_close(model.loss_sum(tokens, targets), sums.detach(), rtol=1e-12, atol=0)


@pytest.mark.parametrize("attention", ["auto", "reference"])
def test_logits_match_separate_models_and_are_causal(attention: str) -> None:
    model, (tokens, _) = packed(attention=attention), blocks()
    logits = model(tokens)
    for worker in range(N):
        torch.testing.assert_close(
            logits[worker], extract_worker(model, worker)(tokens[worker]), rtol=1e-10, atol=1e-12
        )
    changed = tokens.clone()
    changed[..., 5:] = (changed[..., 5:] + 1) % V
    torch.testing.assert_close(model(changed)[..., :5, :], logits[..., :5, :], rtol=1e-12, atol=1e-14)


def test_workers_are_independent() -> None:
    model, (tokens, targets) = packed(), blocks(ignored=False)
    before = model.loss_sum(tokens, targets).detach()
    with torch.no_grad():
        for p in model.parameters():
            p[1].mul_(1.5)
    tokens[1] = (tokens[1] + 3) % V
    after = model.loss_sum(tokens, targets).detach()
    assert torch.equal(after[[0, 2]], before[[0, 2]]) and after[1] != before[1]


def test_nan_stays_within_its_worker() -> None:
    model, (tokens, targets) = packed(loss="chunked"), blocks()
    with torch.no_grad():
        model.layers[0].ffn.w_up.weight[1] = torch.nan
    sums = model.loss_sum(tokens, targets)
    sums.sum().backward()
    assert sums.isnan().tolist() == [False, True, False]
    for p in model.parameters():
        assert p.grad[[0, 2]].isfinite().all()


@pytest.mark.slow
def test_first_and_second_derivatives_of_the_reference_path_are_exact() -> None:
    model, (tokens, targets) = packed(attention="reference"), blocks()
    parameters = {name: p.detach()[..., :2].clone().requires_grad_() for name, p in model.named_parameters()}
    chosen = {name: parameters[name] for name in ("layers.0.attention.wq.weight", "layers.0.ffn_norm.weight")}

    def loss(*parts: Tensor) -> Tensor:
        weights = {name: p.detach() for name, p in model.named_parameters()}
        for name, part in zip(chosen, parts, strict=True):
            weights[name] = torch.cat((part, weights[name][..., 2:]), dim=-1)
        return torch.func.functional_call(
            _LossModule(model), {f"model.{k}": v for k, v in weights.items()}, (tokens, targets)
        )

    assert torch.autograd.gradcheck(loss, tuple(chosen.values()))
    assert torch.autograd.gradgradcheck(loss, tuple(chosen.values()))


class _LossModule(torch.nn.Module):
    def __init__(self, model: Llama) -> None:
        super().__init__()
        self.model = model

    def forward(self, tokens: Tensor, targets: Tensor) -> Tensor:
        return self.model.loss_sum(tokens, targets)


def test_bfloat16_results_match_separate_models() -> None:
    model, (tokens, targets) = packed(dtype=torch.float32, loss="chunked"), blocks()
    with torch.autocast("cpu", dtype=torch.bfloat16):
        sums = model.loss_sum(tokens, targets)
        sums.sum().backward()
        for worker in range(N):
            single = extract_worker(model, worker, attention="auto", loss="chunked")
            expected = single.loss_sum(tokens[worker], targets[worker])
            expected.backward()
            torch.testing.assert_close(sums[worker], expected, rtol=2e-3, atol=1e-3)
            for name, p in single.named_parameters():
                grad = model.get_parameter(name).grad[worker]
                assert (grad - p.grad).norm() <= 0.03 * p.grad.norm() + 1e-6, name


def test_worker_is_initialized_like_a_single_model_without_touching_global_rngs() -> None:
    single = build_model(CONFIG, seed=7, device="cpu", dtype=torch.float32, attention="auto", loss="plain")
    before = random.getstate(), np.random.get_state()[1].tolist(), torch.get_rng_state()  # noqa: NPY002
    shared_seed = build_model(
        CONFIG, seed=7, device="cpu", dtype=torch.float32, attention="auto", loss="plain", num_workers=4
    )
    assert random.getstate() == before[0] and torch.equal(torch.get_rng_state(), before[2])
    assert np.random.get_state()[1].tolist() == before[1]  # noqa: NPY002
    for name, p in shared_seed.named_parameters():
        assert all(torch.equal(row, single.get_parameter(name)) for row in p), name
    assert sum(p.numel() for p in shared_seed.parameters()) == 4 * sum(p.numel() for p in single.parameters())
    assert list(shared_seed.state_dict()) == list(single.state_dict())
    separate_seeds = build_model(
        CONFIG, seed=[6, 7], device="cpu", dtype=torch.float32, attention="auto", loss="plain", num_workers=2
    )
    for name, p in separate_seeds.named_parameters():
        assert torch.equal(p[1], single.get_parameter(name)) and (p.dim() == 2 or not torch.equal(p[0], p[1]))
    with pytest.raises(ValueError, match="2 seeds for 3 workers"):
        build_model(
            CONFIG,
            seed=[1, 2],
            device="cpu",
            dtype=torch.float32,
            attention="auto",
            loss="plain",
            num_workers=3,
        )


def test_rope_table_survives_casts_and_is_not_in_the_state_dict() -> None:
    model = packed(dtype=torch.float32)
    table = model.rotary.table.clone()
    assert torch.equal(model.bfloat16().float().rotary.table, table)
    assert not any("rotary" in name for name in model.state_dict())


def test_a_worker_whose_labels_are_all_ignored_adds_nothing() -> None:
    model, (tokens, targets) = packed(loss="chunked"), blocks()
    targets[0] = IGNORE_INDEX
    sums = model.loss_sum(tokens, targets)
    sums.sum().backward()
    assert sums[0] == 0 and all(not p.grad[0].any() for p in model.parameters())


@pytest.mark.parametrize("loss", ["plain", "chunked"])
def test_gradients_accumulate_in_the_arena(loss: Literal["plain", "chunked"]) -> None:
    plain, in_arena = packed(loss=loss), packed(loss=loss)
    arena, (tokens, targets) = Arena(in_arena), blocks()
    for _ in range(2):  # the second pass accumulates
        plain.loss_sum(tokens, targets).sum().backward()
        in_arena.loss_sum(tokens, targets).sum().backward()
    arena.check()
    for name, p in plain.named_parameters():
        torch.testing.assert_close(arena.layout.view(arena.gradients, name), p.grad, rtol=1e-12, atol=1e-15)
