"""Download models from the Hugging Face Hub. Their tests skip if the Hub is unreachable, unless REQUIRE_HUB=1."""

from __future__ import annotations

import os

import pytest

from llama_c4.config.errors import CheckpointError
from llama_c4.config.pretrained.hub import HubError
from llama_c4.config.pretrained.source import find_pretrained


def download_or_skip(name: str) -> None:
    """Download a model's config, weights and tokenizer into the Hub's cache."""
    try:
        pretrained = find_pretrained(name)
        assert pretrained is not None and pretrained.find_weight_files() and pretrained.find_tokenizer_file()
    except CheckpointError as error:
        if not isinstance(error.__cause__, HubError) or os.environ.get("REQUIRE_HUB") == "1":
            raise
        pytest.skip(f"the Hugging Face Hub is unreachable: {error.__cause__}")
