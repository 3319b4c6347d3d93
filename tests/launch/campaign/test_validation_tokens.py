"""A campaign neither ranks nor promotes by losses on different validation tokens."""

import json
from pathlib import Path

import pytest

from llama_c4.commands.main import main
from llama_c4.config.errors import TrainingError
from llama_c4.config.identity import run_folder
from llama_c4.launch.campaign.definition import parse_definition
from llama_c4.launch.campaign.html_report import build_campaign_answer, build_overview
from llama_c4.launch.campaign.results import read_results
from llama_c4.launch.campaign.select import select_runs
from tests.launch.campaign.slots import load_planned_config, pretend, write_run
from tests.launch.campaign.small_campaign import set_up

pytestmark = pytest.mark.slow

OVERRIDES = ["model=tiny", "data=markov", "data.train_tokens=4096", "data.validation_tokens=1024"]
VOCABULARIES = {"model.vocab_size": [128, 64]}


def build_tree(axes):
    stages = {"first": {"axes": axes, "promote": {"top": 2}}, "second": {"overrides": ["model.num_layers=6"]}}
    return {"name": "test", "overrides": OVERRIDES, "seeds": [1], "stages": stages}


def finish_on_different_tokens(axes, folder):
    """Store a campaign whose two runs have different tokens. A smaller vocabulary gives a lower loss."""
    campaign = set_up(parse_definition(build_tree(axes), source="test"), folder, launcher="debug")
    for index, tokens in enumerate("ab"):
        config = load_planned_config(folder, "first", index)
        write_run(config, config.model.vocab_size / 32)
        (run_folder(config) / "environment.json").write_text(json.dumps({"validation_identity": tokens}))
    return campaign


def test_a_new_campaign_is_rejected_but_a_stored_one_resumes(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    pretend(monkeypatch, lambda config, stage, starts: config.model.vocab_size / 32)
    for size in VOCABULARIES["model.vocab_size"]:
        assert main(["prepare", *OVERRIDES, f"model.vocab_size={size}"]) == 0
    Path("test.yaml").write_text(json.dumps(build_tree(VOCABULARIES)))
    command = ["campaign", "test.yaml", "hydra/launcher=debug", "--folder=c"]
    assert main(command) == 2
    assert "model.vocab_size=64" in capsys.readouterr().err
    assert not Path("c").exists()

    campaign = finish_on_different_tokens(VOCABULARIES, tmp_path / "c")
    assert main(command) == 0
    first, second = read_results(campaign)
    assert first.promoted == [{"model.vocab_size": 128}]
    assert [entry.rank for entry in first.ranking] == [1, None]
    assert len(first.warnings) == 1
    assert not second.warnings
    assert "different validation tokens" in str(build_campaign_answer([first]))
    assert "'2 of 2'" in str(build_overview(campaign, [first], with_figures=False))


def test_nothing_is_promoted_if_the_cache_was_replaced_during_a_stage(tmp_path):
    campaign = finish_on_different_tokens({"optim.lr": [0.001, 0.002]}, tmp_path / "c")
    with pytest.raises(TrainingError, match=r"data\.cache_dir"):
        select_runs(campaign.definition, campaign.folder, "first")
