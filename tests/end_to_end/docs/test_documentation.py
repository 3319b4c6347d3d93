"""Every command in README and docs works: `bash` blocks are run; for the others see test_documented_commands.py."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import string
import subprocess
import sys
from pathlib import Path

import pytest

from llama_c4.config.compose import compose_config
from tests.end_to_end.conftest import ROOT, quiet_environment
from tests.warm_start import WarmStart

DOCUMENTS = [ROOT / "README.md", *sorted((ROOT / "docs").glob("*.md"))]
SMALL = "model.num_layers=1 model.hidden_size=32 model.num_heads=2 model.intermediate_size=64"
SHORT = f"{SMALL} lr_schedule.warmup_steps=1 evaluation.full_at_end=false evaluation.subset_blocks=8"
SHORT_DEMO = f"training.total_tokens=24576 training.epoch_tokens=24576 logging.log_every=1 {SHORT}"
SHORT_WALK = f"training.batch_tokens=4096 training.total_tokens=8192 training.epoch_tokens=8192 {SHORT}"
SHORTER = {
    r"^make test\b": "make -n test",  # this very suite
    # The environment is set up, however old; another set-up would make it one of this copy.
    r"^make demo\b": f"make -o .venv/.installed demo DEMO='{SHORT_DEMO}'",
    # The demo has evaluated the whole split just before.
    r"^llama-c4 evaluate outputs/demo\b": "llama-c4 evaluate outputs/demo --subset",
    r"^python train.py -m\b": f"python train.py -m {SMALL}",
    r"^python train.py experiment=speedrun_tiny\b": (
        "python train.py experiment=speedrun_tiny training.total_tokens=8192 training.epoch_tokens=4096 "
        "evaluation.subset_blocks=4 evaluation.full_at_end=false"
    ),
    r"total_tokens=131072 training.epoch_tokens=65536": f"total_tokens=16384 training.epoch_tokens=8192 {SHORT}",
    r'^recipe="experiment=demo': f'recipe="experiment=demo {SMALL} lr_schedule.warmup_steps=1',
    # The kill is left to test_walkthrough.py: what ends before it leaves the second start nothing to do.
    r"run.name=walkthrough\b": f"run.name=walkthrough {SHORT_WALK}",
}
"""What makes a command of the documents one of seconds: a pattern in it, and what stands there instead."""
BLOCK = re.compile(r"^```bash(?P<mode>[^\n]*)\n(?P<text>.*?)^```", re.MULTILINE | re.DOTALL)
CONSOLE = re.compile(r"^\$ (.+)$", re.MULTILINE)
LINK = re.compile(r"\[[^\]]*\]\((?P<target>[^)\s]+)\)")


def commands(document: Path, mode: str) -> list[str]:
    """The command lines of a document's blocks of one mode, comments and continuation lines resolved.

    A block with indented lines is a script, and one command. `console` is what a terminal shows: its lines that begin
    with a prompt.
    """
    if mode == "console":
        return CONSOLE.findall(document.read_text())
    lines: list[str] = []
    for block in BLOCK.finditer(document.read_text()):
        if block["mode"].strip() == mode:
            text = block["text"].replace("\\\n", " ")
            if re.search(r"^ ", text, re.MULTILINE):
                lines.append(text)
                continue
            lines += [line.strip() for line in text.splitlines() if line.strip() and not line.strip().startswith("#")]
    return lines


def reads_shared_data(document: Path) -> bool:
    """Whether a command names the corpus or the tokenizer, which lie outside of the checkout."""
    return any(re.search(r"\$\{?(C4|TOKENIZER)\b", command) for command in commands(document, ""))


def run(command: str, warm: WarmStart, folder: Path, environment: dict[str, str]) -> subprocess.CompletedProcess[str]:
    """By the shell, or without it where a line is no more than one of our programs and its arguments."""
    words = shlex.split(string.Template(command).safe_substitute(environment), comments=True)
    words = words[1:] if words[0] == "python" else words
    if words[0] in ("train.py", "llama-c4") and not re.search(r"[|*&;<>]", command):
        return warm.start(words, cwd=folder, environment=environment).completed()
    return subprocess.run(["bash", "-ec", command], cwd=folder, env=environment, capture_output=True, text=True)


@pytest.fixture
def checkout(tmp_path: Path, demo_cache: Path) -> Path:
    """A copy of the checkout whose outputs are its own; only the text of the demo is prepared."""
    for name in ("README.md", "LICENSE", "Makefile", "pyproject.toml", "constraints.txt", "train.py"):
        shutil.copy2(ROOT / name, tmp_path / name)
    for name in ("conf", "sweeps", "llama_c4", "docs"):
        (tmp_path / name).symlink_to(ROOT / name)
    if (ROOT / ".venv").is_dir():
        (tmp_path / ".venv").symlink_to(ROOT / ".venv")
    shutil.copytree(demo_cache, tmp_path / compose_config(["experiment=demo"]).data.cache_dir)
    return tmp_path


RUNNABLE = [d for d in DOCUMENTS if commands(d, "")]


@pytest.mark.slow
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("document", RUNNABLE, ids=lambda d: d.name)
def test_the_commands_of_a_document_run_in_their_order(
    document: Path, checkout: Path, warm: WarmStart, request: pytest.FixtureRequest
) -> None:
    environment = quiet_environment() | {
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
        "PYTHONPATH": str(checkout),
    }
    if reads_shared_data(document):
        data = request.getfixturevalue("shared") / "data"
        environment |= {"C4": str(data / "c4" / "en"), "TOKENIZER": str(data / "tokenizer" / "tokenizer.json")}
    for command in commands(document, ""):
        for pattern, shorter in SHORTER.items():
            command = re.sub(pattern, shorter, command)
        done = run(command, warm, checkout, environment)
        assert done.returncode == 0, f"{command}\n{done.stdout[-2000:]}\n{done.stderr[-2000:]}"


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda d: d.name)
def test_links_between_documents_lead_somewhere(document: Path) -> None:
    targets = [m["target"].split("#")[0] for m in LINK.finditer(document.read_text())]
    local = [t for t in targets if t and not t.startswith(("http://", "https://", "mailto:"))]
    assert [t for t in local if not (document.parent / t).exists()] == []
