"""Every way to change a model has the same guarantees. Each test is a guarantee, and each parameter a way."""

import ast
import json
import sys
from pathlib import Path
from types import ModuleType

import pytest

import llama_c4
from llama_c4.launch.paths import jobs_folder
from llama_c4.runtime.folder_lock import FolderLock
from tests.clone import Clone
from tests.end_to_end.extensions.lab import ACCEPT, BUDGET, DETACHED, RESTART, read_loss
from tests.micro_run import DATA, SHAPE
from tests.model.source_edits import LLAMA_FILE, edit_llama
from tests.tiers import mark_release

pytestmark = pytest.mark.slow

# Expressions of the hidden states x, [B, T, C].
BASELINE = "x"
CHANGED = "0.5 * x"
SEES_NEXT_TOKEN = "x + x.roll(-1, -2)"

SUBCLASS = """
from llama_c4.model.llama import Llama

class Model(Llama):
    def hidden(self, tokens):
        x = super().hidden(tokens)
        return EXPRESSION
"""
MODULE = """
from torch import nn

class Model(nn.Module):
    def __init__(self, vocab_size):
        super().__init__()
        self.embedding = nn.Embedding(vocab_size, 8)
        self.head = nn.Linear(8, vocab_size)

    def forward(self, tokens):
        x = self.embedding(tokens)
        return self.head(EXPRESSION)
"""


class Way:
    """A way to change a model, whose `write(expression)` replaces the user's code."""

    def __init__(self, name, lab, cache):
        self.name = name
        self.lab = lab
        self.patch = pytest.MonkeyPatch()
        targets = {"subclass": "mine.Model", "module": "mine.Model", "notebook": "__main__.Model", "edit": "null"}
        size = ["model.vocab_size=64", "model.context_length=16"] if name == "module" else SHAPE
        lab.base = [f"model._target_={targets[name]}", *size, *DATA, *BUDGET, f"data.cache_dir={cache}"]
        lab.base += ["lr_schedule.warmup_steps=1", "evaluation.subset_blocks=4", "training.micro_batch_size=4"]
        lab.base += ["runtime=cpu", "runtime.threads=1", "logging.progress=off"]
        self.write(BASELINE)

    def write(self, expression):
        self.patch.undo()
        source = (MODULE if self.name == "module" else SUBCLASS).replace("EXPRESSION", expression)
        if self.name == "notebook":
            main = ModuleType("__main__")
            vars(main)["_ih"] = [source]
            for statement in ast.parse(source).body:
                exec(compile(ast.Module([statement], []), "<cell>", "exec"), vars(main))
            self.patch.setitem(sys.modules, "__main__", main)
        elif self.name != "edit":
            self.lab.write("mine.py", source)
            self.lab.forget()
        elif expression != BASELINE:
            edit_llama(self.patch, "Llama.hidden", "return self.norm(x)", f"x = self.norm(x); return {expression}")


@pytest.fixture(params=mark_release(["subclass", "module", "notebook", "edit"], "module", "notebook", "edit"))
def way(request, lab, micro_cache):
    way = Way(request.param, lab, micro_cache)
    yield way
    way.patch.undo()


def read_files(folder):
    return {path: path.read_bytes() for path in Path(folder).rglob("*") if path.is_file()}


def test_causality(way, lab):
    way.write(SEES_NEXT_TOKEN)
    lab.train("run.name=a", code=2)
    assert "not causal" in lab.output and not Path("outputs/a").exists()


def test_record(way, lab):
    run = Path("outputs/a")
    lab.train("run.name=a")
    baseline_loss = read_loss(run)
    way.write(CHANGED)
    lab.train("run.name=a", "run.on_finished=skip", code=2)
    assert "code has changed" in lab.output

    lab.train("run.name=a", RESTART)
    assert read_loss(run) != baseline_loss == read_loss(Path("outputs/a.old-1"))
    assert any(CHANGED in copy.read_text() for copy in run.glob("code/**/*.py"))
    lab.train("run.name=a", "run.on_finished=skip")

    way.write(BASELINE)
    lab.train("run.name=a", "run.on_finished=skip", code=2)
    lab.train("run.name=a", ACCEPT)
    for expression in (BASELINE, CHANGED):
        way.write(expression)
        lab.train("run.name=a", "run.on_finished=skip")


def test_queued_jobs(way, lab, queue, tmp_path):
    if way.name == "notebook":  # the exception that the manual names
        lab.run("tune", *lab.base, "optim=adamw,muon", *DETACHED, code=2)
        assert "cannot import what a notebook" in lab.output
        return

    lab.train("run.name=reference")
    sweep = ["train", *lab.base, "-m", *DETACHED, "run.name=a", f"run.output_dir={Path('outputs').absolute()}"]
    if way.name == "edit":
        clone = Clone(tmp_path / "clone")
        clone.run(*sweep)
        clone.edit(LLAMA_FILE, "return self.norm(x)", "return 0.5 * self.norm(x)")
        (folder,) = Path("outputs/sweeps").absolute().iterdir()
        with FolderLock(jobs_folder(folder)):  # as if a driver were waiting for a free device
            assert "llama-c4 cancel" in clone.run(*sweep, code=2)
        clone.run_queued_jobs(folder)
        environment = json.loads(Path("outputs/a/environment.json").read_text())
        assert environment["git"] == {"commit": clone.git("rev-parse", "HEAD"), "dirty": False}
    else:
        lab.run(*sweep)
        way.write(CHANGED)
        lab.run(*sweep, code=2)
        assert "llama-c4 cancel" in lab.output
        queue.drain()
    assert read_loss(Path("outputs/a")) == read_loss(Path("outputs/reference"))


def test_comparisons(way, lab):
    lab.train("run.name=a", "runtime.seed=1")
    way.write(CHANGED)
    lab.train("run.name=b", "runtime.seed=2")
    assert len(llama_c4.recipes("outputs")) == 2
    lab.run("compare", "outputs", "--noise", "0.01")
    assert "separate recipes" in lab.output and "of llama_c4 (" not in lab.output

    lab.run("evaluate", "outputs/a", ACCEPT)
    assert len(llama_c4.recipes("outputs")) == 1


def test_stored_scores(way, lab):
    lab.train("run.name=baseline")
    way.write(CHANGED)
    lab.train("run.name=changed")
    expected = lab.run("evaluate", "outputs/changed")

    for expression, other_run in ((CHANGED, "outputs/baseline"), (BASELINE, "outputs/changed")):
        way.write(expression)
        before = read_files(other_run)
        for command in (["evaluate"], ["analyse", "analysis.measures=[alignment]"]):
            lab.run(command[0], other_run, *command[1:], code=2)
            assert "code has changed" in lab.output and "Restore it" in lab.output
        assert read_files(other_run) == before

    loss = f"loss {read_loss(Path('outputs/changed')):.4f}"[:-1]
    assert loss in expected and loss in lab.run("evaluate", "outputs/changed", "--trust-code")
    few = ["analysis.noise_samples=1", "analysis.random_samples=1", "analysis.updates=1"]
    lab.run("analyse", "outputs/changed", "analysis.measures=[alignment]", *few, "--trust-code")
    lab.train("run.name=continued", "training.init_from=outputs/changed")
