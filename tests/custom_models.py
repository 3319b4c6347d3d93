"""Custom models in the styles that users write them, and the overrides of a toy run that trains them."""

import random
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn

WIDTH = 8
TOY = [
    "model.vocab_size=64",
    "model.context_length=16",
    "data=markov",
    "data.train_tokens=8192",
    "data.validation_tokens=1000",
    "data.shard_tokens=512",
    "data.successors=4",
    "runtime=cpu",
    "runtime.threads=1",
    "training.batch_tokens=128",
    "training.micro_batch_size=3",
    "training.total_updates=4",
    "training.epoch_updates=2",
    "lr_schedule.warmup_steps=1",
    "evaluation.subset_blocks=8",
    "logging.log_every=1",
]
"""Updates of 8 sequences in micro-batches of 3, 3 and 2, on the token cache of the micro run."""
FULL_BATCH = ["trainer=full_batch", "data.fixed_tokens=128"]


def select(name: str) -> list[str]:
    """Return the overrides of the toy run for a class in this module."""
    return [f"model._target_={__name__}.{name}", *TOY]


@dataclass
class NanoConfig:
    is_causal: bool = True
    predicts_last: bool = False
    zero_head: bool = False


DEFAULT_CONFIG = NanoConfig()


class NanoBlock(nn.Module):
    def __init__(self, is_causal: bool) -> None:
        super().__init__()
        self.ln, self.c_attn, self.c_proj = nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 3 * WIDTH), nn.Linear(WIDTH, WIDTH)
        self.is_causal = is_causal

    def forward(self, x: Tensor) -> Tensor:
        q, k, v = self.c_attn(self.ln(x)).unflatten(-1, (3, 2, -1)).permute(2, 0, 3, 1, 4)
        attended = F.scaled_dot_product_attention(q, k, v, is_causal=self.is_causal)
        return x + self.c_proj(F.gelu(attended.transpose(1, 2).flatten(2)))


class Nano(nn.Module):
    """In the style of nanoGPT: a config object, tied weights, a padded vocabulary, and (logits, loss) as output."""

    def __init__(self, vocab_size: int, context_length: int, config: NanoConfig = DEFAULT_CONFIG) -> None:
        super().__init__()
        self.config = config
        self.transformer: Any = nn.ModuleDict(
            {
                "wte": nn.Embedding(vocab_size + 8, WIDTH),
                "wpe": nn.Embedding(context_length, WIDTH),
                "h": nn.ModuleList(NanoBlock(config.is_causal) for _ in range(2)),
            }
        )
        self.lm_head = nn.Linear(WIDTH, vocab_size + 8, bias=False)
        if config.zero_head:
            nn.init.zeros_(self.lm_head.weight)
        else:
            self.transformer.wte.weight = self.lm_head.weight

    def forward(self, idx: Tensor, targets: Tensor | None = None) -> tuple[Tensor, None]:
        x = self.transformer.wte(idx) + self.transformer.wpe(torch.arange(idx.shape[1], device=idx.device))
        for block in self.transformer.h:
            x = block(x)
        return self.lm_head(x[:, -1:] if self.config.predicts_last else x), None


class Recurrent(nn.Module):
    """An LSTM that returns (logits, hidden state)."""

    def __init__(self, vocab_size: int, batch_first: bool = True, bidirectional: bool = False) -> None:
        super().__init__()
        self.embedding = nn.Embedding(vocab_size, WIDTH)
        self.lstm = nn.LSTM(WIDTH, WIDTH, batch_first=batch_first, bidirectional=bidirectional)
        self.head = nn.Linear(WIDTH * (1 + bidirectional), vocab_size)

    def forward(self, tokens: Tensor) -> tuple[Tensor, Any]:
        x, state = self.lstm(self.embedding(tokens))
        return self.head(x), state


