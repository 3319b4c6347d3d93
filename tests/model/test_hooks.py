"""Hooks fire with the expected values in every kind of forward pass, and can be detected."""

from collections.abc import Callable
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.nn.modules import module as torch_module

from llama_c4.model.language_model import has_hooks, module_fingerprint
from llama_c4.model.llama import Llama, RMSNorm
from tests.model.fused_cases import build, draw_batch

# Token ids have no gradient, so torch warns about backward hooks on the root and the embedding.
pytestmark = pytest.mark.filterwarnings("ignore:Full backward hook is firing")

KINDS = ("forward_hook", "forward_pre_hook", "full_backward_hook", "full_backward_pre_hook")
PASSES: dict[str, Callable[[Llama, Tensor, Tensor], Tensor]] = {
    "logits": lambda model, tokens, _: model(tokens),
    "loss_sum": Llama.loss_sum,
    "token_losses": Llama.token_losses,
}


def list_parameterized(model: nn.Module) -> list[nn.Module]:
    return [m for m in model.modules() if list(m.parameters()) and not isinstance(m, nn.ModuleList)]


@pytest.mark.parametrize("workers", [None, 2])
@pytest.mark.parametrize("kind", KINDS)
def test_a_single_hook_fires_once_on_any_module(kind: str, workers: int | None) -> None:
    model, batch, fired = build(workers=workers), draw_batch(2, 1), list[nn.Module]()
    for module in list_parameterized(model):
        with getattr(module, f"register_{kind}")(lambda hooked, *_: fired.append(hooked)):
            assert has_hooks(model)
            model.loss_sum(*batch).sum().backward()
    assert fired == list_parameterized(model)
    assert not has_hooks(model) and model.can_use_fast_path()


@pytest.mark.parametrize("kind", KINDS)
def test_a_global_hook_fires_on_every_module(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch_module, "_global_is_full_backward_hook", None)  # torch never resets it
    model, fired = build(), set[nn.Module]()
    with getattr(torch_module, f"register_module_{kind}")(lambda hooked, *_: fired.add(hooked)):
        model.loss_sum(*draw_batch(2)).backward()
    assert fired >= set(list_parameterized(model))


@pytest.mark.parametrize("run", PASSES)
def test_forward_hooks_see_the_values_of_the_definitions(run: str) -> None:
    model, batch, seen = build(), draw_batch(2), dict[nn.Module, Any]()
    for module in list_parameterized(model):
        module.register_forward_hook(lambda hooked, inputs, output: seen.__setitem__(hooked, (inputs[0], output)))
    PASSES[run](model, *batch)
    assert seen.keys() == set(list_parameterized(model))
    for module, (x, output) in seen.items():
        if isinstance(module, nn.Linear):
            torch.testing.assert_close(output, x @ module.weight.T)
        if isinstance(module, RMSNorm):
            torch.testing.assert_close(output, F.rms_norm(x, (8,), module.weight, module.eps))
    block = model.layers[1]
    assert torch.equal(seen[block.attention.wq][0], seen[block.attention_norm][1])
    torch.testing.assert_close(seen[block][1], seen[block][0] + seen[block.attention][1] + seen[block.ffn][1])
    torch.testing.assert_close(seen[model][1], seen[model.norm][1] @ model.embedding.weight.T)


def test_inputs_and_output_gradients_of_each_linear_layer_give_its_weight_gradient() -> None:
    """K-FAC and per-sample gradient tools rely on this identity."""
    model, inputs, grads = build(), dict[nn.Module, Tensor](), dict[nn.Module, Tensor]()
    layers = [module for module in model.modules() if isinstance(module, nn.Linear)]
    for layer in layers:
        layer.register_forward_pre_hook(lambda hooked, args: inputs.__setitem__(hooked, args[0]))
        layer.register_full_backward_hook(lambda hooked, _, grad: grads.__setitem__(hooked, grad[0]))
    model.loss_sum(*draw_batch(2)).backward()
    assert len(layers) == 14
    for layer in layers:
        torch.testing.assert_close(layer.weight.grad, torch.einsum("bto,bti->oi", grads[layer], inputs[layer]))


@pytest.mark.parametrize("register", ["register_hook", "register_post_accumulate_grad_hook"])
def test_gradient_hooks_are_reported_on_request(register: str) -> None:
    model = nn.Sequential(nn.Linear(2, 2))
    with getattr(model[0].weight, register)(lambda _: None):
        assert has_hooks(model, parameters=True) and not has_hooks(model)
    assert not has_hooks(model, parameters=True)


def test_fingerprint_changes_with_modules_and_methods(monkeypatch: pytest.MonkeyPatch) -> None:
    model = nn.Sequential(nn.Linear(2, 2), nn.Tanh())
    for owner, name, value in ((model, "1", nn.Tanh()), (model[0], "forward", abs), (nn.Tanh, "forward", abs)):
        before = module_fingerprint(model)
        assert module_fingerprint(model) == before
        monkeypatch.setattr(owner, name, value)
        assert module_fingerprint(model) != before
