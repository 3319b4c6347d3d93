"""Follow the how-to's architecture paper with each launcher, and recompute its losses in float64."""

import json
import re
import shlex
import subprocess
from collections import defaultdict
from pathlib import Path
from statistics import fmean

import pytest

import llama_c4
from llama_c4.commands.main import main
from llama_c4.data.cache import TokenCache
from llama_c4.storage.study_roles import read_study_role
from tests.checkout import ROOT
from tests.command_line import quiet_environment
from tests.model.reference_llama import compute_reference_loss
from tests.user_project import open_project

SHORT_STUDY = "runtime.seed=1,2 --search optim.lr=0.01:0.02"
SLURM = "hydra/launcher=submitit_slurm hydra.launcher.cpus_per_task=1"
WAIT_FOR_JOBS = 'while [ -n "$(squeue --noheader)" ]; do sleep 1; done'


def follow_page(folder: Path, warm_python: Path, launcher: str) -> str:
    """Run the page's first snippet and those of the paper, with fewer seeds and rates. Return their output."""
    text = (ROOT / "docs/how_to.md").read_text().partition("## Comparing methods")[0]
    script = "\n".join(re.findall(r"^```bash\n(.*?)^```", text, re.MULTILINE | re.DOTALL)).replace("\\\n", "")
    script = re.sub(r"^llama-c4 tune .*", rf"\g<0> {SHORT_STUDY}", script, flags=re.MULTILINE)
    wait = f"; {WAIT_FOR_JOBS}" if launcher == SLURM else ""
    script = re.sub(r"^llama-c4 (tune|evaluate) .*", rf"\g<0> {launcher}{wait}", script, flags=re.MULTILINE)
    warm = shlex.quote(str(warm_python))
    functions = f'llama-c4() {{ {warm} -u -m llama_c4 "$@"; }}; python() {{ {warm} -u "$@"; }}'
    process = subprocess.run(
        ["bash", "-exc", f"{functions}\n{script}"],
        cwd=folder,
        env=quiet_environment(),
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    assert process.returncode == 0, process.stdout[-4000:]
    return process.stdout


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.usefixtures("warm_jobs")
@pytest.mark.parametrize(
    "launcher",
    [
        pytest.param("", id="in_process"),
        pytest.param("hydra/launcher=submitit_local", id="local", marks=pytest.mark.release),
        pytest.param(SLURM, id="slurm", marks=[pytest.mark.release, pytest.mark.slurm]),
    ],
)
def test_the_papers_losses_equal_a_float64_calculation(launcher, tmp_path, warm_python, request, capsys):
    if launcher == SLURM:
        request.getfixturevalue("slurm")
    output = follow_page(tmp_path, warm_python, launcher)

    code_losses = defaultdict(list)
    with open_project(tmp_path):
        code = TokenCache.open("outputs/caches/code")
        for run_dir in Path("outputs/paper/confirm").glob("*/*/"):
            run, role = llama_c4.load(run_dir), read_study_role(run_dir)
            code_losses[role.size, role.arm].append(compute_reference_loss(run.model, code, length=64))
            long_loss = json.loads((run_dir / "evaluations.jsonl").read_text())["loss"]
            assert long_loss == pytest.approx(compute_reference_loss(run.model, run.cache, length=256), abs=2e-6)
            assert launcher == SLURM or f"arm {role.arm}): full validation loss {long_loss:.6f}" in output

        Path("outputs").rename("author")
        capsys.readouterr()
        assert main(["report", "handover", "--cache", "code", "--json"]) == 0
    rows = json.loads(capsys.readouterr().out)["results"]
    assert [row["arm"] for row in rows] == ["llama", "gated", "wide"] * 2
    for baseline, gated, wide in (rows[:3], rows[3:]):
        assert gated["parameters"] == wide["parameters"] > baseline["parameters"]
        for row in (gated, wide):
            expected = fmean(code_losses[row["stage"], row["arm"]]) - fmean(code_losses[row["stage"], "llama"])
            assert row["difference"] == pytest.approx(expected, abs=2e-6)
    assert (
        "on code" in (tmp_path / "code.tex").read_text() and "on code" not in (tmp_path / "validation.tex").read_text()
    )
    assert (tmp_path / "code.pdf").read_bytes().startswith(b"%PDF")
