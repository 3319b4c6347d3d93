"""A user's model, optimizer, callbacks, auxiliary loss, schedule and rule."""

import signal
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn


class Bigram(nn.Module):
    """Has an argument that changes its output but not the shapes of its weights."""

    def __init__(self, vocab_size: int, scale: float = 1.0) -> None:
        super().__init__()
        self.scale = scale
        self.embedding = nn.Embedding(vocab_size, 16)
        self.mlp = nn.Sequential(nn.LayerNorm(16), nn.Linear(16, 24), nn.Tanh())
        self.head = nn.Linear(24, vocab_size)

    def forward(self, tokens: Tensor) -> Tensor:
        hidden = self.mlp(self.embedding(tokens))
        return self.scale * self.head(hidden)


class Experts(nn.Module):
    """A mixture of experts that sends each token to one of them. `Rebalance` turns its counts into routing biases."""

    def __init__(self, vocab_size: int, width: int = 16, num_experts: int = 4, persistent: bool = True) -> None:
        super().__init__()
        self.embedding = nn.Embedding(vocab_size, width)
        self.router = nn.Linear(width, num_experts, bias=False)
        self.experts = nn.ModuleList(nn.Linear(width, width) for _ in range(num_experts))
        self.head = nn.Linear(width, vocab_size)
        self.register_buffer("counts", torch.zeros(num_experts), persistent=persistent)
        self.register_buffer("biases", torch.zeros(num_experts))

    def forward(self, tokens: Tensor) -> Tensor:
        hidden = self.embedding(tokens.flatten())  # [B·T, width]
        scores = self.router(hidden).sigmoid()
        choices = (scores + self.biases).argmax(-1)
        mixed = hidden
        for index, expert in enumerate(self.experts):
            (rows,) = torch.where(choices == index)
            gated = scores[rows, index, None] * expert(hidden[rows])
            mixed = mixed.index_add(0, rows, gated.to(mixed.dtype))
            if self.training:
                self.counts[index] += len(rows)
        return self.head(mixed).unflatten(0, tokens.shape)


class Rebalance:
    """Loss-free balancing (Wang et al. 2024): lowers the bias of each expert that got more tokens than the mean."""

    def on_update_end(self, run: Any) -> None:
        counts = run.model.counts
        if dist.is_initialized():
            dist.all_reduce(counts)
        run.model.biases += 0.05 * (1 - counts / counts.mean())
        counts.zero_()


class MaskTargets:
    """Hides some inputs in place, and replaces the targets so that a third of them are ignored."""

    def on_micro_batch_start(self, run: Any) -> None:
        run.tokens[:, 5] = 0
        run.targets = run.targets.masked_fill(run.targets % 3 == 0, -100)


class Interrupt:
    """Sends its process a stop signal after the first micro-batch of update 3, unless the run has resumed."""

    def on_micro_batch_end(self, run: Any) -> None:
        if run.step == 3 and not run.is_resumed:
            signal.raise_signal(signal.SIGTERM)


class NoisyAdamW(torch.optim.AdamW):
    """Adds noise to the gradients."""

    def step(self, closure: None = None) -> None:
        for group in self.param_groups:
            for parameter in group["params"]:
                parameter.grad.add_(1e-3 * torch.randn_like(parameter))
        super().step()


def normalize(direction: Tensor, state: dict[str, Any]) -> Tensor:
    """Divide by the root of a running mean of squares."""
    state["square"] = 0.9 * state.get("square", 1e-4) + 0.1 * direction.square()
    return direction / state["square"].sqrt()


class KeepsGradient(torch.optim.Optimizer):
    """Extrapolates from the previous gradient, which it keeps without a copy, as MARS does."""

    def __init__(self, params: Any, lr: float) -> None:
        super().__init__(params, {"lr": lr})

    @torch.no_grad()
    def step(self, closure: None = None) -> None:
        for group in self.param_groups:
            for parameter in group["params"]:
                state = self.state[parameter]
                change = parameter.grad - state.get("previous", parameter.grad)
                parameter.sub_(normalize(parameter.grad + 0.5 * change, state), alpha=group["lr"])
                state["previous"] = parameter.grad


