"""A resume keeps what a callback has edited in place and an average that starts late, but leaves caches alone."""

import pytest

import llama_c4
from llama_c4.config.errors import CheckpointError
from llama_c4.storage.checkpoint.weights import load_weights
from llama_c4.trainer.callbacks.run_edits import RunEdits
from tests.end_to_end.extensions.callback_project import (
    KEEP_CHECKPOINTS,
    CallbackProject,
    find_log_lines,
    read_column,
    use,
)
from tests.end_to_end.extensions.lab import read_loss
from tests.tiers import slow_after_first_case

SOURCE = """
import collections, copy, dataclasses, datetime, time, types

import numpy as np
import torch
from torch import nn
from torch.optim import swa_utils

@dataclasses.dataclass
class Settings:
    gain: float = 1.0

class Gain:
    value = 1.0

    def __call__(self, x):
        return self.value * x

class Net(nn.Module):
    def __init__(self, vocab_size):
        super().__init__()
        self.embed, self.head = nn.Embedding(vocab_size, 8), nn.Linear(8, vocab_size)
        self.scales, self.table, self.settings, self.gain = [1.0], {"a": {"b": 1.0}}, Settings(), Gain()
        self.temperature, self.array, self.long = torch.ones(()), np.ones(3), [1.0] * 500
        self.rows, self.histogram = [[1.0], [1.0]], np.zeros(3)
        self.head.row = self.rows[0]
        self.weight = nn.Buffer(torch.ones(()))
        self.listed = [self.embed.weight, self.head.weight, self.weight]
        self.hidden = [nn.Sequential(*(nn.Linear(8, 8) for _ in range(8))).requires_grad_(False)]
        self.masks, self.counts, self.rope, self.total = {}, {"calls": 0, "gain": 1.0}, None, torch.zeros(())

    def forward(self, tokens):
        length = tokens.shape[1]
        self.masks.setdefault(length, (torch.ones(length, length).tril(), datetime.timedelta(1)))  # not saveable
        self.counts["calls"] += 1
        self.histogram += 1
        self.total = self.total + 1
        if self.rope is None:
            self.rope = torch.arange(8.0).cos()
        factor = self.scales[0] * self.table["a"]["b"] * self.settings.gain * self.temperature * self.array[1]
        factor = factor * self.counts["gain"] * self.long[400] * self.head.row[0] * self.rows[1][0]
        x = self.masks[length][0] @ self.embed(tokens) * self.rope / length
        return self.head(self.gain(factor * (x + self.hidden[0](x))))

def build_qwen(vocab_size):
    import transformers

    sizes = dict(hidden_size=8, intermediate_size=8, num_hidden_layers=1, num_attention_heads=1, num_key_value_heads=1)
    return transformers.Qwen2ForCausalLM(transformers.Qwen2Config(vocab_size=vocab_size, use_cache=False, **sizes))

class Windowed(torch.optim.SGD):
    def __init__(self, groups, lr):
        super().__init__(groups, lr)
        self.window, self.momenta = collections.deque(maxlen=3), []

    @torch.no_grad()
    def step(self, closure=None):
        parameters = [p for group in self.param_groups for p in group["params"] if p.grad is not None]
        self.momenta += [torch.zeros_like(p) for p in parameters[len(self.momenta) :]]
        for p, momentum in zip(parameters, self.momenta):
            p.grad.copy_(momentum.lerp_(p.grad, 0.5)).mul_(1 + sum(self.window))
        super().step()

    def state_dict(self):
        return super().state_dict() | {"momenta": self.momenta}

    def load_state_dict(self, state):
        self.momenta = state.pop("momenta", [])
        super().load_state_dict(state)

class Execute:
    def __init__(self, code="", start=""):
        self.code, self.start = code, start

    def on_train_start(self, run):
        exec(self.start, globals(), {"self": self, "run": run, "model": run.model})

    def on_update_end(self, run):
        exec(self.code, globals(), {"self": self, "run": run, "model": run.model})

class Teaches:
    teacher = None

    def on_update_end(self, run):
        if self.teacher is None:
            self.teacher = nn.Identity()
            self.teacher.age = datetime.timedelta(1)  # not saveable
            self.teacher.generation_config = types.SimpleNamespace(_original_object_hash=time.time_ns())

class Average:
    def __init__(self, option, factory, arguments):
        self.option, self.factory, self.arguments = option, factory, arguments

    def on_update_end(self, run):
        if run.step == 2:
            function = getattr(swa_utils, self.factory)(*self.arguments)
            self.average = swa_utils.AveragedModel(run.model, **{self.option: function})
        if run.step >= 2:
            self.average.update_parameters(run.model)
            run.log("sum", sum(p.sum() for p in self.average.parameters()).detach())
"""
NET = ["model._target_=mine.Net", "model.vocab_size=64", "model.context_length=16"]
WINDOWED = ["optim._target_=mine.Windowed", "optim.lr=0.1"]
EDITS = {
    "list": "model.scales[0] *= 0.9",
    "nested": "model.table['a']['b'] *= 0.9",
    "next to a statistic": "model.counts['gain'] *= 0.9",
    "dataclass": "model.settings.gain *= 0.9",
    "callable": "model.gain.value *= 0.9",
    "tensor": "model.temperature.mul_(0.9)",
    "data": "model.temperature.data.mul_(0.9)",
    "array": "model.array[1] *= 0.9",
    "long": "model.long[400] *= 0.9",
    "shared": "model.rows[run.step <= 4][0] *= 0.9",
    "late alias": "self.scales = getattr(self, 'scales', model.scales); self.scales[0] *= 0.9 if run.step > 4 else 1",
    "hidden module": "model.hidden[0][-1].bias.data.add_(0.1)",
    "made in forward": "model.rope.mul_(0.9)",
    "optimizer": "run.optimizer.window.append(run.step / 8)",
}
ALL_EDITS = "; ".join(code for kind, code in EDITS.items() if kind not in ("list", "tensor"))
"""One edit of each attribute. A second one would have it saved even if the first were missed."""


