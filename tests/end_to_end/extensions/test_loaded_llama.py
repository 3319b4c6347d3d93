"""A loaded Llama is an ordinary module. tests/model covers each feature in depth."""

import pytest
import torch
from torch import nn
from torch.func import functional_call, grad

import llama_c4

pytestmark = pytest.mark.slow


def test_hooks_transforms_casts_and_replacements_work_on_a_loaded_model(micro: list[str]) -> None:
    model = llama_c4.load(llama_c4.train(llama_c4.compose(*micro, "runtime.recompute=true"))).model
    tokens, weights = torch.arange(32).view(2, 16), dict(model.named_parameters())
    logits, loss = model(tokens), model.loss_sum(tokens, tokens)
    assert model.can_use_fast_path()

    leaves, fired = [module for module in model.modules() if list(module.parameters(recurse=False))], []
    handles = [module.register_forward_hook(lambda hooked, *_: fired.append(hooked)) for module in leaves]
    torch.testing.assert_close(model.loss_sum(tokens, tokens), loss)
    assert len(leaves) == len(weights) and set(fired) == set(leaves)
    for handle in handles:
        handle.remove()

    actual = grad(lambda w: functional_call(model, w, (tokens,)).square().mean())(weights)
    torch.testing.assert_close(tuple(actual.values()), torch.autograd.grad(logits.square().mean(), [*weights.values()]))

    assert (model.bfloat16()(tokens) - logits).norm() < 0.05 * logits.norm()
    before = model.float().loss_sum(tokens, tokens)
    model.norm = nn.Identity()
    assert abs(model.loss_sum(tokens, tokens) - before) > 0.1
