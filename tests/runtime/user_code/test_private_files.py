"""An export omits a module that Git ignores, unless Git ignores its whole import root."""

import subprocess
from pathlib import Path

import pytest

from llama_c4.config.errors import ConfigError
from llama_c4.runtime.user_code.private_files import is_private
from tests.user_project import open_project

RUN = Path("outputs/run")


@pytest.fixture
def project(tmp_path):
    with open_project(tmp_path / "project") as project:
        for file in ("keys.py", "vault/__init__.py", "vault/keys.py", "public.py"):
            project.write(file, "")
        yield project


def start_git(folder, ignored):
    subprocess.run(["git", "init", "-q", folder], check=True)
    Path(folder, ".gitignore").write_text(ignored)


@pytest.mark.parametrize("file", ["keys.py", "vault/keys.py", "deleted/keys.py"])
def test_ignored_module_is_private_and_named_once(project, file, caplog):
    start_git(".", "keys.py")
    assert is_private(file, RUN) and is_private(file, RUN)
    assert not is_private("public.py", RUN)
    assert caplog.text.count(f"omits {file}") == 1


def test_export_from_another_directory_finds_the_project_above_the_run(project, tmp_path):
    other = tmp_path / "other"  # which is not on the import path
    start_git(other, "keys.py")
    (other / "keys.py").touch()
    assert is_private("keys.py", other / RUN)


def test_module_that_was_added_by_force_is_exported(project):
    start_git(".", "keys.py")
    subprocess.run(["git", "add", "--force", "keys.py"], check=True)
    assert not is_private("keys.py", RUN)


@pytest.mark.parametrize("everything", ["*", "/*", "*.py"])
def test_module_outside_an_allowlist_is_private(project, everything):
    start_git(".", f"{everything}\n!public.py")
    assert is_private("keys.py", RUN) and not is_private("public.py", RUN)


def test_module_in_a_submodule_is_private(project):
    start_git(".", "")
    start_git("vault", "keys.py")
    subprocess.run(["git", "update-index", "--add", "--cacheinfo", f"160000,{'1' * 40},vault"], check=True)
    assert is_private("vault/keys.py", RUN) and not is_private("vault/__init__.py", RUN)


@pytest.mark.parametrize(("own_rule", "targets_rule"), [("", "keys.py"), ("linked", "")])
def test_module_beyond_a_symbolic_link_is_private(project, tmp_path, own_rule, targets_rule):
    start_git(".", own_rule)
    start_git(tmp_path / "library", targets_rule)
    (tmp_path / "library/keys.py").touch()
    Path("linked").symlink_to(tmp_path / "library")
    assert is_private("linked/keys.py", RUN)


def test_module_that_was_added_by_force_to_an_ignored_folder_is_exported(project):
    start_git(".", "vault/")
    subprocess.run(["git", "add", "--force", "vault/__init__.py"], check=True)
    assert is_private("vault/keys.py", RUN) and not is_private("vault/__init__.py", RUN)


def test_link_to_an_ignored_file_is_private(project):
    start_git(".", "vault/")
    Path("linked.py").symlink_to("vault/keys.py")
    assert is_private("linked.py", RUN)


def test_module_that_a_repository_ignores_below_an_ignored_import_root_is_private(project):
    start_git("..", "*")
    assert not is_private("vault/__init__.py", RUN)
    start_git("vault", "keys.py")
    assert is_private("vault/keys.py", RUN)


@pytest.mark.parametrize(("rule", "inner_rule"), [("keys.py\n__init__.py", None), ("vault/*", None), ("", "*")])
def test_module_in_a_folder_without_a_kept_file_is_private(project, rule, inner_rule):
    start_git(".", rule)
    if inner_rule is not None:
        Path("vault/.gitignore").write_text(inner_rule)
    assert is_private("vault/keys.py", RUN)


def test_module_in_a_link_to_an_ignored_folder_is_private(project):
    start_git(".", "vault/")
    Path("linked").symlink_to("vault")
    assert is_private("linked/keys.py", RUN)


def test_links_and_packages_of_an_ignored_import_root_are_exported(project):
    start_git("..", "project/")
    Path("linked.py").symlink_to("vault/keys.py")
    assert not is_private("linked.py", RUN) and not is_private("vault/keys.py", RUN)


@pytest.mark.parametrize("exists", [True, False])
def test_link_out_of_an_ignored_import_root_to_an_ignored_file_is_private(project, exists):
    start_git("..", "project/\nsecret.py")
    if exists:
        Path("../secret.py").touch()
    Path("linked.py").symlink_to("../secret.py")
    assert is_private("linked.py", RUN)


def test_module_of_an_ignored_import_root_is_exported(project):
    start_git("..", "project/")
    assert not is_private("keys.py", RUN)


@pytest.mark.parametrize("has_program", [True, False])
def test_module_is_exported_without_git(project, has_program, monkeypatch):
    Path(".gitignore").write_text("keys.py")
    if not has_program:
        start_git(".", "keys.py")
        monkeypatch.setenv("PATH", "")
    assert not is_private("keys.py", RUN)


@pytest.mark.parametrize("options", [[], ["--separate-git-dir", "../repository"]], ids=["folder", "file"])
def test_a_checkout_that_git_refuses_to_read_is_an_error(project, options, monkeypatch):
    subprocess.run(["git", "init", "-q", *options], check=True)
    monkeypatch.setenv("GIT_TEST_ASSUME_DIFFERENT_OWNER", "1")
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", "/dev/null")
    monkeypatch.setenv("GIT_CONFIG_NOSYSTEM", "1")
    with pytest.raises(ConfigError, match=r"keys\.py.*safe\.directory"):
        is_private("keys.py", RUN)
