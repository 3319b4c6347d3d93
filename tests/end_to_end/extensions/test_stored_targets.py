"""A stored config calls no arbitrary function. Here, such a call would create the folder `marker`."""

import shlex
import shutil
from pathlib import Path

import pytest

from llama_c4.config.errors import ConfigError
from llama_c4.config.stored import load_config, restore_config
from llama_c4.config.yaml_io import read_tree, write_tree
from llama_c4.run.stored_targets import check_stored_targets
from tests.end_to_end.extensions.lab import Lab

RUN = "outputs/a"
MARKER = Path("marker")
MKDIR = {"class_path": "os.mkdir", "init_args": {"path": "marker"}}
CODE = """
import os, signal
from os import mkdir
class Stop:
    def on_update_end(self, run):
        if run.step == 2 and not run.is_resumed:
            os.kill(os.getpid(), signal.SIGTERM)
def schedule(step):
    return 1.0
"""


def stop_run(lab: Lab, *overrides: str) -> None:
    lab.write("lab_stop.py", CODE)
    lab.train("run.name=a", "+callbacks.c._target_=lab_stop.Stop", *overrides, code=75)


def test_commands_call_a_stored_function_only_on_request(lab: Lab) -> None:
    stop_run(lab)
    file = Path(RUN, "config.yaml")
    tree = read_tree(file)
    tree["callbacks"]["c"] |= MKDIR
    file.write_text(write_tree(tree))
    commands = [("preflight", "--config-path"), ("train", "--config-path"), ("train", "--resume"), ("resume",)]
    for command in commands:
        lab.run(*command, RUN, code=2)
        assert "callbacks.c.class_path=os.mkdir" in lab.output and not MARKER.exists()
    lab.run("resume", RUN, "--trust-code", code=2)  # the result is not a callback
    assert MARKER.is_dir()


@pytest.mark.slow
def test_the_printed_override_resumes_and_repeats_the_same_recipe(lab: Lab) -> None:
    stop_run(lab, "+model.act._target_=torch.nn.functional.gelu", "+model.act._partial_=true")
    lab.run("resume", RUN, code=2)
    (override,) = shlex.split(lab.output.partition("add the override ")[2].strip().removesuffix("."))
    lab.run("resume", RUN, override)
    lab.run("train", "--config-path", RUN, override, "run.output_dir=again", code=75)
    assert load_config("again/a").model == load_config(RUN).model


@pytest.mark.slow
def test_each_section_takes_its_own_kind(lab: Lab) -> None:
    stop_run(lab, "optim._target_=lab_optim.Plain")
    lab.write(f"{RUN}/planted.py", "import os\nos.mkdir('marker')\nclass Net: ...")
    allowed = {
        "model": ["lab_model.make", "torch.nn.Linear", "llama_c4.model.llama.Llama"],
        "optim": ["torch.optim.Adagrad"],
        "lr_schedule": ["lab_stop.schedule", "torch.optim.lr_scheduler.StepLR"],
        "argument": ["torch.nn.GELU", "torch.optim.AdamW", "torch.optim.lr_scheduler.StepLR", "lab_model.Options"],
    }
    arbitrary = ["os.mkdir", "torch.os.mkdir", "lab_stop.mkdir", "lab_stop.os.mkdir", "outputs.a.planted.Net"]
    rejected = {
        "model": [*arbitrary, "torch.optim.Adagrad"],
        "optim": ["torch.nn.Linear"],
        "lr_schedule": ["torch.nn.functional.gelu"],
        "argument": [*arbitrary, "torch.Tensor"],
    }

    def check(section: str, path: str) -> None:
        tree = read_tree(Path(RUN, "config.yaml"))
        if section == "argument":
            tree["model"]["init_args"] = {"act": [{"_target_": path}]}
        elif section == "lr_schedule":
            tree[section] = {"name": "custom", "class_path": path, "init_args": {}}
        else:
            tree[section]["class_path"] = path
        check_stored_targets(restore_config(tree))

    for section in allowed:
        for path in allowed[section]:
            check(section, path)
        for path in rejected[section]:
            with pytest.raises(ConfigError, match=f"_target_={path}"):
                check(section, path)
    assert not MARKER.exists()


@pytest.mark.slow
@pytest.mark.usefixtures("blank_figures")
@pytest.mark.parametrize("kind", ["campaign", "tune"])
def test_submitted_work_is_checked_only_in_another_place(lab: Lab, kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LAB_TOKEN", "s3cr3t")
    settings = [*lab.base, "+model.act._target_=torch.nn.functional.gelu", "+model.act._partial_=true"]
    stages = {"first": {"axes": {"model.width": [4]}}}
    lab.write("plan.yaml", write_tree({"name": "c", "overrides": settings, "seeds": [0], "stages": stages}))
    search = ["optim=adamw,sgd", "optim.lr=0.01", "--search=optim.lr=0.01:0.02", "--no-speedup"]
    arguments = ["plan.yaml"] if kind == "campaign" else [*settings, *search]
    lab.run(kind, *arguments, "hydra/launcher=debug", "hydra.job.env_copy=[LAB_TOKEN]", "--folder=mine")
    shutil.rmtree(next(Path("mine").rglob("result.json")).parent)
    lab.run("resume", "mine")
    env_files = list(Path("mine").rglob(".env_copy.json"))
    assert env_files and not any("s3cr3t" in file.read_text() for file in env_files)

    shutil.copytree("mine", "theirs")
    lab.run("resume", "theirs", code=2)
    assert "torch.nn.functional.gelu" in lab.output and "--trust-code" in lab.output
    lab.run("resume", "theirs", "--trust-code")
