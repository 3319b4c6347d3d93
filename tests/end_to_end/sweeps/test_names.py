"""The user's names from a sweep to its ranking, its export and a repeated run."""

import json

import pytest

from llama_c4.commands.main import main
from llama_c4.results.runs.run_summary import scan
from tests.tiers import release_after_first_case


@release_after_first_case
@pytest.mark.slow
@pytest.mark.parametrize("launcher", ["basic", "packed", "debug"])
def test_a_sweep_keeps_the_names_and_ends_with_its_ranking(launcher, micro, tmp_path, capsys, monkeypatch):
    (tmp_path / "conf" / "optim").mkdir(parents=True)
    (tmp_path / "conf" / "optim" / "mine.yaml").write_text("defaults: [adamw, _self_]\nbeta1: 0.5\n")
    monkeypatch.chdir(tmp_path)
    command = ["train", "-m", "-cd", "conf", *micro, "run.name=null", f"hydra/launcher={launcher}", "optim=adamw,mine"]
    assert main(command) == 0
    *_, first, second, last = capsys.readouterr().out.splitlines()
    runs = sorted(scan(tmp_path / "runs"), key=lambda run: run.final_loss)
    assert [line.split()[1:3] for line in (first, second)] == [
        [r.choices["optim"], f"{r.final_loss:.4f}"] for r in runs
    ]
    assert last == "next: llama-c4 compare runs"
    if launcher != "basic":
        return

    monkeypatch.setattr("llama_c4.launch.sweeps.sweep.format_sweep_ranking", lambda folders: 1 / 0)
    assert main(command) == 0 and "cannot rank" in capsys.readouterr().err

    assert main(["export", "runs", "--as", "dataset", "--to", "study"]) == 0
    capsys.readouterr()
    assert main(["compare", "study", "--format", "csv", "--label", "mine=Ours"]) == 0
    assert "Ours," in capsys.readouterr().out
    (mine,) = (run for run in runs if run.choices["optim"] == "mine")
    saved = ["--config-path", f"study/configs/{mine.name}.yaml", f"data.cache_dir={mine.settings['data.cache_dir']}"]
    assert main(["train", *saved, "runtime.seed=7", "run.output_dir=again"]) == 0
    assert scan(tmp_path / "again")[0].choices == mine.choices
    capsys.readouterr()
    assert main(["diff", str(mine.path), str(*tmp_path.glob("again/*")), "--json"]) == 0
    diff = json.loads(capsys.readouterr().out)
    assert diff["settings"]["runtime.seed"] == [42, 7] and not any(diff[key] for key in ("recipe", "data", "notes"))
