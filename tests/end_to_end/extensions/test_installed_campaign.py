"""A user's model and optimizer go through a three-size campaign from the wheel, while the user edits their files."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from llama_c4.launch.paths import JobPaths
from tests.checkout import ROOT
from tests.command_line import quiet_environment
from tests.end_to_end.extensions.lab import read_loss
from tests.launch.job_arrays import wait_until
from tests.micro_run import SHAPE

WIDTHS = {"small": 8, "middle": 16, "large": 24}
IDEA = ["model._target_=squared_relu.SquaredReLU", "optim._target_=lion.Lion", "optim.weight_decay=0.1"]


@pytest.mark.release
def test_a_campaign_trains_the_submitted_idea_at_every_size(wheel, lab, tmp_path):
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


@pytest.mark.release
def test_tune_compares_an_optimizer_and_a_subclass_with_the_built_in_baseline(wheel, lab, tmp_path):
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


GROWTH_SCRIPT = """
import json, sys
from pathlib import Path
from llama_c4.commands.main import main
from llama_c4.tuning.presentation import report

if not Path("paper").exists():  # figures are slow, so only the second process draws them
    report.write_report = lambda *arguments: None
for arguments in json.loads(sys.argv[1]):
    before = {path.read_text() for path in Path("paper").rglob("result.json")}
    exit_code = main(["tune", *arguments, "--folder", "paper"])
    trained = [str(path.parent) for path in Path("paper").rglob("result.json") if path.read_text() not in before]
    print("TRAINED", json.dumps([exit_code, trained]))
"""
"""Runs several commands in one process, which imports torch only once."""


@pytest.mark.release
def test_a_study_grows_by_a_size_an_arm_seeds_and_tokens_and_restarts_an_edited_arm(wheel, lab, tmp_path):
    shutil.unpack_archive(wheel, tmp_path / "site", "zip")
    shutil.copy(ROOT / "examples" / "lion.py", "lion.py")
    Path("conf/optim").mkdir(parents=True)
    Path("conf/optim/mine.yaml").write_text("_target_: lion.Lion")

    def run(*commands):
        command = [sys.executable, "-P", "-c", GROWTH_SCRIPT, json.dumps(commands)]
        environment = quiet_environment() | {"PYTHONPATH": str(tmp_path / "site")}
        output = subprocess.run(command, env=environment, check=True, stdout=subprocess.PIPE, text=True).stdout
        return [json.loads(line.removeprefix("TRAINED")) for line in output.splitlines() if line.startswith("TRAINED")]

    base = [*SHAPE, *(text for text in lab.base if not text.startswith("model.")), "--config-dir=conf", "optim.lr=0.01"]
    base += ["training.total_tokens=256", "runtime.seed=1,2", "--no-speedup", "--search", "optim.lr=0.007:0.01"]
    steps = {
        "/size-1/": [*base, "model.hidden_size=8", "optim=adamw,mine"],
        "/size-2/": ["model.hidden_size=8,16", "optim=adamw,mine"],
        "-muon-": ["model.hidden_size=8", "optim=adamw,mine,muon"],
        "-s3-": ["model.hidden_size=16", "runtime.seed=1,2,3"],
        "/size-1-tokens512/": ["model.hidden_size=8", "optim=adamw,mine", "training.total_tokens=256,512"],
    }
    for part, (exit_code, trained) in zip(steps, run(*steps.values()), strict=True):
        assert exit_code == 0
        assert {part in path for path in trained} == {True}

    old_runs = list(Path("paper").glob("*/*/*-lion-*"))
    lab.edit("lion.py", ".sign_()", "")
    refusal, (exit_code, trained) = run([], ["run.code_change=restart"])
    assert refusal == [2, []]
    assert exit_code == 0
    assert {"-lion-" in path for path in trained} == {True}
    assert len(trained) == len(old_runs) == len(list(Path("paper").glob("*/*/*.old-1")))
    difference = f"{json.loads(Path('paper/comparison.json').read_text())['results'][-1]['difference']:+.4f}"
    assert difference in Path("paper/report.html").read_text()
