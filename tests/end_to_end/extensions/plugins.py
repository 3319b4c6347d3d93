"""Callbacks and auxiliary losses that the tests select with `_target_`."""

import threading
from collections import deque

import torch
from torch import nn

from llama_c4 import Callback


class Tracer:
    """Logs a checksum of all calls so far and of its random numbers, so any repeated or missed call shows."""

    def __init__(self):
        self.calls, self.recent = [], deque(maxlen=3)

    def _note(self, event, run):
        self.calls.append((event, run.step))
        self.recent.append(torch.rand(()).item())
        run.log({"calls": len(self.calls), "random": sum(self.recent)})

    def on_update_start(self, run):
        self._note("start", run)

    def on_micro_batch_end(self, run):
        self._note(f"micro-batch of {len(run.tokens)}", run)

    def on_before_optimizer_step(self, run):
        self._note("step", run)
        run.log({"grad_norm": torch.cat([p.grad.flatten() for p in run.model.parameters()]).norm()})

    def on_update_end(self, run):
        self._note("end", run)
        run.log({f"reported/{name}": value for name, value in run.metrics.items()})

    def on_validation_end(self, run):
        self._note("validation", run)
        run.log({"validation_loss": run.metrics["loss"]})

    def on_train_end(self, run):
        run.log({"final_loss": run.metrics["loss"]})

    def state_dict(self):
        return {"calls": self.calls, "recent": self.recent}

    def load_state_dict(self, state):
        self.calls, self.recent = state["calls"], state["recent"]


class Meddler(Callback):
    def __init__(self, what):
        self.what = what

    def on_before_optimizer_step(self, run):
        weight = next(run.model.parameters())
        if self.what == "weights":
            weight.data.clamp_(-0.03, 0.03)  # .data bypasses the version counter
        elif self.what == "gradients":
            weight.grad.add_(torch.randn_like(weight))
        elif self.what == "attributes":
            run.model.norm.eps = 1.0
        else:
            run.optimizer.param_groups[0]["lr"] *= 0.5


class Average:
    """Creates its state in on_train_start."""

    def on_train_start(self, run):
        self.average = torch.optim.swa_utils.AveragedModel(run.model)

    def on_update_end(self, run):
        self.average.update_parameters(run.model)
        run.log("norm", sum(p.norm() for p in self.average.parameters()))

    def state_dict(self):
        return self.average.state_dict()

    def load_state_dict(self, state):
        self.average.load_state_dict(state)


class Saver:
    def on_train_end(self, run):
        torch.save(run.model.state_dict(), run.folder / "saved.pt")


class GradientHook:
    def on_train_start(self, run):
        next(run.model.parameters()).register_post_accumulate_grad_hook(lambda p: run.log("fired", 1))


class Misspelled:
    def on_update_ends(self, run): ...


class Lightning:
    def on_train_start(self, trainer, module): ...


class HalfStateful(Callback):
    def on_update_end(self, run): ...

    def state_dict(self):
        return {}


class Unsaveable(HalfStateful):
    def state_dict(self):
        return {"lock": threading.Lock()}

    def load_state_dict(self, state): ...


def z_loss(logits, weight):
    return weight * logits.logsumexp(-1).square()


class NormPenalty(nn.Module):
    """A scalar loss that needs no logits and grows with the step."""

    def forward(self, model, step):
        return 0.01 * step * model.norm.weight.square().sum()


class Learnable(nn.Linear):
    def __init__(self):
        super().__init__(1, 1)

    def forward(self, logits):
        return logits.mean()


class Routed(nn.Embedding):
    """A bigram model that also returns a loss term, too many logits or probabilities."""

    def __init__(self, vocab_size, extra=0, softmax=False):
        super().__init__(vocab_size, vocab_size + extra)
        self.softmax = softmax

    def forward(self, tokens):
        logits = super().forward(tokens)
        return {"logits": logits.softmax(-1) if self.softmax else logits, "aux_loss": self.weight.square().mean()}


def router_loss(outputs):
    return outputs["aux_loss"]


def generate_texts(split, count):
    yield from (f"{split} {number}" for number in range(count))


def detached(logits):
    return logits.detach().square().mean()


def per_logit(logits):
    return logits.square()
