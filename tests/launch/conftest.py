"""Fixtures for a real SLURM, and for the campaigns that tests launch."""

import copy
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from llama_c4.data.sources.sample import _find_speech_files, pack_paragraphs
from llama_c4.launch.campaign.definition import find_definition, load_definition
from llama_c4.launch.campaign.schema import CampaignDefinition
from llama_c4.launch.slurm.cluster import SlurmCluster
from llama_c4.run.compose import compose_config
from llama_c4.run.preparation import run_preparation
from tests.data.small_corpus import configuration, write_rows
from tests.launch.campaign.small_campaign import TREE
from tests.launch.slurm.cluster import TestCluster
from tests.micro_run import BUDGET, SHAPE


@pytest.fixture
def cluster(slurm: TestCluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[SlurmCluster]:
    """A SLURM launcher that gives up quickly on jobs that leave the queue without a result."""
    monkeypatch.setattr("llama_c4.launch.slurm.cluster.ACCOUNTING_TIMEOUT_SECONDS", 5)
    yield SlurmCluster()


@pytest.fixture
def tree() -> dict[str, Any]:
    """A definition as nested values that a test may modify."""
    return copy.deepcopy(TREE)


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
