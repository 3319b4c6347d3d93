"""A fixture that builds the project's wheel."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.checkout import ROOT
from tests.session_folder import lock_session_folder

# hatchling leaves out the files that .gitignore matches.
DATA_FOLDERS = ("conf", "sweeps", "examples")
SOURCES = (".gitignore", "pyproject.toml", "README.md", "LICENSE", *DATA_FOLDERS, "llama_c4", "hydra_plugins")


@pytest.fixture(scope="session")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The wheel, which is built once for all workers. Its sources are in `wheel.parents[1] / "source"`."""
    pytest.importorskip("hatchling", reason="building needs hatchling, one of the development tools")
    with lock_session_folder(tmp_path_factory, "wheel") as folder:
        if not (folder / "out").exists():
            build_wheel(folder)
    (built,) = (folder / "out").iterdir()
    return built


def build_wheel(folder: Path) -> None:
    """Build the wheel into `folder/out`, without a network, from the sdist of a copy of the sources."""
    for name in SOURCES:
        if (ROOT / name).is_dir():
            shutil.copytree(ROOT / name, folder / "source" / name, ignore=shutil.ignore_patterns("__pycache__"))
        else:
            (folder / "source").mkdir(exist_ok=True)
            shutil.copy2(ROOT / name, folder / "source" / name)
    subprocess.run([sys.executable, "-m", "hatchling", "build", "-t", "sdist"], cwd=folder / "source", check=True)
    (sdist,) = (folder / "source/dist").iterdir()
    options = ["--no-deps", "--no-build-isolation", "--no-index", "--quiet", "--wheel-dir", str(folder / "out")]
    command = [sys.executable, "-m", "pip", "wheel", "--no-cache-dir", *options, str(sdist)]
    process = subprocess.run(command, capture_output=True, text=True)
    assert process.returncode == 0, process.stdout + process.stderr
