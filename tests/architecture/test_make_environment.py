"""make recovers from a failed or unsuitable .venv, and never deletes installed packages. Old versions are named."""

import ast
import os
import re
import shutil
import subprocess
import sys
import tomllib
from itertools import chain
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.checkout import ROOT

pytestmark = pytest.mark.skipif(shutil.which("make") is None, reason="needs make")

TOO_OLD = "sys.version_info = (3, 14, 8)"
NO_ENSUREPIP = "sys.modules['ensurepip'] = None"
PACKAGE = Path("lib/python3/site-packages/torch-2.0.dist-info")


@pytest.fixture(autouse=True)
def _checkout(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("Makefile", "pyproject.toml", "constraints.txt"):
        shutil.copy(ROOT / name, tmp_path)
    (tmp_path / "scripts").symlink_to(ROOT / "scripts")
    monkeypatch.chdir(tmp_path)


def write_python(path: str, startup: str = "") -> str:
    """Write an interpreter that first runs the code `startup`. Its environments get no pip, which takes seconds."""
    file = Path(path).absolute()
    modules = file.with_name(f"{file.name}-modules")
    modules.mkdir(parents=True)
    (modules / "sitecustomize.py").write_text(f"import sys\n{startup}\n")
    (modules / "pip.py").touch()
    lines = [
        "#!/bin/sh",
        'if [ "$2" = venv ]; then set -- "$@" --without-pip; fi',
        f'PYTHONPATH="{modules}" exec "{sys.executable}" "$@"',
    ]
    file.write_text("\n".join(lines))
    file.chmod(0o755)
    return str(file)


def install(python: str) -> subprocess.CompletedProcess[str]:
    """Run the installation of `make demo` and `make test`, without its calls of pip."""
    command = ["make", ".venv/.installed", f"PYTHON={python}", "PIP=true"]
    return subprocess.run(command, env=os.environ | {"MAKEFLAGS": ""}, capture_output=True, text=True)


@pytest.mark.parametrize(
    ("startup", "expected"),
    [
        (TOO_OLD, "3.15 or newer, but found Python 3.14"),
        (NO_ENSUREPIP, f"apt install python3.{sys.version_info.minor}-venv"),
    ],
)
def test_unsuitable_python_is_named_and_creates_nothing(startup: str, expected: str) -> None:
    result = install(write_python("python", startup))
    assert result.returncode != 0 and expected in result.stderr
    assert not Path(".venv").exists()


@pytest.mark.parametrize("startup", [TOO_OLD, "sys.modules['pip'] = None"])
def test_failed_environment_is_replaced(startup: str) -> None:
    write_python(".venv/bin/python", startup)
    assert install(write_python("python")).returncode == 0
    assert Path(".venv/pyvenv.cfg").exists() and Path(".venv/bin/python").is_symlink()


@pytest.mark.parametrize(("startup", "is_used"), [("", True), (TOO_OLD, False), ("import os; os._exit(127)", False)])
def test_environment_with_packages_is_kept(startup: str, is_used: bool) -> None:
    write_python(".venv/bin/python", startup)
    (".venv" / PACKAGE).mkdir(parents=True)
    result = install("no-such-python" if is_used else write_python("python"))
    assert (result.returncode == 0) is is_used and ("make clean" in result.stderr) is not is_used
    assert (".venv" / PACKAGE).exists()


def test_environment_whose_interpreter_is_gone_is_moved_aside() -> None:
    (".venv" / PACKAGE).mkdir(parents=True)
    Path(".venv/bin").mkdir()
    Path(".venv/bin/python").symlink_to("uninstalled")
    Path(".venv/.installed").touch()
    result = install(write_python("python"))
    (kept,) = Path().glob(".venv.old-*")
    assert result.returncode == 0 and kept.name in result.stderr
    assert (kept / PACKAGE).exists() and Path(".venv/bin/python").exists()


@pytest.mark.parametrize("is_moved", [False, True])
def test_project_is_installed_again_in_a_moved_or_copied_checkout(is_moved: bool) -> None:
    python = write_python(".venv/bin/python")
    first_python = "/old/checkout/.venv/bin/python" if is_moved else python
    Path(".venv/bin/llama-c4").write_text(f"#!{first_python}\n")
    Path(".venv/.installed").touch()
    result = install("no-such-python")
    assert result.returncode == 0 and ("-e ." in result.stdout) is is_moved


@pytest.mark.slow
def test_working_environment_without_pip_gets_it() -> None:
    pytest.importorskip("ensurepip")
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", ".venv"], check=True)
    (".venv" / PACKAGE).mkdir(parents=True)
    assert install("no-such-python").returncode == 0
    assert Path(".venv/bin/pip").exists() and (".venv" / PACKAGE).exists()


@pytest.mark.parametrize("arguments", [["train.py"], ["-m", "llama_c4"], ["-c", "import llama_c4.api"]])
def test_older_python_gets_one_message(arguments: list[str]) -> None:
    command = [write_python("python", TOO_OLD), *arguments]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    (message,) = result.stderr.splitlines()
    assert result.returncode == 2 and "Python 3.15" in message and "Python 3.14" in message


@pytest.mark.parametrize("file", ["train.py", "llama_c4/__init__.py", "llama_c4/runtime/platform_check.py"])
def test_older_python_can_parse_the_files_before_that_message(file: str) -> None:
    assert ast.parse((ROOT / file).read_text(), feature_version=(3, 6)).body


def test_all_files_require_the_same_versions() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    assert project["requires-python"] == ">=" + (ROOT / ".python-version").read_text().strip()

    pins = {}
    for name, version in re.findall(r"(?m)^(\S+)==(\S+)$", (ROOT / "constraints.txt").read_text()):
        pins[canonicalize_name(name)] = version
    for text in chain(project["dependencies"], *project["optional-dependencies"].values()):
        requirement = Requirement(text)
        if requirement.name != project["name"]:
            lower_bounds = [bound.version for bound in requirement.specifier if bound.operator == ">="]
            assert lower_bounds == [pins[canonicalize_name(requirement.name)]], text
