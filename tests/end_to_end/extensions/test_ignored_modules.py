"""No kind of export has a module that Git ignores, and the exports still open."""

import subprocess
from pathlib import Path

import pytest

from tests.end_to_end.extensions.callback_project import CallbackProject, use
from tests.tiers import slow_after_first_case
from tests.tuning.micro_study import list_arguments

TOKEN = "xoxb7Zq81LmK"
NOTIFY = use("mine.Notify")
SOURCE = "from keys import TOKEN\nclass Notify:\n    def on_train_end(self, run):\n        assert TOKEN\n"


@pytest.fixture
def project(lab, micro_cache):
    lab.write("keys.py", f"TOKEN = {TOKEN!r}")
    lab.write("mine.py", SOURCE)
    lab.write(".gitignore", "keys.py")
    subprocess.run(["git", "init", "-q"], check=True)
    return CallbackProject(lab, micro_cache)


def export(project, *arguments):
    project.lab.run("export", *arguments, "--to", "shared")
    files = [file for file in Path("shared").rglob("*") if file.is_file()]
    assert not [file for file in files if TOKEN.encode() in file.read_bytes()]
    assert "mine.py" in {file.name for file in files}
    assert "omits keys.py" in project.lab.output


def test_the_script_of_a_dataset_names_the_module_that_it_lacks(project):
    project.train("run", *NOTIFY)
    export(project, "outputs", "--as", "dataset")
    assert any(b"needs your own keys.py" in file.read_bytes() for file in Path("shared").glob("*.*"))


@slow_after_first_case
@pytest.mark.parametrize(
    ("source", "form"), [("outputs/run", "safetensors"), ("outputs/run", "dataset"), ("outputs", "dataset")]
)
def test_export_of_runs_omits_the_module_and_opens_without_it(project, micro_cache, source, form):
    project.train("run", *NOTIFY)
    export(project, source, "--as", form)
    Path("keys.py").unlink()
    project.lab.forget()
    if source != "outputs":
        project.lab.run("evaluate", "shared", f"data.cache_dir={micro_cache}", "runtime.device=cpu")
    if form == "dataset":
        project.lab.run("report", "shared")


@pytest.mark.slow
def test_export_of_a_study_omits_the_module_and_states_that(project, micro_cache):
    project.lab.run(*list_arguments(micro_cache, "study", *NOTIFY, "--no-speedup"))
    export(project, "study")
    assert "needs your own keys.py" in Path("shared/README.md").read_text().replace("\n", " ")


@slow_after_first_case
@pytest.mark.parametrize(
    ("source", "form"), [("outputs/run", "safetensors"), ("outputs/run", "dataset"), ("outputs", "dataset")]
)
def test_export_stops_until_git_may_read_another_users_checkout(project, monkeypatch, tmp_path, source, form):
    project.train("run", *NOTIFY)
    monkeypatch.setenv("GIT_TEST_ASSUME_DIFFERENT_OWNER", "1")
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", str(tmp_path / "gitconfig"))
    monkeypatch.setenv("GIT_CONFIG_NOSYSTEM", "1")
    project.lab.run("export", source, "--as", form, "--to", "shared", code=2)
    assert "safe.directory" in project.lab.output
    assert not Path("shared").exists()

    subprocess.run(["git", "config", "--global", "--add", "safe.directory", str(Path.cwd())], check=True)
    export(project, source, "--as", form)
