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


class AdaptsLrWithoutState(Base):
    """Adapts its rate after each step, and omits its groups from its state."""

    def step(self, closure: None = None) -> None:  # type: ignore[override]
        super().step()
        for group in self.param_groups:
            group["lr"] *= 0.9

    def state_dict(self) -> dict[str, Any]:
        return {}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        pass


class Relative(torch.optim.Optimizer):
    """Takes steps of its own size, as Adafactor does. It reads its rate and ignores it."""

    def __init__(self, params: Any, lr: float = 0.001) -> None:
        super().__init__(params, {"lr": lr})
        self.count = 0

    def step_size(self, lr: float) -> float:
        return 0.002 / self.count**0.5

    @torch.no_grad()
    def step(self, closure: None = None) -> None:  # type: ignore[override]
        self.count += 1
        for group in self.param_groups:
            for p in group["params"]:
                p.sub_(p.grad.sign(), alpha=self.step_size(group["lr"]))


class StartsLate(Relative):
    def step_size(self, lr: float) -> float:
        return 0.01 if self.count > 15 else 0.0


class StartsLateWithFixedVectors(Relative):
    @torch.no_grad()
    def step(self, closure: None = None) -> None:  # type: ignore[override]
        self.count += 1
        for group in self.param_groups if self.count > 15 else ():
            for p in group["params"]:
                p.sub_(p.grad.sign(), alpha=group["lr"] if p.ndim > 1 else 0.001)


class RejectsRate(Relative):
    def __init__(self, params: Any, lr: float | None = None) -> None:
        if lr is not None:
            raise ValueError("a rate cannot be combined with relative steps")
        super().__init__(params, lr)


class LimitsRate(Base):
    def __init__(self, params: Any, lr: float | None = None) -> None:
        if lr is not None and lr > 0.1:
            raise ValueError("the rate must be at most 0.1")
        super().__init__(params, lr or 0.001)


class PublishesRate(Base):
    """Keeps a group option with the name that schedule-free's classes use."""

    def __init__(self, params: Any, lr: float) -> None:
        super().__init__(params, lr)
        for group in self.param_groups:
            group["scheduled_lr"] = 0.0

    def direction(self, p: torch.Tensor, group: dict[str, Any]) -> Any:
        group["scheduled_lr"] = max(group["scheduled_lr"], group["lr"])
        return p.grad


class MultipliesOwnRate(Relative):
    """Multiplies a growing step size by its rate, as Prodigy and DoG do."""

    def __init__(self, params: Any, lr: float = 1.0) -> None:
        super().__init__(params, lr)

    def step_size(self, lr: float) -> float:
        return lr * min(1e-6 * 2**self.count, 0.01)


class HasFloor(Relative):
    """Its steps have a floor, as AdaGO's do. The usual rates are below it."""

    def step_size(self, lr: float) -> float:
        return max(0.01 * lr, 0.001)


class WarmsUp(Relative):
    def __init__(self, params: Any, lr: float) -> None:
        super().__init__(params, lr)
        self.peak = lr

    def step_size(self, lr: float) -> float:
        return self.peak * self.count / 20 if self.count < 20 else lr


class DecaysLater(Base):
    def direction(self, p: torch.Tensor, group: dict[str, Any]) -> Any:
        return p.grad + group["weight_decay"] * p if self.count > 20 else p.grad


class IgnoresDecay(Base):
    def __init__(self, params: Any, lr: float, weight_decay: float = 0.0) -> None:
        super().__init__(params, lr)
        self.defaults["weight_decay"] = weight_decay


class HidesAdamW(torch.optim.Optimizer):
    """Updates the hidden matrices, and leaves the rest to an inner AdamW whose groups it does not list."""

    def __init__(self, groups: Any, lr: float) -> None:
        super().__init__(self.select(groups, is_hidden=True), {"lr": lr})
        self.num_own_groups = len(self.param_groups)
        self.inner = torch.optim.AdamW(self.select(groups, is_hidden=False), lr=0.003)
        self.list_inner_groups()

    @staticmethod
    def select(groups: Any, *, is_hidden: bool) -> list[dict[str, Any]]:
        selected = []
        for group in groups:
            pairs = zip(group["param_names"], group["params"], strict=True)
            params = [p for name, p in pairs if ("layers" in name and p.dim() == 2) == is_hidden]
            options = {key: group[key] for key in ("lr", "weight_decay") if key in group}
            if params:
                selected.append({"params": params, **options})
        return selected

    def list_inner_groups(self) -> None:
        pass

    @torch.no_grad()
    def step(self, closure: None = None) -> None:  # type: ignore[override]
        for group in self.param_groups[: self.num_own_groups]:
            for p in group["params"]:
                p.mul_(1 - group["lr"] * group["weight_decay"])
                p.sub_(p.grad / (p.grad.norm() + 1e-8), alpha=group["lr"])
        self.inner.step()

    def state_dict(self) -> dict[str, Any]:
        return self.inner.state_dict()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self.inner.load_state_dict(state_dict)
        self.list_inner_groups()


