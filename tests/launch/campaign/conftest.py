"""A small campaign definition, and helpers that set up and run campaigns."""

from __future__ import annotations

import copy
from pathlib import Path
from typing import Any

import pytest

from llama_c4.data.sources.sample import _find_speech_files, pack_paragraphs
from llama_c4.launch.campaign import driver
from llama_c4.launch.campaign.candidates import compose_candidates
from llama_c4.launch.campaign.definition import find_definition, load_definition, parse_definition
from llama_c4.launch.campaign.driver import Campaign, read_job_arrays
from llama_c4.launch.campaign.schema import CampaignDefinition
from llama_c4.launch.debug import DebugCluster
from llama_c4.launch.job_arrays import load_cluster
from llama_c4.run.compose import compose_config
from llama_c4.run.preparation import run_preparation
from tests.data.small_corpus import configuration, write_rows
from tests.end_to_end.conftest import BUDGET, SHAPE

TREE: dict[str, Any] = {
    "name": "test",
    "overrides": ["model=tiny", "data=markov", "optim.beta2=0.95"],
    "seeds": [42],
    "stages": {
        "first": {
            "axes": {"optim.lr": [0.001, 0.002, 0.004], "optim.weight_decay": [0, 0.1]},
            "promote": {"top": 2},
        },
        "second": {"axes": {"optim.beta2": [0.95, 0.99]}, "promote": {"top": 2}},
        "third": {"overrides": ["model.num_layers=6"]},
    },
}


@pytest.fixture
def tree() -> dict[str, Any]:
    """A definition as nested values that a test may modify."""
    return copy.deepcopy(TREE)


@pytest.fixture
def definition() -> CampaignDefinition:
    return parse_definition(TREE, source=Path("test.yaml"))


@pytest.fixture
def real_text(tmp_path: Path) -> list[str]:
    """Overrides of a one-second run on the first State of the Union addresses, with its token cache prepared."""
    texts = [text for path in _find_speech_files()[:6] for text in pack_paragraphs(path.read_text(), 2000)]
    write_rows(tmp_path / "text" / "en" / "c4-train.00000-of-00001.json.gz", texts[5:])
    write_rows(tmp_path / "text" / "en" / "c4-validation.00000-of-00001.json.gz", texts[:5])
    data = configuration(tmp_path / "text")
    source = ["data=c4_files", f"data.files={data.files}", f"data.tokenizer={data.tokenizer}"]
    source += ["data.tokenizer_revision=null", "data.prepare_processes=1", f"data.cache_dir={tmp_path / 'cache'}"]
    machine = ["runtime=cpu", "runtime.threads=1", "logging.progress=off"]
    overrides = [*SHAPE, "model.vocab_size=320", *source, *BUDGET, *machine]
    assert run_preparation(compose_config(overrides), verify=False) == 0
    return overrides


@pytest.fixture
def published() -> CampaignDefinition:
    return load_definition(find_definition(Path("campaign_20m_50m_90m")))


def set_up(definition: CampaignDefinition, folder: Path, *, launcher: str) -> Campaign:
    """Compose all candidates, and create or verify the campaign's folder."""
    return driver.set_up_campaign(definition, compose_candidates(definition, folder), folder, launcher=launcher)


def run_through(definition: CampaignDefinition, folder: Path) -> Campaign:
    """Set up, submit and run a campaign in this process, as one command would."""
    campaign, cluster = set_up(definition, folder, launcher="debug"), DebugCluster()
    cluster.submit(folder, read_job_arrays(definition, on="debug"))
    cluster.wait(folder, read_job_arrays(definition, on="debug"))
    return campaign


def states(campaign: Campaign) -> dict[str, list[str]]:
    """Return stage name → states of its jobs."""
    by_stage: dict[str, list[str]] = {}
    for status in load_cluster(campaign.launcher).read_statuses(
        campaign.folder, read_job_arrays(campaign.definition, on=campaign.launcher)
    ):
        by_stage.setdefault(status.array_name, []).append(status.state)
    return by_stage
