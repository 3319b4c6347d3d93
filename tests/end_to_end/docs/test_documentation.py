"""Run the `bash` blocks of the pages that assume a checkout, and check the links and images of all pages.

test_manual.py and test_how_to.py run the other pages, and test_documented_commands.py checks what is not run.
"""

import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from llama_c4.run.compose import compose_config
from tests.checkout import ROOT
from tests.command_line import quiet_environment
from tests.end_to_end.docs.pages import CHECKOUT_PAGES, PAGES, commands
from tests.warm_start import WarmStart

"""The pages whose commands are tested. cli.md only repeats the help texts."""
SMALL = "model.num_layers=1 model.hidden_size=32 model.num_heads=2 model.intermediate_size=64"
SHORT = f"{SMALL} lr_schedule.warmup_steps=1 evaluation.full_at_end=false evaluation.subset_blocks=8"
SHORT_DEMO = f"training.total_tokens=24576 training.epoch_tokens=24576 logging.log_every=1 {SHORT}"
SHORTCUTS = {
    r"^make test\b": "make -n test",  # would run this suite recursively
    # Never reinstall: that would point the shared environment at this temporary copy.
    r"^make demo\b": f"make -o .venv/.installed demo DEMO='{SHORT_DEMO}'",
    # The demo has just evaluated the full split.
    r"^llama-c4 evaluate outputs/demo\b": "llama-c4 evaluate outputs/demo --subset",
}
"""Regex substitutions that shorten the documented commands to seconds."""
LINK = re.compile(r"\[[^\]]*\]\((?P<target>[^)\s]+)\)")


def run(command: str, warm: WarmStart, folder: Path, environment: dict[str, str]) -> subprocess.CompletedProcess[str]:
    """Run a command in bash, or in a pre-imported process if it is a plain call of one of our programs."""
    args = shlex.split(command, comments=True)
    args = args[1:] if args[0] == "python" else args
    if args[0] in ("train.py", "llama-c4") and not re.search(r"[|*&;<>]", command):
        return warm.start(args, cwd=folder, environment=environment).completed()
    return subprocess.run(["bash", "-ec", command], cwd=folder, env=environment, capture_output=True, text=True)


@pytest.fixture
def checkout(tmp_path: Path, demo_cache: Path) -> Path:
    """A copy of the checkout with a separate outputs folder that holds only the demo's token cache."""
    for name in ("README.md", "LICENSE", "Makefile", "pyproject.toml", "constraints.txt", "train.py"):
        shutil.copy2(ROOT / name, tmp_path / name)
    for name in ("conf", "sweeps", "llama_c4", "docs", "examples"):
        (tmp_path / name).symlink_to(ROOT / name)
    if (ROOT / ".venv").is_dir():
        (tmp_path / ".venv").symlink_to(ROOT / ".venv")
    shutil.copytree(demo_cache, tmp_path / compose_config(["experiment=demo"]).data.cache_dir)
    return tmp_path


@pytest.fixture(scope="module")
def warm_bin(warm_python: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with a `llama-c4` for shell scripts that runs in the fork server. `make demo` uses the installed one."""
    script = tmp_path_factory.mktemp("bin") / "llama-c4"
    script.write_text(f'#!/bin/sh\nexec {shlex.quote(str(warm_python))} -u -m llama_c4 "$@"\n')
    script.chmod(0o755)
    return script.parent


@pytest.mark.slow
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("document", CHECKOUT_PAGES, ids=lambda d: d.name)
def test_commands_of_each_page_run_in_order(document: Path, checkout: Path, warm: WarmStart, warm_bin: Path) -> None:
    environment = quiet_environment() | {
        "PATH": os.pathsep.join((str(warm_bin), str(Path(sys.executable).parent), os.environ["PATH"])),
        "PYTHONPATH": str(checkout),
    }
    for command in commands(document, ""):
        for pattern, replacement in SHORTCUTS.items():
            command = re.sub(pattern, replacement, command)
        process = run(command, warm, checkout, environment)
        assert process.returncode == 0, f"{command}\n{process.stdout[-2000:]}\n{process.stderr[-2000:]}"


def read_anchors(document: Path) -> set[str]:
    """Return the anchors that GitHub generates for a page's headings."""
    prose = re.sub(r"^```.*?^```", "", document.read_text(), flags=re.MULTILINE | re.DOTALL)
    headings = re.findall(r"^#+ (.+)$", prose, flags=re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("document", PAGES, ids=lambda d: d.name)
def test_local_links_point_to_existing_files_and_headings(document: Path) -> None:
    broken = []
    for link in LINK.findall(document.read_text()):
        if link.startswith(("http://", "https://", "mailto:")):
            continue
        name, _, anchor = link.partition("#")
        target = document.parent / name if name else document
        if not target.exists() or (anchor and anchor not in read_anchors(target)):
            broken.append(link)
    assert broken == []


def test_every_page_and_image_is_linked() -> None:
    links = [(page, link.partition("#")[0]) for page in PAGES for link in LINK.findall(page.read_text())]
    linked = {(page.parent / name).resolve() for page, name in links}
    assert {path for path in (ROOT / "docs").rglob("*") if path.is_file()} - linked == set()


@pytest.mark.slow
def test_the_package_names_only_existing_pages() -> None:
    files = [*ROOT.glob("llama_c4/**/*.py"), *ROOT.glob("conf/**/*.yaml"), *ROOT.glob("sweeps/**/*.yaml")]
    named = {name for file in files for name in re.findall(r"\bdocs/[\w/]+\.md", file.read_text())}
    assert named and {name for name in named if not (ROOT / name).is_file()} == set()
