"""An author's clone hands a study over to a coauthor's installed package."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.checkout import ROOT
from tests.clone import Clone
from tests.data.small_corpus import write_corpus
from tests.exports import list_leaks
from tests.micro_run import SHAPE

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

CALLBACK = """
import pathlib
from matplotlib.figure import Figure
class Draw:
    def __init__(self, title_file):
        self.title = pathlib.Path(title_file).read_text()
    def on_train_end(self, run):
        figure = Figure(figsize=(1, 1))
        figure.suptitle(self.title)
        run.log("picture", figure)
"""
FIGURES = ("", "--x optim.lr", "--x tokens", "--x flops --y grad_norm", "--x lr --hue optim", "--arms signsgd,adamw")


def read_losses(study):
    """Name each run without its identity, which includes the tokenizer's path."""
    files = sorted(study.glob("confirm/*/*/result.json"))
    return {file.parent.name.rpartition("-")[0]: json.loads(file.read_text())["loss"] for file in files}


def test_installed_package_reads_and_repeats_the_study_of_a_clone(wheel, tmp_path):
    home = tmp_path / "home_of_alice"
    clone = Clone(home / "clone")
    shutil.copy(ROOT / "examples/signsgd.py", clone.path)
    (clone.path / "conf/optim/signsgd.yaml").write_text("_target_: signsgd.SignSGD\nlr: 0.01\nweight_decay: 0.05\n")
    (clone.path / "draw.py").write_text(CALLBACK)
    (home / "title.txt").write_text("norms")
    corpus = write_corpus(home / "corpus", documents=60)
    settings = [*SHAPE, "model.vocab_size=320", "data=c4_files", f"data.files={corpus.files}"]
    settings += [f"data.tokenizer={corpus.tokenizer}", "data.tokenizer_revision=null", "data.prepare_processes=1"]
    settings += ["training.total_tokens=1024", "training.batch_tokens=128", "lr_schedule.warmup_steps=1"]
    settings += ["evaluation.subset_blocks=4", "runtime=cpu", "runtime.threads=1", "logging.log_every=2"]
    settings += ["logger=wandb", "logging.wandb.mode=offline", "logging.wandb.entity=lab_of_alice"]
    settings += ["+callbacks.draw._target_=draw.Draw", f"+callbacks.draw.title_file={home}/title.txt"]
    design = ["model.hidden_size=8,16", "optim=adamw,signsgd", "runtime.seed=1,2", "optim.lr=0.01", "--no-speedup"]
    clone.run("prepare", *settings)
    clone.run("tune", *settings, *design, "--search", "optim.lr=0.005:0.02", "--folder", "study")
    printed = clone.run("export", "study", "--to", str(tmp_path / "other/handover"))

    def describe(run, study):
        outputs = [run("report", study, "--json"), run("report", study, "--format", "latex")]
        for options in FIGURES:
            run("plot", study, *options.split(), "--out", str(tmp_path / "figure.png"))
            outputs.append((tmp_path / "figure.png").read_bytes())
        return outputs

    expected = describe(clone.run, "study")
    losses = read_losses(clone.path / "study")
    other = tmp_path / "other"
    shutil.move(home / "corpus", other)
    shutil.move(home / "title.txt", other)
    shutil.rmtree(home)
    assert list_leaks(other / "handover", "of_alice", str(tmp_path)) == []
    assert len(list(other.glob("handover/confirm/*/*/figures/draw-picture-*.png"))) == len(losses) == 8

    shutil.unpack_archive(wheel, tmp_path / "site", "zip")
    environment = os.environ | {"PYTHONPATH": str(tmp_path / "site")}
    environment["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"

    def run_installed(*command):
        result = subprocess.run(command, cwd=other, env=environment, capture_output=True, text=True)
        assert result.returncode == 0, result.stderr
        return result.stdout + result.stderr

    assert describe(lambda *arguments: run_installed("llama-c4", *arguments), "handover") == expected
    command = printed.splitlines()[-1]
    command = command.replace("DATA_FILES=PATH", "DATA_FILES=" + str(corpus.files).removeprefix(f"{home}/"))
    command = command.replace("CALLBACKS_DRAW_TITLE_FILE=PATH", "CALLBACKS_DRAW_TITLE_FILE=title.txt")
    run_installed("sh", "-c", command)
    (repeated,) = other.glob("outputs/*/study")
    assert read_losses(repeated) == losses
    run_installed("sh", "-c", f"{command} logging.progress=off")  # the config files give the same recipes
    assert read_losses(repeated) == losses
    assert json.loads((repeated / "comparison.json").read_text())["corrections"] == []
