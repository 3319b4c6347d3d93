"""A user's model and optimizer go through a three-size campaign from the wheel, while the user edits their files."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from llama_c4.launch.paths import JobPaths
from tests.architecture.test_wheel import wheel  # noqa: F401 (a fixture)
from tests.end_to_end.conftest import ROOT, SHAPE, quiet_environment
from tests.end_to_end.extensions.test_code_changes import lab, read_loss  # noqa: F401 (a fixture)
from tests.launch.job_arrays import wait_until

WIDTHS = {"small": 8, "middle": 16, "large": 24}
IDEA = ["model._target_=squared_relu.SquaredReLU", "optim._target_=lion.Lion", "optim.weight_decay=0.1"]


@pytest.mark.slow
def test_a_campaign_trains_the_submitted_idea_at_every_size(wheel, lab, tmp_path):  # noqa: F811
    shutil.unpack_archive(wheel, tmp_path / "site", "zip")
    for file in lab.path.iterdir():
        file.unlink()
    for name in ("squared_relu.py", "lion.py"):
        shutil.copy(ROOT / "examples" / name, name)
    lab.base = [*SHAPE, *(text for text in lab.base if not text.startswith("model.")), *IDEA, "optim.lr=0.01"]
    lab.base = [text for text in lab.base if not text.startswith("model.hidden_size")]
    stages = {name: {"overrides": [f"model.hidden_size={width}"]} for name, width in WIDTHS.items()}
    for name, stage in stages.items():
        lab.train(*stage["overrides"], "runtime.seed=0", f"run.name={name}")
        stage |= {} if name == "large" else {"promote": {"top": 1}}
    stages["small"]["axes"] = {"optim.lr": [0.01]}
    lab.base.remove("optim.lr=0.01")
    lab.write(
        "plan.yaml",
        yaml.safe_dump({"name": "c", "overrides": lab.base, "seeds": [0], "stages": stages}, sort_keys=False),
    )

    folder = Path("outputs/campaigns/c")
    command = [sys.executable, "-P", "-m", "llama_c4", "campaign", "plan.yaml", "hydra/launcher=submitit_local"]
    with subprocess.Popen(command, env=quiet_environment() | {"PYTHONPATH": str(tmp_path / "site")}) as campaign:
        wait_until(lambda: (folder / "manifest.jsonl").exists() or campaign.poll() is not None)
        lab.edit("squared_relu.py", ".relu().square()", ".tanh()")
        lab.edit("lion.py", ".sign_()", "")
        assert not JobPaths(folder, "middle", 0).record.exists()
    assert campaign.returncode == 0

    for name, width in WIDTHS.items():
        (run,) = (folder / "runs" / name).iterdir()
        assert read_loss(run) == read_loss(Path("outputs", name))
        # Tied embedding and final norm; one block with attention, a two-matrix MLP and two norms.
        expected = 64 * width + width + 4 * width**2 + 2 * 32 * width + 2 * width
        assert yaml.safe_load((run / "config.yaml").read_text())["model"]["num_parameters"] == expected


@pytest.mark.slow
def test_tune_compares_an_optimizer_and_a_subclass_with_the_built_in_baseline(wheel, lab, tmp_path):  # noqa: F811
    shutil.unpack_archive(wheel, tmp_path / "site", "zip")
    for name in ("squared_relu.py", "lion.py"):
        shutil.copy(ROOT / "examples" / name, name)
    base = [*SHAPE, *(text for text in lab.base if not text.startswith("model.")), "optim.lr=0.01", "runtime.seed=1,2"]
    arms = ["optim._target_=null,lion.Lion", "--arm", f"relu2={IDEA[0]}", "--search", "optim.lr=0.005:0.01"]
    command = [sys.executable, "-P", "-m", "llama_c4", "tune", *base, *arms, "--no-speedup", "--folder", "study"]
    subprocess.run(command, env=quiet_environment() | {"PYTHONPATH": str(tmp_path / "site")}, check=True)

    results = json.loads(Path("study/comparison.json").read_text())
    baseline, lion, relu2 = results["results"]
    assert [arm["name"] for arm in results["arms"]] == ["baseline", "Lion", "relu2"]
    notes = results["arms"][1]["notes"]
    assert notes[:2] == ["takes optim.weight_decay from the baseline", "keeps its class's default betas=(0.9, 0.99)"]
    assert len({baseline["loss"], lion["loss"], relu2["loss"]}) == 3
    assert all(row["interval"][0] < row["difference"] < row["interval"][1] for row in (lion, relu2))
    for name in ("-lion-", "-squaredrelu-"):
        assert len(list(Path("study/confirm/size-1").glob(f"*{name}*/result.json"))) == 2
