"""A file that the package does not ship is a module of the user. It counts for the runs that can import it."""

import json
import sys

import pytest

from tests.checkout import ROOT
from tests.clone import Clone
from tests.micro_run import micro_overrides
from tests.tuning.micro_study import list_arguments

pytestmark = pytest.mark.slow

MINE = "llama_c4/optim/mine.py"
IDEA = "llama_c4/idea.py"
MUON = "llama_c4/optim/muon.py"
LLAMA = "llama_c4/model/llama.py"
TARGET = "llama_c4.optim.mine.Mine"
TRAINING = "llama_c4's training"
MODELS = "llama_c4's models"

# Name → the text that is appended to some files, and the files that count for each target.
CASES = {
    "unused": ({IDEA: "", "llama_c4/model/mine.py": "", "llama_c4/data/sources/mine.py": ""}, {}),
    "target": ({MINE: "", IDEA: ""}, {TARGET: [MINE]}),
    "outside the tracked folders": ({IDEA: ""}, {"llama_c4.idea.Idea": [IDEA]}),
    "imports": (
        {MINE: "from . import muon\nfrom .. import idea", IDEA: "import helper", "helper.py": ""},
        {TARGET: ["helper.py", IDEA, MINE]},
    ),
    "computed import": (
        {"pick.py": "import_module(f'llama_c4.optim.{name}')", MINE: "", IDEA: ""},
        {"pick.build": [MINE, "pick.py"]},
    ),
    "edit that imports it": (
        {MUON: "from . import mine", MINE: "import llama_c4.idea", IDEA: ""},
        {TRAINING: [IDEA, MINE, MUON]},
    ),
    "edit that names it": ({MUON: f"PATH = '{TARGET}'", MINE: ""}, {TRAINING: [MINE, MUON]}),
    "unrelated edit": ({MUON: "X = 1", MINE: ""}, {TRAINING: [MUON]}),
    "Llama imports it": ({LLAMA: "import llama_c4.idea", IDEA: ""}, {MODELS: [IDEA]}),
    "report imports it": ({"llama_c4/results/document.py": "import llama_c4.idea", IDEA: ""}, {}),
    "run's builder imports it": (
        {"llama_c4/run/train.py": "from llama_c4.optim import (\n    muon,\n    mine,\n)", MINE: "", IDEA: ""},
        {TRAINING: [MINE, "llama_c4/run/train.py"]},
    ),
    "package replaces a module": (
        {"llama_c4/optim/muon/__init__.py": ""},
        {TRAINING: ["llama_c4/optim/muon/__init__.py"]},
    ),
}
LIST_FILES = """
import json, os, sys
from pathlib import Path
from llama_c4.runtime.code_version import hash_package
from llama_c4.runtime.user_code.snapshot import take_snapshot

for name, (texts, targets) in json.loads(sys.argv[1]).items():
    originals = {Path(file): Path(file).read_text() if Path(file).exists() else None for file in texts}
    for file, original in originals.items():
        file.parent.mkdir(exist_ok=True)
        file.write_text(f"{original or ''}{texts[str(file)]}\\n")
    if os.fork() == 0:
        files = {target: list(take_snapshot(target).files) for target in {*targets, *sys.argv[2:]}}
        print(json.dumps([name, files, hash_package()]), flush=True)
        os._exit(0)
    os.wait()
    for file, original in originals.items():
        if original is None:
            file.unlink()
        else:
            file.write_text(original)
"""


def test_new_file_counts_for_the_code_that_can_import_it(tmp_path):
    cases = json.dumps({"none": ({}, {})} | CASES)
    output = Clone(tmp_path)._call(sys.executable, "-c", LIST_FILES, cases, TRAINING, MODELS)
    results = {name: (files, package_hash) for name, files, package_hash in map(json.loads, output.splitlines())}
    for name, (_, expected) in CASES.items():
        assert results[name][0] == {TRAINING: [], MODELS: []} | expected, name
    assert results["none"][1] == results["unused"][1] != results["unrelated edit"][1]


OPTIMIZER = """
import torch

class Mine(torch.optim.SGD):
    def __init__(self, params, lr):
        super().__init__(params, lr, momentum=0.5)
"""


def read_results(folder):
    return {file: file.stat().st_mtime_ns for file in folder.rglob("result.json")}


@pytest.mark.parametrize("command", ["sweep", pytest.param("study", marks=pytest.mark.release)])
def test_edit_of_a_new_optimizer_retrains_only_its_runs(command, micro_cache, tmp_path):
    clone = Clone(tmp_path / "clone")
    (clone.path / MINE).write_text(OPTIMIZER)
    runs = tmp_path / "runs"
    if command == "sweep":
        settings = [text for text in micro_overrides(micro_cache, runs) if not text.startswith("run.")]
        arguments = ["train", "-m", *settings, f"optim._target_=null,{TARGET}", f"run.output_dir={runs}"]
    else:
        arms = ["--arm", "adamw=optim=adamw", "--arm", f"mine=optim._target_={TARGET} optim.weight_decay=0"]
        arguments = list_arguments(micro_cache, runs, *arms, "--search", "optim.lr=0.01:0.04", "--no-speedup")
    clone.run(*arguments)
    before = read_results(runs)

    clone.edit(MINE, "0.5", "0.9")
    clone.run(*arguments, "run.code_change=restart")
    after = read_results(runs)
    is_mine = {file: TARGET in (file.parent / "config.yaml").read_text() for file in after}
    assert {file for file in before if after.get(file) == before[file]} == {file for file in after if not is_mine[file]}
    assert set(is_mine.values()) == {True, False}


CALLBACK = """
import llama_c4

UPDATES = []

class Count(llama_c4.Callback):
    def on_update_end(self, run):
        UPDATES.append(1)

def fail():
    raise ValueError("mistake")
"""
RESUME = """
import sys
import llama_c4
from llama_c4 import idea
from llama_c4.config.instantiate import describe_exception
from llama_c4.run.train import run_training
from tests.end_to_end.runs import StopAt

def count(*overrides, **options):
    idea.UPDATES.clear()
    run_training(llama_c4.compose(*sys.argv[1:], *overrides), **options)
    return len(idea.UPDATES)

whole = count("run.name=whole")
assert 0 < count(stop=StopAt(5)) < whole == count()
try:
    idea.fail()
except ValueError as error:
    print(describe_exception(error))
"""


def test_callback_in_a_new_file_keeps_its_modules_data_and_errors_name_its_line(micro_cache, tmp_path):
    clone = Clone(tmp_path / "clone")
    (clone.path / IDEA).write_text(CALLBACK)
    (clone.path / "tests").symlink_to(ROOT / "tests")
    callback = "+callbacks.count._target_=llama_c4.idea.Count"
    output = clone._call(sys.executable, "-c", RESUME, *micro_overrides(micro_cache, tmp_path / "runs"), callback)
    assert "ValueError: mistake (idea.py, line 11)" in output
