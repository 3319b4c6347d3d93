"""A submission and `status` show which array task trains which settings."""

import math
import re

import pytest

from llama_c4.commands.main import main
from llama_c4.launch import monitor
from llama_c4.launch.sweeps.sweep_record import SweepRecorder
from llama_c4.run.sweep import plan_sweep
from tests.micro_run import micro_overrides
from tests.results.fake_recipes import write_recipes


@pytest.mark.slow
def test_job_ids_are_listed_with_their_settings_and_runs(fake, micro_cache, tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(monitor, "MAX_LISTED_JOBS", 2)
    overrides = [*micro_overrides(micro_cache, tmp_path), "run.name=lr${optim.lr}", "optim.lr=0.1,0.2,0.3"]
    assert main(["train", "-m", *overrides, "hydra/launcher=submitit_slurm", "hydra.launcher.detach=true"]) == 0
    shown = capsys.readouterr().out
    assert re.findall(r"(1_\d): (.*)", shown) == [("1_0", "optim.lr=0.1"), ("1_1", "optim.lr=0.2")]
    assert "1 more" in shown

    (folder,) = tmp_path.glob("sweeps/slurm-*")
    main(["status", str(folder)])
    rows = [line.split("\t") for line in capsys.readouterr().out.splitlines() if "\t1_" in line]
    assert [(row[1], row[6]) for row in rows] == [("1_0", "lr0.1"), ("1_1", "lr0.2"), ("1_2", "lr0.3")]
    assert [row[7] for row in rows] == ["optim.lr=0.1", "optim.lr=0.2", "optim.lr=0.3"]
    main(["status", str(tmp_path)])
    assert re.search(r"lr0.3 +\w+ +optim.lr=0.3", capsys.readouterr().out)


def test_status_names_the_swept_values_of_runs_whose_names_lack_them(micro_cache, tmp_path, capsys):
    def read_status():
        capsys.readouterr()
        main(["status", str(tmp_path / "sweep")])
        return capsys.readouterr().out

    overrides = [*micro_overrides(micro_cache, tmp_path / "sweep"), "run.name=null", "optim.eps=0.001,0.002"]
    jobs = plan_sweep(overrides)
    recorder = SweepRecorder(jobs, overrides, None)
    recorder.add(jobs)
    recorder.close(has_ended=False)
    assert re.findall(r"not started +(optim.eps=.*)", read_status()) == ["optim.eps=0.001", "optim.eps=0.002"]

    recorder.close(has_ended=True)
    write_recipes(tmp_path / "sweep", {(("optim.eps", 0.001),): {1: 3.0}, (("optim.eps", 0.002),): {1: math.nan}})
    assert re.search(r"diverged .* eps=0.002", read_status())
