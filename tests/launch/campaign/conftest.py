"""The parsed definition of the small campaign."""

from pathlib import Path

import pytest

from llama_c4.launch.campaign.definition import parse_definition
from llama_c4.launch.campaign.schema import CampaignDefinition
from tests.launch.campaign.small_campaign import TREE, share_candidates


@pytest.fixture
def definition() -> CampaignDefinition:
    return parse_definition(TREE, source=Path("test.yaml"))


@pytest.fixture
def shared_candidates(monkeypatch: pytest.MonkeyPatch) -> None:
    """Skip the composition of a known definition, for tests of what happens after it."""
    share_candidates(monkeypatch)
