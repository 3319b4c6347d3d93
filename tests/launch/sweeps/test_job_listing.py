"""A submission and `status` show which array task trains which settings."""

import re

import pytest

from llama_c4.commands.main import main
from llama_c4.launch import monitor
from tests.micro_run import micro_overrides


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