@pytest.fixture
def project(lab, micro_cache):
    lab.write("mine.py", SOURCE)
    return CallbackProject(lab, micro_cache)


def use_net(project):
    project.lab.base = [*NET, *(word for word in project.lab.base if not word.startswith("model")), *WINDOWED]


def list_edited_attributes(folder):
    parts = load_weights(folder).read_state().parts
    (state,) = [part for name, part in parts.items() if name.endswith("callbacks")]
    return [key for (_, _, key), _, _ in state["memory"]["edits"]]


@slow_after_first_case
@pytest.mark.parametrize("kind", ["all", *EDITS])
def test_an_edit_in_place_survives_two_resumes(project, kind):
    use_net(project)
    edit = use("mine.Execute", trains=True, code=EDITS.get(kind, ALL_EDITS))
    whole = project.train("whole", *edit)
    project.stop("parts", *edit, sequences=8)
    parts = project.train_in_parts("parts", *edit)
    assert read_loss(parts) == read_loss(whole) != read_loss(project.train("plain"))
    if kind != "optimizer":
        with pytest.raises(CheckpointError, match=r"without what callbacks have left in it: model\."):
            llama_c4.load(parts)


@pytest.mark.slow
@pytest.mark.parametrize(
    "arguments",
    [{}, {"code": "model(torch.arange(16)[None])"}, {"start": "model(torch.arange(9)[None]); model.scales[0] /= 2"}],
    ids=["idle", "own pass", "start"],
)
def test_caches_and_an_optimizers_own_lists_are_not_saved(project, arguments):
    use_net(project)
    callback = use("mine.Execute", trains=True, **arguments)
    parts = project.train_in_parts("parts", *callback)
    assert read_loss(parts) == read_loss(project.train("whole", *callback))
    assert not {"masks", "momenta", "hidden"} & set(list_edited_attributes(parts))


@slow_after_first_case
@pytest.mark.parametrize(
    "arguments",
    [
        {"code": "model.counts['calls'] //= 2"},
        {"code": "model.total.zero_()"},
        {"code": "model.weight.mul_(0.9)"},
        {"code": "model.histogram[:] = 1"},
        {"code": "model.scales[0] = 0.5 if run.step < 6 else 1.0"},
        {"start": "model.masks.update({9: (torch.ones(9, 9).tril(),)})"},
        {"start": "model.register_forward_hook(lambda *_: None)"},
        {},
    ],
    ids=["decayed", "reset", "saved buffer", "array", "undone", "cache", "hook", "idle"],
)
def test_a_statistic_or_a_cache_does_not_block_loading(project, arguments):
    use_net(project)
    folder = project.train_in_parts("run", *use("mine.Execute", trains=True, **arguments))
    if "hook" in arguments.get("start", ""):  # only the attributes that the hooked module assigns count
        with pytest.raises(CheckpointError, match=r"left in it: model\.rope; model\.total\. "):
            llama_c4.load(folder)
    else:
        assert llama_c4.load(folder) is not None


@pytest.mark.slow
def test_a_checkpoint_without_edits_in_place_resumes_and_loads(project, monkeypatch):
    use_net(project)
    edit = use("mine.Execute", trains=True, code="model.scales[0] = 0.5")
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(RunEdits, "follow_contents", lambda self: None)
        stopped = project.stop("parts", *edit)
        assert not list_edited_attributes(stopped)
    assert llama_c4.load(stopped) is not None
    assert list_edited_attributes(project.train("parts", *edit)) == ["scales"]


