"""A git clone of the package that a test can edit, and whose commands run in new interpreters."""

import shutil
import subprocess
import sys
from pathlib import Path

from tests.checkout import ROOT

# Leaves the jobs of a detached local launcher in their queue.
_MAIN = """
import sys
from llama_c4.commands.main import main
from llama_c4.launch.local import LocalCluster
LocalCluster.detach = lambda *_: None
sys.exit(main(sys.argv[1:]))
"""


class Clone:
    """A clone with one commit. Its commands run in its root, so they import its package."""

    def __init__(self, path: Path) -> None:
        self.path = path
        for name in ("llama_c4", "conf", "sweeps"):
            shutil.copytree(ROOT / name, path / name)
        shutil.copy(ROOT / ".gitignore", path)
        self.git("init", "-q")
        self.commit()

    def git(self, *arguments: str) -> str:
        settings = ["-c", "user.name=n", "-c", "user.email=e@example.org", "-c", "commit.gpgsign=false"]
        return self._call("git", *settings, *arguments).strip()

    def commit(self) -> None:
        self.git("add", ".")
        self.git("commit", "-q", "-m", "change")

    def edit(self, name: str, old: str, new: str) -> None:
        source = (self.path / name).read_text()
        assert old in source
        (self.path / name).write_text(source.replace(old, new))

    def run(self, *arguments: str, code: int = 0) -> str:
        """Run `llama-c4`, check its exit code, and return its output."""
        return self._call(sys.executable, "-c", _MAIN, *arguments, code=code)

    def run_queued_jobs(self, folder: Path) -> None:
        self._call(sys.executable, "-m", "llama_c4.launch.local", str(folder))

    def _call(self, *command: str, code: int = 0) -> str:
        result = subprocess.run(command, cwd=self.path, capture_output=True, text=True)
        assert result.returncode == code, result.stdout + result.stderr
        return result.stdout + result.stderr
