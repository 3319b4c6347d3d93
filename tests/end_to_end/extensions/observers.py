"""Callbacks without `affects_training` that run a given piece of code, and an optimizer with inference tensors."""

import pickle

import torch
from torch.nn.modules import module as torch_module
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

HANDLES = []
"""Every lasting hook, which a test must remove if it is global."""

REGISTRATIONS = {
    "forward": lambda run, hook: run.model.layers[0].register_forward_hook(hook),
    "pre_forward": lambda run, hook: run.model.norm.register_forward_pre_hook(hook),
    "pre_forward_kwargs": lambda run, hook: run.model.norm.register_forward_pre_hook(hook, with_kwargs=True),
    "backward": lambda run, hook: run.model.norm.register_full_backward_hook(hook),
    "pre_backward": lambda run, hook: run.model.norm.register_full_backward_pre_hook(hook),
    "global_forward": lambda run, hook: torch_module.register_module_forward_hook(hook),
    "weight": lambda run, hook: run.model.norm.weight.register_hook(hook),
    "accumulated": lambda run, hook: run.model.norm.weight.register_post_accumulate_grad_hook(hook),
    "activation": lambda run, hook: run.model.norm.register_forward_hook(hook_output(hook)),
    "pre_step": lambda run, hook: run.optimizer.register_step_pre_hook(hook),
    "post_step": lambda run, hook: run.optimizer.register_step_post_hook(hook),
    "global_pre_step": lambda run, hook: register_optimizer_step_pre_hook(hook),
    "global_post_step": lambda run, hook: register_optimizer_step_post_hook(hook),
}


def hook_output(hook):
    def register(module, inputs, output):
        if output.requires_grad:
            output.register_hook(hook)

    return register


def evaluate(code, run, args=()):
    weight = run.model.embedding.weight
    names = {"run": run, "args": args, "weight": weight, "groups": run.optimizer.param_groups, "torch": torch}
    return eval(code, names | {"state": run.optimizer.state})


class Method:
    """Evaluates an expression in one method, in every update or in one."""

    def __init__(self, code, event="on_update_end", step=None):
        def method(run):
            if step in (None, run.step):
                evaluate(code, run)

        setattr(self, event, method)


class Hook:
    """Registers a hook that returns the value of an expression, in every update or in one."""

    def __init__(self, kind, code, step=None):
        self.kind, self.code, self.step = kind, code, step

    def on_train_start(self, run):
        def hook(*args):
            run.log("fired", 1)
            return evaluate(self.code, run, args) if self.step in (None, run.step) else None

        HANDLES.append(REGISTRATIONS[self.kind](run, hook))


class ConstructorHook:
    def __init__(self):
        self.run = None
        HANDLES.append(register_optimizer_step_pre_hook(self.halve_rate))

    def halve_rate(self, optimizer, args, kwargs):
        if self.run is not None:
            optimizer.param_groups[0]["lr"] /= 2

    def on_train_start(self, run):
        self.run = run


class Ablation:
    """Changes only a pass of its own with a lasting hook, and pickles the hooked module."""

    is_active = False

    def on_train_start(self, run):
        run.model.norm.register_forward_hook(self.ablate)

    def ablate(self, module, inputs, output):
        return torch.zeros_like(output) if self.is_active else None

    def on_update_end(self, run):
        self.is_active = True
        run.log("largest", run.model(torch.zeros(1, 4, dtype=torch.int64)).abs().max())
        self.is_active = False
        pickle.dumps(run.model.norm)


class Distance:
    """Logs the distance of the embedding from its first value, its number of updates, and the rate that it sees."""

    def on_train_start(self, run):
        self.initial = run.model.embedding.weight.detach().clone()
        self.count = torch.zeros((), device=self.initial.device)

    def on_update_start(self, run):
        run.log("lr", run.optimizer.param_groups[0]["lr"])

    def on_update_end(self, run):
        self.count += 1
        run.log({"distance": (run.model.embedding.weight - self.initial).norm(), "count": self.count})


class Unreadable:
    @property
    def __class__(self):
        raise RuntimeError("this proxy has no target")


class Troubled(Distance):
    """Gains something in its second update that cannot be saved, or makes restoring fail halfway."""

    def __init__(self, trouble):
        self.trouble = trouble
        self.constants = [[[torch.zeros(1)]]]  # not saved, and deep enough to be restored after the count
        if trouble == "state_dict":
            self.state_dict = lambda: {"value": getattr(self, "value", None)}
            self.load_state_dict = lambda state: None

    def on_train_start(self, run):
        super().on_train_start(run)
        if run.is_resumed and self.trouble == "changed":
            self.constants[0][0][0] += 1

    def on_update_end(self, run):
        super().on_update_end(run)
        if run.step == 2 and self.trouble != "changed":
            self.value = Unreadable()


class ClassIterator:
    """Keeps something in its class that a checkpoint cannot hold."""

    steps = None

    def on_update_end(self, run):
        ClassIterator.steps = iter([run.step])


class InferenceMomentum(torch.optim.Optimizer):
    def __init__(self, params, lr):
        super().__init__(params, {"lr": lr})

    @torch.inference_mode()
    def step(self, closure=None):
        for group in self.param_groups:
            for p in group["params"]:
                average = self.state[p].setdefault("average", torch.zeros_like(p))
                p.sub_(average.lerp_(p.grad, 0.1), alpha=group["lr"])
