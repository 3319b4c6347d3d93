"""Schedulers, frozen teachers, reading hooks and harmless writes work, and their nearest wrong variants are refused."""

import math
from pathlib import Path

import pytest
import torch

import llama_c4
from tests.end_to_end.extensions.callback_project import CallbackProject, find_log_lines, read_column, use
from tests.end_to_end.extensions.lab import ACCEPT, read_loss

pytestmark = pytest.mark.slow

SCHEDULERS = """
from torch.optim.lr_scheduler import CosineAnnealingLR, ExponentialLR

class Exponential:
    def on_train_start(self, run):
        self.scheduler = ExponentialLR(run.optimizer, 0.9)

    def on_update_end(self, run):
        self.scheduler.step()

class Cosine(Exponential):
    def on_train_start(self, run):
        self.scheduler = CosineAnnealingLR(run.optimizer, run.total_steps)

class InPostHook:
    def on_train_start(self, run):
        self.scheduler = ExponentialLR(run.optimizer, 0.9)
        run.optimizer.register_step_post_hook(lambda *_: self.scheduler.step())

class Reader:
    def on_update_end(self, run):
        run.log("next_lr", run.optimizer.param_groups[0]["lr"])
"""
TEACHER = """
import torch
from transformers import LlamaForCausalLM

class Distill:
    def __init__(self):
        self.teacher = None

    def __call__(self, logits, tokens):
        if self.teacher is None:
            self.teacher = LlamaForCausalLM.from_pretrained("teacher").to(logits.device).eval()
        with torch.no_grad():
            target = self.teacher(tokens).logits.softmax(-1)
        return torch.nn.functional.kl_div(logits.log_softmax(-1), target, reduction="none").sum(-1)
"""
CLOCK = """
from datetime import timedelta

class Clock:
    def on_train_start(self, run):
        self.elapsed = timedelta()
        self.updates = 0

    def on_update_end(self, run):
        self.elapsed += timedelta(minutes=1)
        self.updates += 1
        run.log({"minutes": self.elapsed.seconds / 60, "updates": self.updates})

class SavedClock(Clock):
    def state_dict(self):
        return {"seconds": self.elapsed.seconds}

    def load_state_dict(self, state):
        self.elapsed = timedelta(seconds=state["seconds"])
"""
HOOKS = """
import torch

class Clip:
    def on_train_start(self, run):
        self.run = run
        self.layer = run.model.layers[0].attention.wq
        self.layer.register_forward_hook(self.hook)

    def hook(self, module, inputs, output):
        self.largest = output.abs().max().item()
        return self.change(module, output)

    def change(self, module, output):
        return None

    @torch.no_grad()
    def on_update_end(self, run):
        self.layer.weight.mul_(min(1, 0.1 / self.largest))

class ReturnsOutput(Clip):
    def change(self, module, output):
        return output

class ScalesInTraining(Clip):
    def change(self, module, output):
        return 2 * output if module.training else None

class Scales(Clip):
    def change(self, module, output):
        return 2 * output

class ScalesInPlace(Clip):
    def change(self, module, output):
        output.mul_(2)

class ScalesAtTheEnd(Clip):
    def change(self, module, output):
        return 2 * output if self.run.step == self.run.total_steps else None
"""
COUNTED_HOOKS = """
import torch

class CountCalls(torch.overrides.TorchFunctionMode):
    count = 0

    def __torch_function__(self, function, types, args=(), kwargs=None):
        self.count += 1
        return function(*args, **(kwargs or {}))

class EmptyHooks:
    def on_train_start(self, run):
        for module in run.model.modules():
            if isinstance(module, torch.nn.Linear):
                module.register_forward_hook(lambda module, inputs, output: None)

    def on_update_start(self, run):
        self.counts = []

    def on_micro_batch_start(self, run):
        self.counter = CountCalls().__enter__()

    def on_micro_batch_end(self, run):
        self.counter.__exit__(None, None, None)
        self.counts.append(self.counter.count)

    def on_update_end(self, run):
        run.log({"first": self.counts[0], "second": self.counts[1]})
"""
WRITERS = """
import copy

import torch

class Norm:
    def __init__(self, limit="inf"):
        self.limit = float(limit)

    def on_before_optimizer_step(self, run):
        run.log("norm", torch.nn.utils.clip_grad_norm_(run.model.parameters(), self.limit))

class Average:
    def __init__(self, restores=True):
        self.restores = restores

    def on_train_start(self, run):
        self.average = copy.deepcopy(run.model.state_dict())

    def on_update_end(self, run):
        for name, value in run.model.state_dict().items():
            self.average[name].lerp_(value, 0.1)

    @torch.no_grad()
    def on_validation_end(self, run):
        backup = copy.deepcopy(run.model.state_dict())
        run.model.load_state_dict(self.average)
        run.log("logit", run.model(torch.arange(16)[None]).max())
        if self.restores:
            run.model.load_state_dict(backup)

class OneElement:
    def __init__(self, part):
        self.part = part

    @torch.no_grad()
    def on_before_optimizer_step(self, run):
        weight = run.model.embedding.weight
        if run.step == 5:
            (weight if self.part == "weights" else weight.grad)[0, 1] += 1
"""
DISTILL = "+aux_losses.distill._target_=mine.Distill"
WARMUP = ["lr_schedule=constant", "lr_schedule.warmup_steps=4"]
WARMUP_RATES = [0.01 * min(1, step / 4) for step in range(1, 9)]


