"""Custom optimizers with the habits and mistakes of real ones."""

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


class TakesSecondGradient(NeedsHessian):
    """Requires a closure, has the two-step interface of SAM, and updates its Hessian only late."""

    def second_step(self) -> None:
        super().step()

    def step(self, closure: Any) -> None:  # type: ignore[override]
        assert closure(lambda logits, targets: logits.sum()) == closure()
        self.second_step()


class NeedsOptionalClosure(Base):
    def step(self, closure: Any = None) -> None:
        assert closure is not None, "requires a closure"


class FailsForTwoReasons(NeedsLargeTensors):
    def step(self, closure: None = None) -> None:  # type: ignore[override]
        super().step()
        raise ValueError("the real mistake")


class NeedsRanks(Base):
    def direction(self, p: torch.Tensor, group: dict[str, Any]) -> Any:
        torch.distributed.all_reduce(p.grad)
        return p.grad


class RatesInGroups(torch.optim.SGD):
    def __init__(self, param_groups: Any) -> None:
        super().__init__(param_groups)


class MuonWithOwnAdam(torch.optim.SGD):
    """Has the interface of the reference MuonWithAuxAdam: only groups, each with a fixed set of options."""

    def __init__(self, param_groups: Any) -> None:
        for group in param_groups:
            group.setdefault("lr", 0.02 if group["use_muon"] else 3e-4)
            assert group.keys() == {"params", "lr", "weight_decay", "use_muon"}
        super().__init__(param_groups)


class DecaysEverything(Base):
    def __init__(self, params: Any, lr: float, weight_decay: float = 0.7) -> None:
        super().__init__(params, lr)
        self.decay = weight_decay

    def direction(self, p: torch.Tensor, group: dict[str, Any]) -> Any:
        return p.grad + self.decay * p


def flatten(params: Any, lr: float, weight_decay: float) -> torch.optim.Optimizer:
    return torch.optim.SGD([p for group in params for p in group["params"]], lr, weight_decay=weight_decay)


def flatten_without_decay(params: Any, lr: float) -> torch.optim.Optimizer:
    return flatten(params, lr, 0.0)


def flatten_with_fixed_lr(params: Any, weight_decay: float) -> torch.optim.Optimizer:
    return flatten(params, 0.1, weight_decay)


def copy_groups(params: Any, lr: float, weight_decay: float) -> torch.optim.Optimizer:
    return torch.optim.SGD([{**group} for group in params], lr, weight_decay=weight_decay)


class RequiresLength(Base):
    """Cannot step beyond its length."""

    def __init__(self, params: Any, lr: float, total_steps: int) -> None:
        super().__init__(params, lr)
        self.scales = [1 - step / total_steps for step in range(total_steps)]

    def direction(self, p: torch.Tensor, group: dict[str, Any]) -> Any:
        return p.grad * self.scales[self.count - 1]


class HasDefaultLength(RequiresLength):
    def __init__(self, params: Any, lr: float, total_steps: int = 99) -> None:
        super().__init__(params, lr, total_steps)


class AdaptsLr(Base):
    def direction(self, p: torch.Tensor, group: dict[str, Any]) -> Any:
        group["lr"] *= 0.9
        return p.grad


class IgnoresLr(Base):
    def step(self, closure: None = None) -> None:  # type: ignore[override]
        pass


class LoadsInSetstate(Base):
    """Computes with references to its float64 state, so `__setstate__` copies the saved state into those tensors."""

    def __init__(self, params: Any, lr: float) -> None:
        super().__init__(params, lr)
        self.momenta = {}
        for group in self.param_groups:
            for p in group["params"]:
                self.momenta[p] = torch.zeros_like(p, dtype=torch.float64)
                self.state[p]["momentum"] = self.momenta[p]

    def __setstate__(self, saved: dict[str, Any]) -> None:
        for p, entry in saved.pop("state").items():
            self.momenta[p].copy_(entry["momentum"])
        super().__setstate__(saved)

    def direction(self, p: torch.Tensor, group: dict[str, Any]) -> Any:
        return self.momenta[p].lerp_(p.grad.double(), 0.1).to(p.dtype)


class ReplacesAdamState(torch.optim.AdamW):
    """Keeps state without the `step` that the inherited `__setstate__` expects."""

    @torch.no_grad()
    def step(self, closure: None = None) -> None:  # type: ignore[override]
        for group in self.param_groups:
            for p in group["params"]:
                momentum = self.state[p].setdefault("momentum", torch.zeros_like(p))
                p.sub_(momentum.lerp_(p.grad, 0.1), alpha=group["lr"])


class MigratesGroups(ReplacesAdamState):
    """Has the usual `__setstate__`, which calls the inherited one and then adds a default."""

    def __setstate__(self, saved: dict[str, Any]) -> None:
        super().__setstate__(saved)
        for group in self.param_groups:
            group.setdefault("amsgrad", False)


def index_names(groups: list[dict[str, Any]], lr: float) -> torch.optim.Optimizer:
    """Look up a name that the model lacks. Without names, this fails earlier, as does `get_names`."""
    by_name = dict(zip(groups[0]["param_names"], groups[0]["params"], strict=True))
    return torch.optim.SGD([by_name["wte.weight"]], lr=lr)


def get_names(groups: list[dict[str, Any]], lr: float) -> torch.optim.Optimizer:
    names: Any = groups[0].get("param_names")
    return index_names([{**groups[0], "param_names": list(names)}], lr)


def reject_names(groups: list[dict[str, Any]], lr: float) -> torch.optim.Optimizer:
    """Make the mistake only after rejecting groups with names."""
    assert "param_names" not in groups[0]
    raise KeyError("wte.weight")
