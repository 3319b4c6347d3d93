"""Copy the package and its config files, so that a test can damage or move them."""

import shutil
from pathlib import Path

from tests.checkout import ROOT


def copy_config_package(folder: Path, *, conf: Path) -> None:
    shutil.copytree(ROOT / "llama_c4", folder / "llama_c4", ignore=shutil.ignore_patterns("conf.py", "sweeps.py"))
    shutil.copytree(ROOT / "conf", conf)
    shutil.copytree(ROOT / "sweeps", conf.parent / "sweeps")