@pytest.fixture
def project(lab, micro_cache):
    return CallbackProject(lab, micro_cache)


# --- schedulers ---


@pytest.mark.parametrize(
    ("target", "factors"),
    [
        ("Exponential", [0.9**step for step in range(8)]),
        ("InPostHook", [0.9**step for step in range(8)]),
        ("Cosine", [(1 + math.cos(math.pi * step / 8)) / 2 for step in range(8)]),
    ],
)
def test_a_multiplying_scheduler_chains_with_the_warmup_across_a_resume(project, target, factors):
    project.lab.write("mine.py", SCHEDULERS)
    folder = project.train_in_parts("run", *use(f"mine.{target}", trains=True), *WARMUP)
    expected = [rate * factor for rate, factor in zip(WARMUP_RATES, factors, strict=True)]
    assert read_column(folder, "lr", "train") == pytest.approx(expected, rel=1e-9)


def test_a_group_has_the_next_rate_between_two_steps(project):
    project.lab.write("mine.py", SCHEDULERS)
    folder = project.train_in_parts("run", *use("mine.Reader", trains=True), *WARMUP)
    assert read_column(folder, "lr", "train") == pytest.approx(WARMUP_RATES)
    assert read_column(folder, "next_lr")[:-1] == pytest.approx(WARMUP_RATES[1:])


# --- objects that a checkpoint cannot hold ---


@pytest.fixture
def save_teacher(project):
    transformers = pytest.importorskip("transformers")
    project.lab.write("mine.py", TEACHER)
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}

    def save(seed):
        torch.manual_seed(seed)
        transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=64, **sizes)).save_pretrained("teacher")

    return save


def test_a_lazily_loaded_teacher_resumes_twice_with_equal_values(project, save_teacher):
    save_teacher(0)
    whole = project.train("whole", DISTILL)
    project.stop("parts", DISTILL, sequences=8)
    save_teacher(0)
    parts = project.train_in_parts("parts", DISTILL)
    assert read_loss(parts) == read_loss(whole)
    assert not find_log_lines(parts, "cannot resume")


@pytest.mark.parametrize("fix", ["accept", "put back"])
def test_a_teacher_with_other_values_is_refused_until_it_is_accepted_or_put_back(project, save_teacher, fix):
    save_teacher(0)
    whole = project.train("whole", DISTILL)
    project.stop("parts", DISTILL)
    save_teacher(1)
    project.train("parts", DISTILL, code=1)
    assert "aux_losses.distill.teacher" in project.lab.output and ACCEPT in project.lab.output
    assert "Traceback" not in project.lab.output

    if fix == "accept":
        assert read_loss(project.train("parts", DISTILL, ACCEPT)) != read_loss(whole)
    else:
        save_teacher(0)
        assert read_loss(project.train("parts", DISTILL)) == read_loss(whole)


def test_accept_keeps_what_on_train_start_has_made_and_restores_the_rest(project):
    project.lab.write("mine.py", CLOCK)
    clock = use("mine.Clock", trains=True)
    project.stop("run", *clock)
    project.train("run", *clock, code=2)
    assert "callbacks.mine.elapsed" in project.lab.output and ACCEPT in project.lab.output

    folder = project.train("run", *clock, ACCEPT)
    assert read_column(folder, "minutes") == [1, 2, 3, 1, 2, 3, 4, 5]
    assert read_column(folder, "updates") == list(range(1, 9))


