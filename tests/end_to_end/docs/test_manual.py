"""Run each page of the manual as one script, in a folder without a checkout and at a reduced size.

A block whose first line is a comment with a file name is appended to that file. Other `bash` and `python` blocks run.
"""

import json
import re
import shlex
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.checkout import ROOT
from tests.command_line import quiet_environment
from tests.end_to_end.docs.pages import CHECKOUT_PAGES, DOCUMENTS
from tests.tiers import mark_release
from tests.warm_start import WarmStart

DATA = (
    "model.vocab_size=512 model.context_length=32 data.train_tokens=16384 data.validation_tokens=1024 "
    "data.shard_tokens=4096 data.prepare_processes=1"
)
EVALUATION = "evaluation.subset_blocks=4 evaluation.samples=0"
SHAPE = "model.num_layers=1 model.hidden_size=16 model.num_heads=2 model.intermediate_size=32"
BUDGET = "training.total_tokens=8192 training.epoch_tokens=4096"
DEMO = f"{DATA} {EVALUATION} {BUDGET} lr_schedule.warmup_steps=1 {SHAPE}"
TOY_BUDGET = "training.tokens_per_parameter=0.25 training.epoch_tokens_per_parameter=0.25"
FULL_BATCH = "data.fixed_tokens=512 training.total_updates=2 training.epoch_updates=1"
SHORTCUTS = {
    # Overrides are inserted before the documented ones, which therefore win.
    r'"experiment=demo"': ", ".join(map(json.dumps, ["experiment=demo", *DEMO.split()])),
    r"\[experiment=demo\]": f"[experiment=demo, {', '.join(DEMO.split())}]",
    r" (experiment=demo|experiment=demo_packed|sweep=demo_lr|sweep=decay)(?=\s)": rf" \1 {DEMO}",
    rf"{SHAPE} (.*my_model.Transformer)": r"\1",  # it has other arguments
    r"experiment=full_batch": f"experiment=full_batch {DATA} {EVALUATION} {SHAPE} {FULL_BATCH}",
    r" control=": " training.batch_tokens=256 control=",
    r"experiment=speedrun_tiny": f"experiment=speedrun_tiny {DATA} {EVALUATION} {BUDGET} training.total_tokens=4096",
    r"experiment=toy": f"experiment=toy {DATA} {EVALUATION} {TOY_BUDGET}",
    r"optim=adamw,signsgd ": r"\g<0>runtime.seed=1,2 --search optim.lr=0.004:0.016 ",
    rf"{TOY_BUDGET} training.total_tokens=245760 training.epoch_tokens=61440": f"{BUDGET} runtime.seed=1,2",
    r"optim.lr,topology.rule.outer_lr": "optim.lr=0.008:0.016,topology.rule.outer_lr=0.5:1",
    r"dynamics=basic": "dynamics=basic dynamics.probe_sequences=8",
    r"llama-c4 analyse \S+": r"\g<0> analysis.max_products=2 analysis.density_steps=2 analysis.density_samples=2",
    r"run.step % 10": "run.step % 2",
    r"_updates=640": "_updates=2",
    r"total_tokens=131072,262144": "total_tokens=4096,8192",
    # Each local job would import torch again. The debug launcher runs the same job code.
    r"hydra/launcher=submitit_local": "hydra/launcher=debug",
}
"""Regex substitutions, applied in order, that shorten every command to a second or two."""
BLOCK = re.compile(r"^```(bash|python|yaml)\n(.*?)^```", re.MULTILINE | re.DOTALL)
FILE_NAME = re.compile(r"# (\S+\.(?:py|yaml))\n")


def build_script(page: Path) -> str:
    """Convert a page's blocks to bash commands."""
    commands = []
    for number, (language, text) in enumerate(BLOCK.findall(page.read_text())):
        for pattern, replacement in SHORTCUTS.items():
            text = re.sub(pattern, replacement, text)
        if name := FILE_NAME.match(text):
            commands.append(f"mkdir -p {Path(name[1]).parent}; echo {shlex.quote(text)} >> {name[1]}")
        elif language == "bash":
            commands.append(text)
        elif language == "python" and "llama_c4.trial(" not in text:  # commands/test_trial.py runs that loop
            commands.append(f"echo {shlex.quote(text)} > block_{number}.py; python -m block_{number}")
    return "\n".join(commands)


PAGES = [page for page in DOCUMENTS if page not in CHECKOUT_PAGES and page.name != "how_to.md" and build_script(page)]
LONG_PAGES = [ROOT / f"docs/{name}.md" for name in ("decentralized", "full_batch", "runs")]


@pytest.fixture(scope="module")
def inputs(warm: WarmStart, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with the user's texts that the pages mention, and the demo's token cache, which is slow to prepare."""
    folder = tmp_path_factory.mktemp("inputs")
    shutil.copytree(ROOT / "docs/appendix", folder / "texts")
    (folder / "book.txt").write_text("\n".join(page.read_text() for page in sorted((folder / "texts").iterdir())))
    (folder / "test.jsonl").write_text(json.dumps({"text": (ROOT / "LICENSE").read_text()}) + "\n")
    args = ["llama-c4", "prepare", "experiment=demo", *DEMO.split()]
    process = warm.start(args, cwd=folder, environment=quiet_environment()).completed()
    assert process.returncode == 0, process.stderr
    return folder


@pytest.mark.slow
@pytest.mark.parametrize("page", mark_release(PAGES, *LONG_PAGES), ids=lambda page: page.name)
def test_blocks_of_each_page_run_in_order(page: Path, inputs: Path, warm_python: Path, tmp_path: Path) -> None:
    shutil.copytree(inputs, tmp_path, dirs_exist_ok=True)
    python = f"{shlex.quote(str(warm_python))} -u"
    functions = f'python() {{ {python} "$@"; }}; llama-c4() {{ {python} -m llama_c4 "$@"; }}'
    process = subprocess.run(
        ["bash", "-exc", f"{functions}\n{build_script(page)}"],
        cwd=tmp_path,
        env=quiet_environment(),
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    (tmp_path / "output.txt").write_text(process.stdout)  # the assertion shows only its end
    assert process.returncode == 0, process.stdout[-4000:]


def test_the_manual_needs_no_checkout() -> None:
    assert [page.name for page in PAGES if "train.py" in build_script(page) or "make " in build_script(page)] == []
