"""Callbacks and schedulers that change the optimizer, as training scripts do."""

import copy
import random
from types import SimpleNamespace

import numpy as np
import torch
from omegaconf import OmegaConf


class Execute:
    """Runs one statement in one method, in every update or in one."""

    def __init__(self, code, event="on_update_end", step=None):
        def method(run):
            if step in (None, run.step):
                groups = run.optimizer.param_groups
                exec(code, {"torch": torch, "run": run, "groups": groups, "state": run.optimizer.state})

        setattr(self, event, method)


class ScaleAndRestore:
    def on_before_optimizer_step(self, run):
        for group in run.optimizer.param_groups:
            group["lr"] *= 0.3

    def on_update_end(self, run):
        for group in run.optimizer.param_groups:
            group["lr"] /= 0.3


class DecayFromStart:
    """Takes the bases of its schedules from the groups, and has no state_dict."""

    def on_train_start(self, run):
        for group in run.optimizer.param_groups:
            group["weight_decay"] *= 2
            group["initial_lr"] = group["lr"]
        self.decays = [group["weight_decay"] for group in run.optimizer.param_groups]

    def on_before_optimizer_step(self, run):
        for group, decay in zip(run.optimizer.param_groups, self.decays, strict=True):
            group["lr"] = group["initial_lr"] / run.step
            group["weight_decay"] = decay / run.step


class SetDecay:
    """Sets the weight decay at the start, if it is given, and halves it after update 1."""

    def __init__(self, decay=None):
        self.decay = decay

    def on_train_start(self, run):
        if self.decay is not None:
            run.optimizer.param_groups[0]["weight_decay"] = self.decay

    def on_update_end(self, run):
        group = run.optimizer.param_groups[0]
        if run.step == 1:
            group["weight_decay"] /= 2
        run.log("decay", group["weight_decay"])


class LazySchedule:
    """Takes the base of a schedule in its first call, or shares an option with the groups. It has no state_dict."""

    def __init__(self, how):
        self.how, self.base = how, None

    def on_train_start(self, run):
        if self.how == "shared":
            self.betas = run.optimizer.param_groups[0]["betas"] = [0.9, 0.99]

    def on_before_optimizer_step(self, run):
        group = run.optimizer.param_groups[0]
        if self.how == "shared":
            self.betas[0] = 0.9 / run.step
        elif self.how == "key":
            group["weight_decay"] = group.setdefault("initial_decay", group["weight_decay"]) / run.step
        else:
            self.base = self.base or group["weight_decay"]
            group["weight_decay"] = self.base / run.step
        run.log("decay", group["weight_decay"] * run.step)


class SavesNothing(LazySchedule):
    def state_dict(self):
        return {}

    def load_state_dict(self, state): ...


class LateBases(SavesNothing):
    """Reads two bases in its first update, on one rank."""

    def on_before_optimizer_step(self, run):
        group = run.optimizer.param_groups[0]
        if run.rank == self.how and self.base is None:
            self.base, self.other_base = group["betas"]
        group["betas"] = (0.5, 0.6 + 0.1 * self.how)


class ListBase(SavesNothing):
    """Gives the groups its base list, and later replaces it. It also saves and loads the groups."""

    def on_train_start(self, run):
        self.base = run.optimizer.param_groups[0]["betas"] = [0.9, 0.99]

    def on_before_optimizer_step(self, run):
        group = run.optimizer.param_groups[0]
        group["betas"] = [self.base[0] / run.step, group["betas"][1]]
        torch.save(run.optimizer.param_groups, run.folder / "groups.pt")
        assert torch.load(run.folder / "groups.pt")[0]["betas"] == group["betas"]


class HiddenBase:
    """Keeps the base of its schedule in a slot or in a closure."""

    __slots__ = ("base", "is_closure", "read_base")

    def __init__(self, is_closure):
        self.is_closure = is_closure

    def on_before_optimizer_step(self, run):
        group = run.optimizer.param_groups[0]
        if not hasattr(self, "read_base"):
            base = group["weight_decay"]
            self.base, self.read_base = None if self.is_closure else base, lambda: base
        group["weight_decay"] = self.read_base() / run.step


class Holds:
    """Holds objects that cannot be read, or only slowly, and changes an option once."""

    def on_train_start(self, run):
        np.savez(run.folder / "data.npz", x=np.ones(2))
        with np.load(run.folder / "data.npz") as self.closed:
            pass
        self.others = [OmegaConf.create({"missing": "???"}), random.SystemRandom(), np.array([object()])]
        self.tokens = np.memmap(run.folder / "tokens", mode="w+", shape=2**20)
        self.chain = None
        for _ in range(1500):
            self.chain = SimpleNamespace(previous=self.chain, owner=self)

    def on_update_end(self, run):
        if run.step == 1:
            run.optimizer.param_groups[0]["weight_decay"] = 9.0


class Timed(SetDecay):
    """Has an attribute that no result depends on."""

    def on_update_start(self, run):
        self.last_step = run.step

    def state_dict(self):
        return {}

    def load_state_dict(self, state): ...


class Forgetful(SetDecay):
    on_update_start = Timed.on_update_start


