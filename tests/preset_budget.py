"""Compose commands as versions up to 0.16 did, whose packed workers always had their preset's token budget."""

from unittest import mock


def as_version_0_16():
    return mock.patch("llama_c4.run.packed_budget._TOLERANCE", float("inf"))
