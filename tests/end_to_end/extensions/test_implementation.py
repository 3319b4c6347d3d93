"""A run records the code of its training passes, on which its time depends."""

import json
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from llama_c4.model import llama
from llama_c4.run.checks.edited_llama import warn_about_copied_llama
from llama_c4.run.compose import compose_config
from llama_c4.trainer.implementation import name_implementation
from tests.micro_run import SHAPE
from tests.tiny_llama import tiny_llama
from tests.tiny_training import tiny_runtime

EXTRAS = """
def z_loss(logits):
    return 1e-4 * logits.logsumexp(-1).square()

def decay(model):
    return 1e-4 * model.norm.weight.square().sum()

class Hook:
    def on_train_start(self, run):
        self.handle = run.model.norm.register_forward_hook(lambda *args: None)

    def on_train_end(self, run):
        self.handle.remove()
"""
COPY = "model._target_=plain.Llama"


@pytest.fixture
def lab(lab):
    shutil.copy(llama.__file__, "plain.py")
    lab.write("extras.py", EXTRAS)
    lab.base = [*SHAPE, *lab.base[1:]]
    return lab


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


@pytest.mark.parametrize(
    ("overrides", "expected"),
    [
        ([], "fast path"),
        slow([COPY], "modules"),
        slow(["model._target_=tests.llama_variants.Unchanged"], "fast path"),
        (["+aux_losses.z._target_=extras.z_loss"], "modules"),
        slow(["+aux_losses.z._target_=extras.decay"], "fast path"),
        (["+callbacks.h._target_=extras.Hook"], "modules"),
        slow(["-m", "optim.lr=0.01,0.02", "hydra/launcher=packed"], "fast path"),
        slow(["topology=packed4_awc", "training.micro_batch_size=1"], "fast path"),
    ],
)
def test_result_json_names_the_implementation(lab, overrides, expected):
    lab.train(*overrides)
    results = [json.loads(file.read_text()) for file in Path("outputs").rglob("result.json")]
    assert {result["implementation"] for result in results} == {expected}


def test_compilation_counts_only_without_hooks():
    model = tiny_llama()
    runtime = replace(tiny_runtime(), compile_mode="default")
    name = name_implementation(runtime, model, needs_logits=False, uses_cuda_graph=True)
    assert name == "fast path, compiled, CUDA graph"
    model.norm.register_forward_hook(lambda *args: None)
    assert name_implementation(runtime, model, needs_logits=False, uses_cuda_graph=False) == "modules"


def test_a_loss_that_reads_the_logits_leaves_the_fast_path():
    model = tiny_llama()
    runtime = tiny_runtime()
    assert name_implementation(runtime, model, needs_logits=False, uses_cuda_graph=False) == "fast path"
    assert name_implementation(runtime, model, needs_logits=True, uses_cuda_graph=False) == "modules"


def test_only_an_edited_copy_gets_the_warning_about_its_initialization(lab, caplog):
    lab.write("edited.py", Path("plain.py").read_text().replace("F.silu", "F.gelu"))
    lab.write("child.py", "import plain\n\nclass Llama(plain.Llama):\n    pass\n")
    for module in ("plain", "child", "edited"):
        warn_about_copied_llama(compose_config([*SHAPE, f"model._target_={module}.Llama"]).model)
    assert [message.partition(":")[0] for message in caplog.messages] == ["model._target_=edited.Llama"]
