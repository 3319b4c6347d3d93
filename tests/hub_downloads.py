"""Download from the Hugging Face Hub. A test skips if the Hub is unavailable, unless REQUIRE_HUB=1."""

import os
from pathlib import Path
from typing import NoReturn

import pytest

from llama_c4.config.errors import CheckpointError
from llama_c4.config.pretrained.hub import HubError, download_file
from llama_c4.config.pretrained.source import find_pretrained


def _skip_unless_required(error: Exception) -> NoReturn:
    if os.environ.get("REQUIRE_HUB") == "1":
        raise error
    pytest.skip(f"needs the Hugging Face Hub: {error}")


def download_file_or_skip(repository: str, name: str, *, revision: str | None = None) -> Path:
    """Download one file into the Hub's cache, and return its path."""
    try:
        path = download_file(repository, name, revision)
    except HubError as error:
        _skip_unless_required(error)
    assert path is not None, f"{repository} has no file {name}"
    return path


def download_model_or_skip(name: str) -> None:
    """Download a model's config, weights and tokenizer into the Hub's cache."""
    try:
        pretrained = find_pretrained(name)
        assert pretrained is not None and pretrained.find_weight_files() and pretrained.find_tokenizer_file()
    except CheckpointError as error:
        if not isinstance(error.__cause__, HubError):
            raise
        _skip_unless_required(error)
