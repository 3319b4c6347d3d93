"""An observer gets its token from the environment, and no file of a run, a sweep, a study or an export has it."""

from pathlib import Path

import pytest

from llama_c4.run.compose import compose_config
from tests.end_to_end.extensions.callback_project import KEEP_CHECKPOINTS, CallbackProject, find_log_lines, read_column
from tests.launch.slurm.processes import poll
from tests.tuning.micro_study import list_arguments

SOURCE = """
import os
from pathlib import Path

class Client:
    def __init__(self, key: str):
        self.key = key

class Notify:
    count, headers = 0, None

    def __init__(self, hook: str, mirrors: list[str], client, fails=False):
        self.hook, self.mirrors, self.client, self.fails = hook, mirrors, client, fails

    def on_update_end(self, run):
        self.headers = self.headers or {"Authorization": f"Bearer {self.hook}"}
        if self.fails:
            raise OSError(f"no answer from {self.hook.rpartition('/')[2]}")
        token = os.environ["HOOK"]
        assert (self.hook, self.mirrors, self.client.key) == (token, [f"{token}/a"], token)
        assert self.headers == {"Authorization": f"Bearer {token}"}
        self.count += 1
        run.log("count", self.count)

class Saving(Notify):
    def state_dict(self):
        return {"headers": self.headers}

    def load_state_dict(self, state):
        self.headers = state["headers"]

class Hooking(Notify):
    def on_train_start(self, run):
        run.model.register_forward_hook(self.send)

    def send(self, *_):
        raise OSError(f"no answer from {self.hook}")

class Loading(Saving):
    def load_state_dict(self, state):
        raise OSError(f"no answer from {self.hook}")

class Best:
    count, file = 0, None

    def __init__(self, folder: str):
        self.folder = Path(folder)

    def on_update_end(self, run):
        if self.file:
            self.file.unlink()
        self.count += 1
        self.folder.mkdir(exist_ok=True)
        self.file = self.folder / f"{self.count}.pt"
        self.file.touch()
        run.log("count", self.count)
"""
TOKEN, ROTATED = "Zk3PqR9vX2mT", "Hw7LcD4nB8yF"


def notify(value="${oc.env:HOOK}", target="Notify"):
    settings = [f"_target_=mine.{target}", f"hook='{value}'", f"mirrors=['{value}/a']"]
    settings += ["client._target_=mine.Client", f"client.key='{value}'"]
    return [f"+callbacks.mine.{setting}" for setting in settings]


@pytest.fixture
def project(lab, micro_cache, monkeypatch):
    lab.write("mine.py", SOURCE)
    monkeypatch.setenv("HOOK", f"https://chat.invalid/{TOKEN}")
    return CallbackProject(lab, micro_cache)


def list_leaks():
    files = [file for file in Path().rglob("*") if file.is_file()]
    return [file for file in files if any(token.encode() in file.read_bytes() for token in (TOKEN, ROTATED))]


def test_branch_continues_an_observer_if_it_repeats_the_references(project):
    parent = project.train("parent", *notify(), KEEP_CHECKPOINTS)
    assert not compose_config([f"training.init_from={parent}"]).callbacks
    without_hook = [override for override in notify() if ".hook=" not in override]
    project.branch("child", parent, *without_hook, code=2)
    assert "callbacks.mine.hook=" in project.lab.output
    assert read_column(project.branch("child", parent, *notify()), "count")[-1] == 8
    assert not list_leaks()


def test_observer_resumes_after_it_has_created_the_folder_that_a_variable_names(project, monkeypatch):
    monkeypatch.setenv("FOLDER", "best_models")
    overrides = ["+callbacks.mine._target_=mine.Best", "+callbacks.mine.folder=${oc.env:FOLDER}"]
    assert read_column(project.train_in_parts("run", *overrides), "count") == list(range(1, 9))
    assert list(Path("best_models").iterdir()) == [Path("best_models/8.pt")]


def test_error_of_a_hook_does_not_quote_the_token(project):
    folder = project.train("run", *notify(target="Hooking"), code=1)
    assert find_log_lines(folder, "OSError: no answer from")
    assert not list_leaks()