class ListsAdamW(HidesAdamW):
    def list_inner_groups(self) -> None:
        self.param_groups[self.num_own_groups :] = self.inner.param_groups


class ClipsAndHidesAdamW(HidesAdamW):
    """Its clipping makes the inner AdamW's gradients depend on all other tensors."""

    def step(self, closure: None = None) -> None:  # type: ignore[override]
        groups = [*self.param_groups, *self.inner.param_groups]
        torch.nn.utils.clip_grad_norm_([p for group in groups for p in group["params"]], 0.1)
        super().step()


class LimitsRateAndHidesAdamW(HidesAdamW):
    def step(self, closure: None = None) -> None:  # type: ignore[override]
        assert self.param_groups[0]["lr"] <= self.defaults["lr"], "the rate is above its peak"
        super().step()


class LimitsRateAndListsAdamW(LimitsRateAndHidesAdamW, ListsAdamW):
    pass


class HidesSlowAdamW(HidesAdamW):
    """Its inner AdamW steps only in every sixteenth update."""

    count = 0

    def step(self, closure: None = None) -> None:  # type: ignore[override]
        self.count += 1
        if self.count % 16:
            self.inner.zero_grad()
        super().step()


class HidesKeptGradients(HidesAdamW):
    """Clears its inner AdamW's gradients only in every second update."""

    count = 0

    def zero_grad(self, set_to_none: bool = True) -> None:
        super().zero_grad(set_to_none)
        self.count += 1
        if self.count % 2 == 0:
            self.inner.zero_grad()


class NeverClears(Base):
    def zero_grad(self, set_to_none: bool = True) -> None:
        pass


class ClearsInPlace(Base):
    def zero_grad(self, set_to_none: bool = True) -> None:
        super().zero_grad(set_to_none=False)


class FloatRate(torch.optim.Optimizer):
    """Heavy ball, whose rate may be a number or a tensor."""

    def __init__(self, params: Any, lr: Any) -> None:
        super().__init__(params, {"lr": lr})

    def read_rate(self, group: dict[str, Any]) -> Any:
        return group["lr"]

    def pack(self, momentum: torch.Tensor) -> torch.Tensor:
        return momentum

    @torch.no_grad()
    def step(self, closure: None = None) -> None:  # type: ignore[override]
        for group in self.param_groups:
            for p in group["params"]:
                previous = self.state[p].get("momentum", 0)
                if isinstance(previous, Quantized):
                    previous = previous.codes * previous.scale
                momentum = 0.9 * previous + p.grad
                p.sub_(self.read_rate(group) * momentum)
                self.state[p]["momentum"] = self.pack(momentum)


class TensorRate(FloatRate):
    """Its groups start with one shared tensor, and it needs a tensor in each step, as torchao's classes do."""

    def __init__(self, params: Any, lr: float) -> None:
        super().__init__(params, torch.tensor(lr))
        for group in self.param_groups:
            group["lr"] = torch.as_tensor(group["lr"])

    def read_rate(self, group: dict[str, Any]) -> Any:
        assert isinstance(group["lr"], torch.Tensor), "the rate must stay a tensor"
        return group["lr"]


class KeepsRateTensor(TensorRate):
    """Reads the tensor that it has created, as a captured step would."""

    def read_rate(self, group: dict[str, Any]) -> Any:
        return self.defaults["lr"]


class Quantized(torch.Tensor):
    """8-bit codes and their scale."""

    def __new__(cls, codes: torch.Tensor, scale: torch.Tensor) -> Any:
        return torch.Tensor._make_wrapper_subclass(cls, codes.shape, dtype=scale.dtype, device=codes.device)

    def __init__(self, codes: torch.Tensor, scale: torch.Tensor) -> None:
        self.codes = codes
        self.scale = scale

    def __tensor_flatten__(self) -> Any:
        return ["codes", "scale"], None

    @classmethod
    def __torch_dispatch__(cls, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        raise NotImplementedError(function)


class QuantizesState(TensorRate):
    def pack(self, momentum: torch.Tensor) -> torch.Tensor:
        scale = momentum.abs().max() / 127 + 1e-20
        return Quantized((momentum / scale).round().to(torch.int8), scale)


class KeepsSparseState(FloatRate):
    """Only a large tensor gets a state that no checkpoint can hold. It needs hidden matrices, as wrappers do."""

    def __init__(self, params: Any, lr: float) -> None:
        assert any("layers" in name for name in params[0]["param_names"])
        super().__init__(params, lr)

    def pack(self, momentum: torch.Tensor) -> torch.Tensor:
        if momentum.numel() >= 4096:
            self.state["sketch"] = momentum.to_sparse()
        return momentum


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
