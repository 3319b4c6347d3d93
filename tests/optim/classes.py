"""Custom optimizers with the habits and mistakes of real ones."""

from __future__ import annotations

from typing import Any

import torch


class Base(torch.optim.Optimizer):
    """Gradient descent with the direction that a subclass computes."""

    def __init__(self, params: Any, lr: float) -> None:
        super().__init__(params, {"lr": lr})
        self.count = 0

    def direction(self, p: torch.Tensor, group: dict[str, Any]) -> Any:
        return p.grad

    @torch.no_grad()
    def step(self, closure: None = None) -> None:  # type: ignore[override]
        self.count += 1
        for group in self.param_groups:
            for p in group["params"]:
                p.sub_(self.direction(p, group), alpha=group["lr"])


class CountsInAttribute(Base):
    def direction(self, p: torch.Tensor, group: dict[str, Any]) -> Any:
        return p.grad / self.count


class Noisy(Base):
    """Draws from the global generator and from one of its own."""

    def __init__(self, params: Any, lr: float) -> None:
        super().__init__(params, lr)
        self.generator = torch.Generator().manual_seed(1)

    def direction(self, p: torch.Tensor, group: dict[str, Any]) -> Any:
        return p.grad * torch.rand(()) * torch.rand((), generator=self.generator)


class KeepsOtherTypes(Base):
    """Keeps state that torch's `load_state_dict` would convert."""

    def direction(self, p: torch.Tensor, group: dict[str, Any]) -> Any:
        state = self.state[p]
        mask, mode = state.setdefault("mask", p.grad > 0), state.setdefault("mode", "masked")
        return torch.where(mask, p.grad, 0) if mode == "masked" else p.grad


class ExtendedAdamW(torch.optim.AdamW):
    """Keeps a counter in its groups, and a history that only its own `state_dict` saves."""

    def __init__(self, params: Any, lr: float) -> None:
        super().__init__(params, lr, fused=True)
        self.norms = [1.0]

    @torch.no_grad()
    def step(self, closure: None = None) -> None:  # type: ignore[override]
        self.norms.append(float(self.param_groups[0]["params"][0].grad.norm()))
        for group in self.param_groups:
            group["updates"] = group.get("updates", 0) + 1
            group["eps"] = sum(self.norms) / group["updates"] ** 2
        super().step()

    def state_dict(self) -> dict[str, Any]:
        return super().state_dict() | {"norms": self.norms}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        super().load_state_dict(state_dict)
        self.norms = state_dict["norms"]


class HalvesSecondGroup(Base):
    def __init__(self, params: Any, lr: float) -> None:
        super().__init__(params, lr)
        self.param_groups[1]["lr"] = lr / 2


class FixesSecondGroup(Base):
    def __init__(self, params: Any, lr: float) -> None:
        super().__init__(params, lr)
        self.param_groups[1]["lr"] = 0.003


class RejectsUnknownOptions(Base):
    def __init__(self, params: Any, lr: float) -> None:
        assert all(group.keys() == {"params", "weight_decay"} for group in params)
        super().__init__(params, lr)


class ReadsScale(Base):
    def direction(self, p: torch.Tensor, group: dict[str, Any]) -> Any:
        return p.grad * group.get("scale", 1.0)


class NeedsLargeTensors(Base):
    def direction(self, p: torch.Tensor, group: dict[str, Any]) -> Any:
        assert p.dim() < 2 or max(p.shape) >= 64
        return p.grad


class NeedsMatrices(Base):
    def direction(self, p: torch.Tensor, group: dict[str, Any]) -> Any:
        return p.grad.mT.mT


class HidesMomentum(Base):
    def __init__(self, params: Any, lr: float) -> None:
        super().__init__(params, lr)
        self.momenta = {p: torch.zeros_like(p) for group in self.param_groups for p in group["params"]}

    def direction(self, p: torch.Tensor, group: dict[str, Any]) -> Any:
        return self.momenta[p].lerp_(p.grad, 0.1)


class KeepsIterator(Base):
    """Creates state that cannot be saved, at the given update."""

    def __init__(self, params: Any, lr: float, at: int = 1) -> None:
        super().__init__(params, lr)
        self.at = at

    def direction(self, p: torch.Tensor, group: dict[str, Any]) -> Any:
        if self.count == self.at:
            self.state[p]["iterator"] = iter(range(3))
        return p.grad


class EvalChangesState(CountsInAttribute):
    def train(self) -> None:
        pass

    def eval(self) -> None:
        self.count += 1


class NeedsHessian(Base):
    def update_hessian(self) -> None:
        pass


class UpdatesHessian(NeedsHessian):
    def direction(self, p: torch.Tensor, group: dict[str, Any]) -> Any:
        self.update_hessian()
        return p.grad


class AdaptsLr(Base):
    def direction(self, p: torch.Tensor, group: dict[str, Any]) -> Any:
        group["lr"] *= 0.9
        return p.grad


class IgnoresLr(Base):
    def step(self, closure: None = None) -> None:  # type: ignore[override]
        pass
