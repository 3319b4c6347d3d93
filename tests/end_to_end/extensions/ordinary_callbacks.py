"""A dozen callbacks as researchers write them, without a thought for resuming. Tests copy this file into a project."""

import copy
import csv
import math
import time
from collections import defaultdict

import numpy as np
import torch
from matplotlib.figure import Figure
from torch import nn
from torch.utils.tensorboard import SummaryWriter
from tqdm import tqdm

rng = np.random.default_rng(0)


class CsvWriter:
    def on_train_start(self, run):
        self.rows = 0
        if run.rank == 0:
            self.file = (run.folder / f"{__name__}.csv").open("a", newline="")
            self.writer = csv.DictWriter(self.file, ["step", "row", "loss"])
            if self.file.tell() == 0:
                self.writer.writeheader()

    def on_update_end(self, run):
        self.rows += 1
        run.log("rows", self.rows)
        if run.rank == 0:
            self.writer.writerow({"step": run.step, "row": self.rows, "loss": run.metrics["loss"]})
            self.file.flush()

    def on_train_end(self, run):
        if run.rank == 0:
            self.file.close()


class TensorBoard:
    def __init__(self):
        self.writer = None
        self.tokens = 0

    def on_train_start(self, run):
        if run.rank == 0:
            self.writer = SummaryWriter(run.folder / __name__)

    def on_micro_batch_end(self, run):
        self.tokens += run.tokens.numel()

    def on_update_end(self, run):
        run.log("tokens", self.tokens)
        if self.writer:
            self.writer.add_scalar("loss", run.metrics["loss"], self.tokens)
            self.writer.flush()

    def on_train_end(self, run):
        if self.writer:
            self.writer.close()


class Activations:
    def on_train_start(self, run):
        self.values = defaultdict(list)
        self.handles = []
        for name, module in run.model.named_modules():
            if isinstance(module, nn.Linear):
                self.handles.append(module.register_forward_hook(self.make_hook(name)))

    def make_hook(self, name):
        def hook(module, inputs, output):
            if module.training:
                self.values[name].append(output.detach().square().mean())

        return hook

    def on_update_end(self, run):
        run.log({name: torch.stack(values).mean().sqrt() for name, values in self.values.items()})
        self.values.clear()

    def on_train_end(self, run):
        for handle in self.handles:
            handle.remove()


class Timer:
    def on_train_start(self, run):
        self.durations = []

    def on_update_start(self, run):
        self.start = time.perf_counter()

    def on_update_end(self, run):
        self.durations.append(time.perf_counter() - self.start)
        run.log({"seconds": sum(self.durations), "timed": len(self.durations)})


class ProgressBar:
    def on_train_start(self, run):
        self.bar = tqdm(total=run.total_steps, initial=run.step)
        self.smoothed = None

    def on_update_end(self, run):
        loss = run.metrics["loss"]
        self.smoothed = loss if self.smoothed is None else 0.9 * self.smoothed + 0.1 * loss
        self.bar.set_postfix(loss=self.smoothed)
        self.bar.update()
        run.log({"smoothed": self.smoothed, "position": self.bar.n})

    def on_train_end(self, run):
        self.bar.close()


class EarlyStopping:
    def __init__(self, patience=2, min_delta=1.0):
        self.patience = patience
        self.min_delta = min_delta
        self.best = math.inf
        self.bad_epochs = 0

    def on_validation_end(self, run):
        if run.metrics["loss"] < self.best - self.min_delta:
            self.best = run.metrics["loss"]
            self.bad_epochs = 0
        else:
            self.bad_epochs += 1
        run.log("bad_epochs", self.bad_epochs)
        run.should_stop = self.bad_epochs >= self.patience


class RandomProjection:
    def on_before_optimizer_step(self, run):
        gradient = next(run.model.parameters()).grad.flatten().numpy()
        run.log("projection", gradient @ rng.standard_normal(gradient.size))


class Ema:
    def on_train_start(self, run):
        self.average = copy.deepcopy(run.model).eval().requires_grad_(False)

    @torch.no_grad()
    def on_update_end(self, run):
        for average, p in zip(self.average.parameters(), run.model.parameters(), strict=True):
            average.lerp_(p, 0.1)

    def on_validation_end(self, run):
        tokens = torch.arange(16)[None]
        run.log("loss", nn.functional.cross_entropy(self.average(tokens)[0, :-1], tokens[0, 1:]))


class LossFigure:
    def on_train_start(self, run):
        self.figure = Figure(figsize=(2, 2))
        self.axes = self.figure.subplots()
        self.points = 0

    def on_validation_end(self, run):
        self.axes.plot(run.step, run.metrics["loss"], "o")
        self.points += 1
        run.log("points", self.points)

    def on_train_end(self, run):
        if run.rank == 0:
            self.figure.savefig(run.folder / f"{__name__}.png")


class Distance:
    def on_train_start(self, run):
        self.initial = {name: p.detach().clone() for name, p in run.model.named_parameters()}

    def on_update_end(self, run):
        squares = [(p - self.initial[name]).square().sum() for name, p in run.model.named_parameters()]
        run.log("distance", sum(squares).sqrt())


class Sampler:
    def on_train_start(self, run):
        self.prompt = torch.randint(run.config.model.vocab_size, (2, 3))
        self.seen = set()

    @torch.no_grad()
    def on_validation_end(self, run):
        run.model.eval()
        tokens = self.prompt
        for _ in range(4):
            probabilities = run.model(tokens)[:, -1].softmax(-1)
            tokens = torch.cat([tokens, torch.multinomial(probabilities, 1)], dim=1)
        run.model.train()
        self.seen.update(tokens.flatten().tolist())
        run.log({"distinct": len(self.seen), "token_sum": tokens.sum()})


class BestModel:
    best = math.inf

    def on_train_start(self, run):
        self.path = run.folder / f"{__name__}.pt"
        self.improvements = 0

    def on_validation_end(self, run):
        if run.metrics["loss"] < BestModel.best:
            BestModel.best = run.metrics["loss"]
            self.weights = copy.deepcopy(run.model.state_dict())
            self.improvements += 1
        run.log({"best": BestModel.best, "improvements": self.improvements})

    def on_train_end(self, run):
        if run.rank == 0:
            torch.save(self.weights, self.path)
