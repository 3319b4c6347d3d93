"""`llama-c4 examples` copies the examples and never overwrites a file."""

import re
import shlex
from pathlib import Path

import pytest

import llama_c4
from llama_c4.commands.main import main
from tests.checkout import ROOT


@pytest.fixture(autouse=True)
def _empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def list_files(folder: Path) -> dict[Path, bytes]:
    files = (path for path in folder.rglob("*") if path.is_file() and "__pycache__" not in path.parts)
    return {path.relative_to(folder): path.read_bytes() for path in files}


@pytest.mark.slow
def test_all_examples_are_copied_and_the_printed_commands_compose(capsys, monkeypatch):
    assert main(["examples", "my ideas/first"]) == 0
    assert list_files(Path("my ideas/first")) == list_files(ROOT / "examples")
    change_folder, prepare, tune = map(shlex.split, capsys.readouterr().out.splitlines()[-3:])
    monkeypatch.chdir(change_folder[1])
    assert (prepare[1], tune[1]) == ("prepare", "tune")
    *shared, arms, _, _ = tune[2:]
    assert shared == [*prepare[2:], "model=19k"]
    baseline, example = arms.removeprefix("optim=").split(",")
    assert baseline == "adamw" and llama_c4.compose(*shared, f"optim={example}").optim.custom_class


@pytest.mark.slow
def test_the_readme_shows_the_example_files_and_the_printed_commands(capsys):
    readme = (ROOT / "README.md").read_text()
    ((name, text),) = re.findall(r"^```yaml\n# (\S+)\n(.*?)^```", readme, re.MULTILINE | re.DOTALL)
    assert (ROOT / "examples" / name).read_text().endswith(text)

    assert main(["examples"]) == 0
    for command in capsys.readouterr().out.splitlines()[-2:]:
        assert f"\n{command.strip()}\n" in readme


def test_edited_files_and_links_are_kept(capsys):
    Path("lion.py").write_text("# mine")
    Path("gpt2.py").symlink_to("elsewhere.py")
    assert main(["examples"]) == 0
    assert Path("lion.py").read_text() == "# mine" and Path("gpt2.py").is_symlink() and Path("z_loss.py").is_file()
    assert "lion.py (differs" in capsys.readouterr().out
    assert main(["examples"]) == 0
    assert "copied" not in capsys.readouterr().out


def test_the_built_in_conf_folder_is_not_changed(capsys):
    Path("conf").symlink_to(ROOT / "conf")
    assert main(["examples"]) == 2
    assert "built-in" in capsys.readouterr().err and not Path("lion.py").exists()


def test_a_file_as_the_folder_is_reported(capsys):
    Path("notes").write_text("text")
    assert main(["examples", "notes"]) == 1
    assert "cannot be written" in capsys.readouterr().err
