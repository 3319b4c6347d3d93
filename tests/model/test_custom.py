"""A subclass of Llama gets the chunked loss through the adapter for custom models, unless it could notice."""

import pytest
import torch
import torch.nn.functional as F

from llama_c4.model.custom import CustomModel
from llama_c4.model.llama import Llama, build_llama_config


class Squashed(Llama):
    def hidden(self, tokens):
        return super().hidden(tokens).tanh()


class Scaled(Llama):
    def forward(self, tokens):
        return 2 * super().forward(tokens)


@pytest.mark.parametrize(
    ("cls", "is_hooked", "is_chunked"), [(Squashed, False, True), (Squashed, True, False), (Scaled, False, False)]
)
def test_loss_is_the_cross_entropy_of_the_logits(cls, is_hooked, is_chunked):
    config = build_llama_config(
        vocab_size=11, num_layers=1, hidden_size=8, num_heads=2, intermediate_size=8, init_std=1.0
    )
    model = CustomModel(cls(config, seed=0, dtype=torch.float64), config, seed=0, loss="chunked")
    if is_hooked:
        model.register_forward_hook(lambda module, inputs, logits: 3 * logits)
    tokens = torch.arange(10).view(2, 5)
    loss = model.loss_sum(tokens, tokens + 1)
    expected = F.cross_entropy(model(tokens).flatten(0, 1), tokens.flatten() + 1, reduction="sum")
    assert ("Chunked" in loss.grad_fn.name()) == is_chunked
    actual, reference = ((value, *torch.autograd.grad(value, list(model.parameters()))) for value in (loss, expected))
    torch.testing.assert_close(actual, reference, rtol=1e-12, atol=1e-12)
