"""Another Unix user reads, copies and continues a study whose config directory is in its owner's closed home."""

import os
import shutil
import stat
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from llama_c4.commands.main import main
from llama_c4.config.composition import hydra_compose
from llama_c4.config.conf_files import TUNED_CONFIG_NAME, conf_dir, find_choice_file, list_tuned_paths
from tests.checkout import ROOT
from tests.command_line import quiet_environment
from tests.micro_run import BUDGET, DATA, SHAPE
from tests.tuning.micro_study import read_losses
from tests.warm_start import WarmStart

pytestmark = [pytest.mark.slow, pytest.mark.skipif(os.geteuid() != 0, reason="needs root, to act as another user")]

OWNER = 0
COLLEAGUE = 54321
"""A user ID without an account. It is also the ID of the group that both users are in."""
EXPERIMENT = "# @package _global_\noptim:\n  weight_decay: 0.05\n"
CONTINUE = ["--config-dir=conf", "training.stop_after_minutes=null"]


def call_as(user: int, function: Callable[..., int], *args: object) -> int:
    """Call a function as a member of the group, with a umask that lets the group write."""
    hydra_compose._merge_cache = {}  # the session's folder of merges is private
    os.setgroups([])
    os.setgid(COLLEAGUE)
    os.setuid(user)
    os.umask(0o002)
    return function(*args)


def copy_folder(source: str, target: str) -> int:
    shutil.copytree(source, target)
    return 0


class Group:
    """A folder that the group can write to. `home` is closed to the colleague."""

    def __init__(self, warm: WarmStart, folder: Path) -> None:
        self._warm = warm
        self.folder = folder

    def call(self, user: int, function: Callable[..., int], *args: object) -> subprocess.CompletedProcess[str]:
        home = self.folder / ("home" if user == OWNER else "colleague")
        environment = quiet_environment() | {"HOME": str(home), "USER": home.name, "LOGNAME": home.name}
        process = self._warm.start_function(call_as, user, function, *args, environment=environment, cwd=self.folder)
        return process.completed()

    def run(self, *args: str, user: int = COLLEAGUE, code: int = 0) -> str:
        """Run a command, check its exit code, and return its output."""
        done = self.call(user, main, args)
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout + done.stderr

    def copy_study(self, name: str, *, user: int) -> Path:
        done = self.call(user, copy_folder, "study", name)
        assert done.returncode == 0, done.stderr
        return self.folder / name


@pytest.fixture(scope="module")
def group(warm: WarmStart) -> Iterator[Group]:
    """The group's folder, with the owner's `study`. Its first run was stopped, and the others have not started."""
    probe = [sys.executable, "-c", "import llama_c4, yaml"]
    try:
        subprocess.run(probe, user=COLLEAGUE, group=COLLEAGUE, cwd=ROOT, check=True, capture_output=True)
    except OSError, subprocess.CalledProcessError:
        pytest.skip("other users cannot read this checkout or its environment")

    with tempfile.TemporaryDirectory() as name:  # pytest's own folders are private
        group = Group(warm, Path(name))
        os.chown(group.folder, OWNER, COLLEAGUE)
        group.folder.chmod(0o775)
        for conf in ("home/conf", "conf"):
            (group.folder / conf / "experiment").mkdir(parents=True)
            (group.folder / conf / "experiment" / "mine.yaml").write_text(EXPERIMENT)
        (group.folder / "home").chmod(0o700)

        overrides = [*SHAPE, *DATA, *BUDGET, "training.total_tokens=384", "training.epoch_tokens=384", "runtime=cpu"]
        overrides += ["runtime.threads=1", "logging.progress=off", "data.cache_dir=cache"]
        group.run("prepare", *overrides, user=OWNER)
        study = ["--config-dir=home/conf", "experiment=mine", "optim.lr=0.01", "runtime.seed=1,2", "--folder=study"]
        study += ["--search=optim.lr=0.01:0.02", "--no-speedup", "training.stop_after_minutes=1e-9"]
        group.run("tune", *overrides, *study, user=OWNER, code=75)
        yield group


def list_other_modes(folder: Path) -> list[str]:
    """List the files and folders whose permissions do not follow the umask."""
    paths = []
    for path in folder.rglob("*"):
        expected_mode = 0o775 if path.is_dir() else 0o664
        if stat.S_IMODE(path.stat().st_mode) != expected_mode:
            paths.append(str(path.relative_to(folder)))
    return paths


@pytest.mark.release
def test_a_colleague_reads_and_continues_the_study(group):
    study = group.copy_study("in_place", user=OWNER)
    assert "1 interrupted" in group.run("status", "in_place")
    group.run("report", "in_place")
    assert "home/conf" in group.run("tune", "--folder=in_place", code=2)

    group.run("tune", "--folder=in_place", *CONTINUE)
    assert len(read_losses(study)) == 4 and (study / "report.html").is_file()
    assert list_other_modes(study) == list_other_modes(group.folder / "cache") == []


@pytest.mark.release
def test_a_colleague_continues_a_copy_and_repeats_the_search(group):
    copy = group.copy_study("copy", user=COLLEAGUE)
    group.run("tune", "--folder=copy", *CONTINUE)
    group.run("plot", "copy", "--out=copy.png")
    group.run("campaign", "study/campaign.yaml", "--folder=repeated", *CONTINUE)
    losses = read_losses(copy)
    assert len(losses) == 4 and read_losses(group.folder / "repeated") == losses
    assert read_losses(group.folder / "study") == {}


def test_a_study_with_read_only_files_can_be_read_but_not_continued(group):
    lock = group.copy_study("read_only", user=OWNER) / ".lock"
    lock.chmod(0o644)
    group.run("report", "read_only")
    error = group.run("tune", "--folder=read_only", *CONTINUE, code=2)
    assert "read_only/.lock" in error and "chmod -R g+w read_only" in error


@pytest.mark.parametrize("closed", [".", "config.yaml"])
def test_an_unreadable_run_is_an_error(closed, group):
    study = group.copy_study(f"closed{closed}", user=OWNER)
    (run_dir,) = study.glob("runs/*/*")
    (run_dir / closed).chmod(0o700)
    for command in ("status", "report"):
        assert run_dir.name in group.run(command, study.name, code=1)


def test_an_unreadable_config_directory_counts_as_missing(group):
    (group.folder / "closed_conf").mkdir(mode=0o700)
    assert "--config-dir=closed_conf: " in group.run("train", "--config-dir=closed_conf", "experiment=mine", code=2)
    assert group.call(COLLEAGUE, find_tuned_config, str(group.folder / "home")).returncode == 0


def find_tuned_config(home: str) -> int:
    """Look for `runtime=tuned` with another user's `HOME`, which `sudo -u` may keep."""
    os.environ["HOME"] = home
    assert find_choice_file(conf_dir(), TUNED_CONFIG_NAME) in list_tuned_paths()
    return 0