@pytest.mark.slow
def test_error_of_load_state_dict_does_not_quote_the_token(project):
    folder = project.train_in_parts("run", *notify(target="Loading"))
    assert find_log_lines(folder, "OSError: no answer from")
    assert not list_leaks()


@pytest.mark.slow
@pytest.mark.parametrize("target", ["Notify", "Saving"])
def test_run_resumes_with_a_rotated_token_and_stores_neither(project, target, monkeypatch):
    project.stop("run", *notify(target=target))
    assert not list_leaks()
    monkeypatch.delenv("HOOK")
    project.lab.run("resume", "outputs/run", code=2)
    assert "Export HOOK" in project.lab.output

    monkeypatch.setenv("HOOK", f"https://chat.invalid/{ROTATED}")
    project.lab.run("resume", "outputs/run")
    assert read_column(project.folder("run"), "count") == list(range(1, 9))
    for form in ("transformers", "safetensors", "dataset"):
        project.lab.run("export", "outputs/run", "--as", form, "--to", form)
    assert not list_leaks()


def test_run_that_has_stored_its_token_resumes_with_its_observers_memory(project):
    project.stop("run", *notify(f"https://chat.invalid/{TOKEN}"))
    assert read_column(project.train("run", *notify()), "count") == list(range(1, 9))


@pytest.mark.slow
def test_error_of_an_observer_does_not_quote_the_token(project):
    folder = project.train("run", *notify(), "+callbacks.mine.fails=true", code=1)
    assert find_log_lines(folder, "OSError: no answer from <part of $HOOK>")
    assert not list_leaks()


@pytest.mark.slow
def test_training_callback_with_a_token_is_refused_before_anything_is_written(project):
    for command in (["train"], ["train", "-m", "runtime.seed=1,2"], ["tune", "runtime.seed=1,2"]):
        project.lab.run(*command, *project.lab.base, *notify(), "+callbacks.mine.affects_training=true", code=2)
        assert "callbacks.mine.hook=${oc.env:HOOK}: " in project.lab.output
    assert not list_leaks()


@pytest.mark.slow
def test_sweep_with_offline_wandb_stores_no_token_and_repeats_with_another(project, monkeypatch):
    monkeypatch.setenv("WANDB_MODE", "offline")
    sweep = ["-m", *notify("${vars.hook}"), "+vars.hook=${oc.env:HOOK}", "runtime.seed=1,2", "logger=wandb"]
    base = [word for word in project.lab.base if word != "logger=none"]
    project.lab.run("train", *base, *sweep)
    assert list(Path().rglob("*.wandb"))
    monkeypatch.setenv("HOOK", f"https://chat.invalid/{ROTATED}")
    project.lab.run("train", *base, *sweep)
    project.lab.run("export", "outputs", "--as", "dataset", "--to", "tables")
    assert not list_leaks()


@pytest.mark.slow
def test_study_stores_no_token_and_grows_with_another(project, micro_cache, monkeypatch):
    study = list_arguments(micro_cache, "study", *notify(), "lr_schedule=cosine,constant", "--no-speedup")
    project.lab.run(*study)
    monkeypatch.setenv("HOOK", f"https://chat.invalid/{ROTATED}")
    project.lab.run(*(word.replace("seed=1,2", "seed=1,2,3") for word in study))
    project.lab.run("export", "study", "--to", "handover")
    assert not list_leaks()


@pytest.mark.slow
@pytest.mark.slurm
@pytest.mark.timeout(600)
def test_job_on_slurm_gets_the_token_and_its_folder_lacks_it(slurm, project):
    launcher = ["hydra/launcher=submitit_slurm", "hydra.launcher.cpus_per_task=1"]
    project.lab.run("train", "-m", *project.lab.base, *notify(), "runtime.seed=1", *launcher)
    assert poll(500, lambda: not slurm.run("squeue", "--noheader").stdout)
    (result,) = Path().rglob("metrics.jsonl")
    assert read_column(result.parent, "count") == list(range(1, 9))
    assert not list_leaks()
