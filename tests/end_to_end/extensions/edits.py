"""Callbacks and schedulers that change the optimizer, as training scripts do."""

import copy
import itertools
import random
from pathlib import Path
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


class SavesAndRestores:
    """Puts back the rate of each step, which it has changed only in the second."""

    def on_before_optimizer_step(self, run):
        self.saved = [group["lr"] for group in run.optimizer.param_groups]
        for group in run.optimizer.param_groups:
            if run.step == 2:
                group["lr"] = 0.001

    def on_update_end(self, run):
        for group, lr in zip(run.optimizer.param_groups, self.saved, strict=True):
            group["lr"] = lr


class HalvesEachMember:
    def on_train_start(self, run):
        for member in run.optimizer.members:
            member.register_step_post_hook(self.halve)

    def halve(self, optimizer, args, kwargs):
        for group in optimizer.param_groups:
            group["lr"] /= 2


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


class HookSchedule:
    def __init__(self, code):
        self.code = code

    def on_train_start(self, run):
        run.optimizer.register_step_post_hook(
            lambda optimizer, *_: exec(self.code, {"run": run, "group": optimizer.param_groups[0]})
        )


class RollBack:
    """Loads the optimizer's initial state after update 2."""

    def on_train_start(self, run):
        self.initial = copy.deepcopy(run.optimizer.state_dict())

    def on_update_end(self, run):
        if run.step == 2:
            run.optimizer.load_state_dict(self.initial)


class ScalesWeights:
    def on_train_start(self, run):
        next(run.model.parameters()).data.mul_(0.5)


class LateRate:
    """Trains at half the rate that it finds before its first step."""

    def on_update_start(self, run):
        vars(self).setdefault("base", run.optimizer.param_groups[0]["lr"])

    def on_before_optimizer_step(self, run):
        for group in run.optimizer.param_groups:
            group["lr"] = self.base / 2


class Hooks:
    """Damps the final norm's output with a hook."""

    def __init__(self, how):
        self.how = how

    def register(self, run):
        self.handle = run.model.norm.register_forward_hook(lambda module, inputs, output: output / 2)

    def on_train_start(self, run):
        if self.how == "removed":
            self.register(run)

    def on_update_start(self, run):
        if self.how == "per update" or (self.how == "late" and run.step == 2):
            self.register(run)

    def on_update_end(self, run):
        if self.how == "per update" or (self.how == "removed" and run.step == 1):
            self.handle.remove()


class HookCount:
    """Counts the passes in an attribute of the module that its hook damps."""

    def on_train_start(self, run):
        def hook(module, inputs, output):
            module.num_passes = getattr(module, "num_passes", 0) + module.training
            return output / (1 + module.num_passes)

        run.model.norm.register_forward_hook(hook)


class Lookahead:
    """Keeps the slow weights in an attribute of each parameter."""

    @torch.no_grad()
    def on_update_end(self, run):
        for p in run.model.parameters():
            p.slow = getattr(p, "slow", p).lerp(p, 0.5)
            p.copy_(p.slow)


class Cycle:
    def __init__(self, creates_again):
        self.creates_again = creates_again
        self.factors = itertools.cycle([0.5, 1.0, 2.0])
        self.position = 0

    def on_update_end(self, run):
        self.position += 1
        next(run.model.parameters()).data.mul_(next(self.factors))

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        if self.creates_again:
            self.factors = itertools.islice(itertools.cycle([0.5, 1.0, 2.0]), state["position"], None)


class Teacher:
    """Holds a frozen model, and writes the number of its calls and the budget to a file."""

    def __init__(self):
        self.teacher = torch.nn.Linear(8, 8).requires_grad_(False)
        self.num_calls = 0

    def on_train_start(self, run):
        self.file = str(run.folder / "progress.txt")
        self.total_steps = run.total_steps

    def on_update_end(self, run):
        self.num_calls += 1
        Path(self.file).write_text(f"{self.num_calls} of {self.total_steps}")


class OwnBackward:
    def on_micro_batch_start(self, run):
        self.tokens = run.tokens

    def on_before_optimizer_step(self, run):
        run.model(self.tokens).square().sum().backward()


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


class Keeps:
    """Creates one kind of value in its first update. Each later update changes it, and scales the weights by it."""

    def __init__(self, what):
        self.what = what

    def on_update_end(self, run):
        weight = next(run.model.parameters())
        if run.step == 1:
            flat = torch.ones(4)
            self.kept = {
                "module": copy.deepcopy(run.model),
                "views": (flat, flat[2:]),
                "ids": {id(weight): 1},
                "references": [run, weight.data, run.optimizer.param_groups[0]],
                "iterator": itertools.count(),
            }[self.what]
        elif self.what == "module":
            with torch.no_grad():
                weight.mul_(self.kept(torch.tensor([[1, 2]])).mean().exp())
        elif self.what == "views":
            self.kept[0].mul_(0.9)
            weight.data.mul_(self.kept[1][0])
        elif self.what == "ids":
            self.kept[id(weight)] += 1
            weight.data.div_(self.kept[id(weight)])
        elif self.what == "references":
            self.kept[1].mul_(1 - self.kept[0].step * self.kept[2]["lr"])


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