class Sharded(torch.optim.Optimizer):
    """Each rank updates some of the matrices and keeps their state, as in a distributed Muon. All update the vectors.

    A rank also draws random numbers for its matrices, so the ranks' generators differ.
    """

    def __init__(self, params: Any, lr: float) -> None:
        super().__init__(params, {"lr": lr})
        self.rank = dist.get_rank() if dist.is_initialized() else 0
        self.world_size = dist.get_world_size() if dist.is_initialized() else 1

    @torch.no_grad()
    def step(self, closure: None = None) -> None:
        for group in self.param_groups:
            for index, parameter in enumerate(group["params"]):
                is_shared = parameter.dim() < 2
                owner = self.rank if is_shared else index % self.world_size
                if owner == self.rank:
                    state = self.state[parameter]
                    parameter.sub_(normalize(parameter.grad, state), alpha=group["lr"])
                    if not is_shared:
                        state["draw"] = torch.rand(1 + index)
                if not is_shared and self.world_size > 1:
                    dist.broadcast(parameter, owner)


class AnnealedAdamW(torch.optim.AdamW):
    """Reads its rate from the groups, and raises its momentum over the length of the run."""

    def __init__(self, param_groups: Any, total_steps: int) -> None:
        super().__init__(param_groups)
        self.total_steps = total_steps
        self.num_steps = 0

    def step(self, closure: None = None) -> None:
        self.num_steps += 1
        for group in self.param_groups:
            group["betas"] = (0.9 * self.num_steps / self.total_steps, 0.99)
        super().step()


def rebuild_groups(params: Any, lr: float, weight_decay: float) -> torch.optim.Optimizer:
    """Build a group per tensor, with the decay that the constructor gets, as the adapter of a published class would."""
    groups = []
    for group in params:
        for parameter in group["params"]:
            decay = weight_decay if parameter.dim() > 1 else 0.0
            groups.append({"params": [parameter], "lr": group.get("lr", lr), "weight_decay": decay})
    return torch.optim.NAdam(groups, lr, decoupled_weight_decay=True)


class Shrink:
    """Adds noise to a gradient, and shrinks the weights by a factor that depends on earlier random numbers."""

    def __init__(self) -> None:
        self.rate = 0.0

    def on_before_optimizer_step(self, run: Any) -> None:
        parameter = next(run.model.parameters())
        parameter.grad.add_(1e-3 * torch.randn_like(parameter))

    def on_update_end(self, run: Any) -> None:
        self.rate += 0.005 * torch.rand(()).item()
        parameter = next(run.model.parameters())
        parameter.data.mul_(1 - self.rate)

    def state_dict(self) -> dict[str, float]:
        return {"rate": self.rate}

    def load_state_dict(self, state: dict[str, float]) -> None:
        self.rate = state["rate"]


class Watch:
    """Draws a random number and calls the model, neither of which may affect training."""

    def on_validation_end(self, run: Any) -> None:
        run.log({"draw": torch.rand(())})
        run.model.eval()
        run.model(torch.zeros(1, 4, dtype=torch.long))
        run.model.train()


def penalize_weights(model: nn.Module) -> Tensor:
    """Compute an auxiliary loss that is a scalar, not a value per token."""
    return 0.1 * next(model.parameters()).square().mean()


def gossip_with_memory(workers: Any, rate: float = 1.0) -> None:
    """Mix random columns and the moments, and move along a running mean of the workers' disagreement."""
    workers.local_step()
    columns = torch.rand_like(workers.params[0]) < 0.5
    disagreement = columns * (workers.mix(workers.params) - workers.params)
    workers.state["mean"] = 0.5 * (workers.state.get("mean", 0) + disagreement)
    workers.params += rate * workers.state["mean"]
    if workers.step % 4 == 1:
        workers.metrics["disagreement"] = disagreement.norm()
        for moment in workers.moments.values():
            moment.copy_(workers.mix(moment))


def inverse_sqrt(step: int) -> float:
    return (1 + step) ** -0.5
