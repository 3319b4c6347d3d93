"""A repeated study or campaign checks the text that its command names. Otherwise it continues on its cache."""

import shlex
import shutil
from pathlib import Path

import pytest
import yaml

from llama_c4.commands.main import main
from tests.micro_run import SHAPE

pytestmark = pytest.mark.slow

MODEL = [*SHAPE, "model.vocab_size=260", "training.batch_tokens=128", "training.total_tokens=256"]
RUN = [*MODEL, "lr_schedule.warmup_steps=0", "optim.lr=0.01", "runtime=cpu", "evaluation.subset_blocks=4"]
TEXT = ["data=files", "data.files=texts"]
STUDY = ["runtime.seed=1,2", "--search=optim.lr=0.007:0.01", "--no-speedup"]


@pytest.fixture(autouse=True)
def texts(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("llama_c4.tuning.presentation.report.write_report", lambda results, out: out.write_text(""))
    Path("texts").mkdir()
    for number in range(40):
        Path(f"texts/{number:02}.txt").write_text(f"text {number} of this corpus. " * 20)
    assert main(["prepare", *MODEL, *TEXT, "data.prepare_processes=1"]) == 0


def build_command(kind):
    """Return a command that names the text in some way, after writing its files."""
    if kind == "study":
        return ["tune", *RUN, *TEXT, *STUDY]
    if kind == "study with a config file":
        Path("conf/data").mkdir(parents=True)
        Path("conf/data/mine.yaml").write_text("defaults: [files, _self_]\nfiles: texts\n")
        return ["tune", "--config-dir=conf", *RUN, "data=mine", *STUDY]
    tree = {"name": "port", "overrides": [*RUN, *TEXT], "seeds": [3], "stages": {"small": {}}}
    if kind == "study file":
        tree["arms"] = {"adamw": []}
        tree["search"] = {"bounds": {"optim.lr": [0.007, 0.01]}, "seeds": [1, 2], "speedup": False}
    else:
        tree["stages"]["small"]["axes"] = {"optim.beta2": [0.9, 0.95]}
    Path("port.yaml").write_text(yaml.safe_dump(tree))
    return ["campaign", "port.yaml", "hydra/launcher=debug"]


@pytest.mark.parametrize("kind", ["study", "study with a config file", "study file", "campaign"])
def test_repeated_command_refuses_an_edited_text_and_both_fixes_work(kind, capsys):
    command = build_command(kind)
    repeated = [*command, "--folder=work"]
    assert [main(repeated), main(repeated)] == [0, 0]
    Path("texts/01.txt").write_text("another text")
    capsys.readouterr()
    assert main(repeated) == 2
    message = capsys.readouterr().err
    assert "01.txt" in message

    assert main(shlex.split(message.split("`")[-2])[1:]) == 0
    if kind != "campaign":
        assert main(["tune", "--folder=work"]) == 0
        assert main(["tune", "runtime.seed=1,2,4", "--folder=work"]) == 0
    assert main(["prepare", *MODEL, *TEXT, "data.prepare_processes=1", "data.cache_dir=new"]) == 0
    assert main([*command, "data.cache_dir=new", "--folder=other", "--dry-run"]) == 0

    shutil.rmtree("texts")  # as on a machine that has only the cache
    assert main(repeated) == 0


@pytest.mark.parametrize("kind", ["study", "campaign"])
def test_repeated_command_refuses_a_cache_that_was_prepared_again_from_an_edited_text(kind):
    command = [*build_command(kind), "--folder=work"]
    assert main(command) == 0
    Path("texts/01.txt").write_text("another text")
    shutil.rmtree("outputs/caches")
    assert main(["prepare", *MODEL, *TEXT, "data.prepare_processes=1"]) == 0
    assert main(command) == 2