class HookSchedule:
    def __init__(self, code):
        self.code = code

    def on_train_start(self, run):
        run.optimizer.register_step_post_hook(
            lambda optimizer, *_: exec(self.code, {"run": run, "group": optimizer.param_groups[0]})
        )


class Scheduled:
    def __init__(self, name):
        self.name = name

    def on_train_start(self, run):
        argument = 2 if self.name == "StepLR" else lambda step: 1.0
        self.scheduler = getattr(torch.optim.lr_scheduler, self.name)(run.optimizer, argument)

    def state_dict(self):
        return {}

    def load_state_dict(self, state): ...


class Snapshot:
    def on_train_start(self, run):
        self.initial = [p.detach().clone() for p in run.model.parameters()]


class StepSize:
    def on_update_end(self, run):
        for p in run.model.parameters():
            run.optimizer.state[p]["previous"] = p.detach().clone()


class StepHook:
    def __init__(self, limit=None):
        self.limit = limit

    def on_train_start(self, run):
        def hook(optimizer, args, kwargs):
            run.log("norm", torch.cat([p.grad.flatten() for p in run.model.parameters()]).norm())
            for p in run.model.parameters() if self.limit else ():
                p.grad.clamp_(-self.limit, self.limit)

        run.optimizer.register_step_pre_hook(hook)


class Counter:
    def __init__(self):
        self.count = 0


class Keeps:
    """Keeps one kind of value in `self.kept`."""

    def __init__(self, what):
        self.what = what

    def on_update_end(self, run):
        weight = next(run.model.parameters())
        if run.step == 1:
            self.kept = {
                "number": 0,
                "tensors": {"a": [weight.detach().clone()]},
                "module": copy.deepcopy(run.model),
                "object": Counter(),
                "generator": torch.Generator(),
                "constant": torch.ones(3),
                "references": [run, run.model, weight, weight.data, run.optimizer, *run.optimizer.param_groups],
            }[self.what]
        elif self.what == "number":
            self.kept += 1
        elif self.what == "tensors":
            self.kept["a"][0].data.lerp_(weight.data, 0.5)
        elif self.what == "module":
            self.kept.load_state_dict(run.model.state_dict())
        elif self.what == "object":
            self.kept.count += 1
        elif self.what == "generator":
            torch.rand((), generator=self.kept)


class KeepsOnPurpose(Keeps):
    def state_dict(self):
        return {}

    def load_state_dict(self, state): ...


class RunningLoss(torch.nn.Module):
    """A loss whose scale is the mean of this rank's tokens so far, in a buffer or in a plain attribute."""

    def __init__(self, has_buffer):
        super().__init__()
        if has_buffer:
            self.register_buffer("mean", torch.zeros(()))
        else:
            self.mean = torch.zeros(())

    def forward(self, logits, tokens):
        self.mean = self.mean.lerp(tokens.float().mean(), 0.5)
        return 0.01 * self.mean * logits.square().mean()


class LocalScale:
    """Scales this rank's gradients by a statistic of its own micro-batches."""

    def __init__(self):
        self.mean = torch.zeros(())

    def on_micro_batch_start(self, run):
        self.mean = self.mean.lerp(run.tokens.float().mean(), 0.5)

    def on_before_optimizer_step(self, run):
        total = self.mean.clone()
        if torch.distributed.is_initialized():
            torch.distributed.all_reduce(total)
        for group in run.optimizer.param_groups:
            group["lr"] *= float(total) / 64

    def state_dict(self):
        return {"mean": self.mean}

    def load_state_dict(self, state):
        self.mean = state["mean"]


class MomentumWarmup:
    """Raises the momentum from 0.85 to 0.95 in ten updates, by a loop over all groups."""

    def on_before_optimizer_step(self, run):
        for group in run.optimizer.param_groups:
            group["momentum"] = 0.85 + 0.1 * min((run.step - 1) / 10, 1)


class StopAbove:
    def __init__(self, loss):
        self.loss = loss

    def on_validation_end(self, run):
        run.should_stop = run.metrics["loss"] > self.loss


def schedule(optimizer, by):
    """Build a LambdaLR that decays the groups that `by` selects."""
    groups = optimizer.param_groups
    if by == "list":
        return torch.optim.lr_scheduler.LambdaLR(optimizer, [lambda step: 1.0, lambda step: 0.5])
    if by == "momentum":
        groups[0]["momentum"] = 0.5
    num_tensors = sum(len(group["params"]) for group in groups)
    tests = {
        "role": lambda index, group: group.get("role") == "matrix",
        "option": lambda index, group: "betas" in group,
        "index": lambda index, group: index > 0,
        "shape": lambda index, group: group["params"][0].dim() > 1,
        "name": lambda index, group: any("embedding" in name for name in group.get("param_names", ())),
        "count": lambda index, group: num_tensors > 1,
    }
    selects = tests.get(by, lambda index, group: len(group["params"]) > 0 and group.get("weight_decay", 0) >= 0)
    rates = [0.9 if selects(index, group) else 1.0 for index, group in enumerate(groups)]
    return torch.optim.lr_scheduler.LambdaLR(optimizer, [lambda step, rate=rate: rate**step for rate in rates])