class Irregular(nn.Module):
    """Has frozen, unused, sometimes used, non-contiguous and scalar parameters, and a sparse gradient."""

    def __init__(self, vocab_size: int, dropout: float = 0.0) -> None:
        super().__init__()
        self.frozen = nn.Linear(WIDTH, WIDTH).requires_grad_(False)
        self.unused = nn.Linear(WIDTH, WIDTH)
        self.embedding = nn.Embedding(vocab_size, WIDTH, sparse=True)
        self.for_two, self.for_three = nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH)
        self.head = nn.Parameter(torch.randn(vocab_size, WIDTH).T)
        self.scale = nn.Parameter(torch.tensor(0.1 + 0.01 * (random.random() + np.random.rand())))  # noqa: NPY002
        self.dropout = nn.Dropout(dropout)

    def forward(self, tokens: Tensor) -> dict[str, Tensor]:
        x = self.dropout(self.frozen(self.embedding(tokens)))
        x = self.for_three(x) if len(tokens) == 3 else self.for_two(x)
        return {"logits": self.scale * x.tanh() @ self.head}


class Stateful(Irregular):
    """Also draws from every global generator, and has BatchNorm, a counter, a constant mask and extra state.

    With `uses_state`, the logits depend on the state that earlier passes have left.
    """

    count: Tensor
    mask: Tensor

    def __init__(self, vocab_size: int, uses_state: bool = True) -> None:
        super().__init__(vocab_size, dropout=0.2)
        self.norm, self.uses_state, self.history = nn.BatchNorm1d(vocab_size), uses_state, [0]
        self.register_buffer("count", torch.tensor(0))
        self.register_buffer("mask", torch.ones(vocab_size, dtype=torch.bool))

    def get_extra_state(self) -> dict[str, list[int]]:
        return {"history": self.history}

    def set_extra_state(self, state: dict[str, list[int]]) -> None:
        self.history = list(state["history"])

    def forward(self, tokens: Tensor) -> dict[str, Tensor]:
        logits = self.norm(super().forward(tokens)["logits"].mT).mT * self.mask
        if self.training:
            logits = logits * (1 + 0.1 * (random.random() + np.random.rand()))  # noqa: NPY002
        if self.uses_state:
            logits = logits * (1 + 0.01 * (self.count + self.history[-1] % 7))
        self.count = self.count + 1  # in eval mode too
        self.history.append(int(tokens.sum()))
        return {"logits": logits}


class _FirstOrderTanh(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x: Tensor) -> Tensor:
        ctx.save_for_backward(x)
        return x.tanh()

    @staticmethod
    @torch.autograd.function.once_differentiable
    def backward(ctx: Any, grad: Tensor) -> Tensor:
        return grad * (1 - ctx.saved_tensors[0].tanh() ** 2)


class Flawed(nn.Module):
    """A bigram model with one selectable mistake."""

    def __init__(self, vocab_size: int, flaw: str = "") -> None:
        super().__init__()
        self.embedding = nn.Embedding(vocab_size, WIDTH)
        self.head = nn.Linear(WIDTH, vocab_size - (flaw == "few_logits"))
        self.flaw, self.calls, self.allow_noncausal = flaw, 0, flaw == "declared_leak"
        if flaw == "size" and not self.head.weight.is_meta:
            self.extra = nn.Parameter(torch.ones(1))

    def get_extra_state(self) -> object:
        return NanoConfig() if self.flaw == "extra_state" else None

    def set_extra_state(self, state: object) -> None: ...

    def forward(self, tokens: Tensor) -> object:
        x = self.embedding(tokens)
        match self.flaw:
            case "raises":
                x = x.view(7, -1)
            case "late_buffer":
                self.register_buffer("cache", x.detach())
            case "no_logits":
                return {"scores": x}
            case "declared_leak":
                x = x + x.mean(1, keepdim=True)
            case "small_leak":
                x = x + 0.002 * x.mean(1, keepdim=True)
            case "eval_dropout":
                x = F.dropout(x, 0.5)
            case "hidden_counter":
                self.calls += self.training
                x = x * self.calls
            case "needs_autocast" if not torch.is_autocast_enabled("cpu"):
                raise RuntimeError("the kernel supports only bfloat16")
            case "first_order":
                x = _FirstOrderTanh.apply(x)
        logits = self.head(x)
        return logits.detach() if self.flaw == "detached" else logits
