"""The comparisons on the emulated GPU fail for errors that CPU tests cannot see."""

from unittest.mock import patch

import pytest
import torch
from torch import Tensor, nn

from llama_c4.config.schema import RunConfig
from llama_c4.trainer.decentralized import exchange
from tests.emulated_gpu.comparison import CUSTOM, LLAMA, train, train_on_gpus
from tests.emulated_gpu.machine import EmulatedGpus

pytestmark = [pytest.mark.emulated_gpu, pytest.mark.slow]


def train_without_the_gossip_wait(config: RunConfig) -> int:
    with patch.object(exchange, "wait_for_all", lambda requests: None):
        return train(config)


def test_a_missing_wait_in_the_gossip_exchange_is_detected(emulated: EmulatedGpus, toy: list[str]) -> None:
    overrides = [*toy, *LLAMA, "topology=packed4_awc", "training.micro_batch_size=2"]
    ranks = train_on_gpus(emulated, 2, overrides, function=train_without_the_gossip_wait)
    assert any(rank.poll() and "changed before anything waited for it" in rank.output()[1] for rank in ranks)


class Misplaced(nn.Module):
    """A bigram model that creates a tensor on a fixed device."""

    def __init__(self, vocab_size: int, device: str) -> None:
        super().__init__()
        self.table, self.device = nn.Embedding(vocab_size, vocab_size), device

    def forward(self, tokens: Tensor) -> Tensor:
        return self.table(tokens) + torch.zeros(self.table.embedding_dim, device=self.device)


@pytest.mark.parametrize(("device", "size"), [("cpu", 1), ("cuda:0", 2)])
def test_a_tensor_on_the_wrong_device_is_detected(
    device: str, size: int, emulated: EmulatedGpus, toy: list[str]
) -> None:
    model = [*CUSTOM, f"model._target_={__name__}.Misplaced", f"+model.init_args.device='{device}'"]
    ranks = train_on_gpus(emulated, size, [*toy, *model])
    assert (
        ranks[-1].wait() != 0 and f"found at least two devices, cuda:{size - 1} and {device}" in ranks[-1].output()[1]
    )