@pytest.mark.parametrize("trains", [False, True], ids=["observer", "training"])
def test_a_state_dict_that_covers_such_an_object_needs_no_accept(project, trains):
    project.lab.write("mine.py", CLOCK)
    folder = project.train_in_parts("run", *use("mine.SavedClock", trains=trains))
    assert read_column(folder, "minutes") == read_column(folder, "updates") == list(range(1, 9))
    assert not find_log_lines(folder, "starts afresh")


# --- forward hooks ---


@pytest.mark.parametrize("target", ["Clip", "ReturnsOutput", "ScalesInTraining"])
def test_a_hook_that_changes_no_validation_does_not_block_loading(project, target):
    project.lab.write("mine.py", HOOKS)
    folder = project.train_in_parts("run", *use(f"mine.{target}", trains=True))

    assert f"{read_loss(folder):.6f}"[:-2] in project.lab.run("evaluate", str(folder))
    project.lab.run("export", str(folder), "--to", "exported")
    assert list(Path("exported").glob("*.safetensors"))
    assert llama_c4.load(folder).model(torch.arange(16)[None]).isfinite().all()


@pytest.mark.parametrize("target", ["Scales", "ScalesInPlace", "ScalesAtTheEnd"])
def test_a_hook_that_changes_a_validation_blocks_loading(project, target):
    project.lab.write("mine.py", HOOKS)
    folder = project.train("run", *use(f"mine.{target}", trains=True))

    for command in (["evaluate", str(folder)], ["export", str(folder), "--to", "exported"]):
        project.lab.run(*command, code=2)
        assert "callbacks.mine" in project.lab.output and ACCEPT in project.lab.output
    with pytest.raises(llama_c4.UserError, match=r"callbacks\.mine"):
        llama_c4.load(folder)


def test_a_hook_that_no_validation_has_called_blocks_loading(project):
    project.lab.write("mine.py", HOOKS)
    folder = project.stop("run", *use("mine.Clip", trains=True), sequences=4)
    with pytest.raises(llama_c4.UserError, match=r"callbacks\.mine"):
        llama_c4.load(folder)


def test_a_hook_is_compared_with_the_whole_run_once_per_thorough_update(project):
    """A comparison of each hook with all tensors makes the number of calls of torch quadratic in the depth."""
    project.lab.write("mine.py", COUNTED_HOOKS)
    overrides = use("mine.EmptyHooks")
    folders = [project.train(f"depth{depth}", *overrides, f"model.num_layers={depth}") for depth in (1, 2, 3)]

    quadratic_updates = {}
    for micro_batch in ("first", "second"):
        counts = torch.tensor([read_column(folder, micro_batch) for folder in folders])  # [depth, update]
        curvatures = counts.diff(n=2, dim=0)[0]
        quadratic_updates[micro_batch] = [update for update, value in enumerate(curvatures, 1) if value > 0]
    assert quadratic_updates == {"first": [1, 2, 3, 4, 6, 8], "second": []}


# --- an observer's writes ---


@pytest.mark.parametrize("target", ["Norm", "Average"])
def test_an_observer_may_rewrite_equal_values(project, target):
    project.lab.write("mine.py", WRITERS)
    assert read_loss(project.train("observed", *use(f"mine.{target}"))) == read_loss(project.train("plain"))


@pytest.mark.parametrize(
    ("overrides", "part"),
    [
        (use("mine.Norm", limit=0.01), "gradients"),
        (use("mine.Average", restores=False), "weights"),
        (use("mine.OneElement", part="weights"), "weights"),
        (use("mine.OneElement", part="gradients"), "gradients"),
        ([*use("mine.Average", "average"), *use("mine.OneElement", part="weights")], "weights"),
    ],
    ids=["clipping", "no restoring", "one weight", "one gradient", "one weight after a harmless write"],
)
def test_an_observer_that_writes_other_values_fails(project, overrides, part):
    project.lab.write("mine.py", WRITERS)
    project.train("run", *overrides, code=1)
    assert f"changed the {part}" in project.lab.output
    assert "callbacks.mine.affects_training=true" in project.lab.output
