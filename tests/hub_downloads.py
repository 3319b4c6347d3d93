"""Download from the Hugging Face Hub. A test skips if its download fails, unless REQUIRE_HUB=1."""

from __future__ import annotations

import os
from pathlib import Path
from typing import NoReturn

import huggingface_hub
import pytest

from llama_c4.config.errors import CheckpointError
from llama_c4.config.pretrained.hub import HubError
from llama_c4.config.pretrained.source import find_pretrained


def _skip_unless_required(error: Exception) -> NoReturn:
    if os.environ.get("REQUIRE_HUB") == "1":
        raise error
    pytest.skip(f"needs the Hugging Face Hub: {error}")


def download_file_or_skip(repository: str, name: str, *, revision: str | None = None) -> Path:
    """Download one file into the Hub's cache, and return its path."""
    try:
        return Path(huggingface_hub.hf_hub_download(repository, name, revision=revision))
    except Exception as error:  # the exception types vary between client releases
        _skip_unless_required(error)


def download_model_or_skip(name: str) -> None:
    """Download a model's config, weights and tokenizer into the Hub's cache."""
    try:
        pretrained = find_pretrained(name)
        assert pretrained is not None and pretrained.find_weight_files() and pretrained.find_tokenizer_file()
    except CheckpointError as error:
        if not isinstance(error.__cause__, HubError):
            raise
        _skip_unless_required(error)
