"""The version number changes with every release."""

import re
from pathlib import Path

import llama_c4


def test_version_is_the_newest_changelog_entry():
    changelog = (Path(__file__).parents[2] / "CHANGELOG.md").read_text(encoding="utf-8")
    versions = re.findall(r"^## (\S+)$", changelog, re.MULTILINE)
    assert versions[0] == llama_c4.__version__
    assert versions == sorted(set(versions), key=lambda version: [int(n) for n in version.split(".")], reverse=True)
