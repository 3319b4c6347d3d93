"""The z-loss of PaLM (Chowdhery et al. 2022), which keeps the softmax normalizer close to 1.

llama-c4 train experiment=demo +aux_losses.z._target_=z_loss.ZLoss +aux_losses.z.weight=1e-4
"""

from torch import Tensor, nn


class ZLoss(nn.Module):
    """weight · (log Σ exp(logits))² for each token. It adds to the gradient, but not to any reported loss."""

    def __init__(self, weight: float = 1e-4) -> None:
        super().__init__()
        self.weight = weight

    def forward(self, logits: Tensor) -> Tensor:
        return self.weight * logits.logsumexp(dim=-1).square()  # [B, T, V] → [B, T]