def test_an_edit_next_to_a_statistic_blocks_loading(project):
    use_net(project)
    folder = project.train("run", *use("mine.Execute", trains=True, code="model.counts['gain'] = 0.3"))
    with pytest.raises(CheckpointError, match=r"left in it: model\.counts"):
        llama_c4.load(folder)


def test_a_mask_in_a_dictionary_that_was_empty_blocks_loading(project):
    use_net(project)
    folder = project.train("run", *use("mine.Execute", trains=True, start="model.masks.update({16: (torch.eye(16),)})"))
    with pytest.raises(CheckpointError, match=r"left in it: model\.masks"):
        llama_c4.load(folder)


@pytest.mark.slow
def test_an_edit_at_the_start_blocks_evaluating_and_exporting_unless_it_is_accepted(project):
    use_net(project)
    folder = str(project.train("run", *use("mine.Execute", trains=True, start="model.scales[0] /= 2")))
    for command in (["evaluate", folder], ["export", folder, "--as", "safetensors", "--to", "shared"]):
        project.lab.run(*command, code=2)
        assert "model.scales" in project.lab.output
    project.lab.run("evaluate", folder, "run.code_change=accept")


@pytest.mark.slow
def test_a_model_of_transformers_resumes_and_loads(project):
    pytest.importorskip("transformers")
    project.lab.base = [*(word for word in project.lab.base if not word.startswith("model")), *NET[1:]]
    overrides = [
        "model._target_=mine.build_qwen",
        *use("mine.Execute", trains=True, code="model(torch.arange(9)[None])"),
    ]
    parts = project.train_in_parts("parts", *overrides)
    assert read_loss(parts) == read_loss(project.train("whole", *overrides))
    assert not list_edited_attributes(parts)
    llama_c4.load(parts, trust_code=True)


@pytest.mark.slow
def test_an_item_that_a_checkpoint_cannot_hold_is_refused(project):
    use_net(project)
    edit = use("mine.Execute", trains=True, code="model.scales.append(datetime.timedelta(1))")
    project.stop("run", *edit)
    project.train("run", *edit, code=2)
    assert "model.scales[1]" in project.lab.output


@pytest.mark.slow
def test_a_branch_continues_an_edit_in_place(project):
    use_net(project)
    edit = use("mine.Execute", trains=True, code=EDITS["list"])
    parent = project.train("parent", *edit, KEEP_CHECKPOINTS)
    assert read_loss(project.branch("branch", parent, *NET, *WINDOWED, *edit)) == read_loss(parent)


@pytest.mark.slow
def test_a_forward_hooks_edit_is_restored_and_the_cache_of_its_module_is_not_refused(project):
    use_net(project)
    hook = "lambda module, _: module.scales.insert(0, 0.99 * module.scales[0])"
    edit = use("mine.Execute", trains=True, start=f"model.register_forward_pre_hook({hook})")
    assert read_loss(project.train_in_parts("parts", *edit)) == read_loss(project.train("whole", *edit))


@slow_after_first_case
@pytest.mark.parametrize("trains", [False, True], ids=["observer", "training"])
@pytest.mark.parametrize(
    "factory", ["get_ema_multi_avg_fn", "get_ema_avg_fn", "get_swa_multi_avg_fn", "get_swa_avg_fn"]
)
def test_torchs_average_resumes_although_it_starts_late(project, factory, trains):
    option = "multi_avg_fn" if "multi" in factory else "avg_fn"
    average = use("mine.Average", trains=trains, option=option, factory=factory, arguments=[0.7] * ("ema" in factory))
    project.stop("parts", *average, sequences=10)
    parts = project.train_in_parts("parts", *average)
    assert read_column(parts, "sum") == read_column(project.train("whole", *average), "sum")


@pytest.mark.slow
def test_a_module_that_checkpoints_omit_is_named_in_the_first_attempt(project):
    code = "if run.step == 2: self.copy = copy.deepcopy(model); self.copy.age = datetime.timedelta(1)"
    assert find_log_lines(project.stop("run", *use("mine.Execute", trains=True, code=code)), "callbacks.mine.copy")


def test_a_late_teacher_resumes_although_transformers_hash_differs_in_each_process(project):
    teaches = use("mine.Teaches", trains=True)
    assert find_log_lines(project.stop("run", *teaches), "callbacks.mine.teacher: checkpoints omit")
    assert read_loss(project.train("run", *teaches)) > 0
