"""Keep the diagram of docs/appendix/development.md in sync with the enforced import layers."""

from __future__ import annotations

import re
import tomllib

from tests.checkout import ROOT


def test_diagram_matches_the_import_layers() -> None:
    page = (ROOT / "docs/appendix/development.md").read_text()
    documented = re.findall(r"^│ (\w+(?: \| \w+)*)", page, flags=re.MULTILINE)
    contracts = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["importlinter"]["contracts"]
    enforced = [layer.removesuffix(" | _moved | _imported") for layer in contracts[0]["layers"]]
    assert ["__main__", *documented] == enforced


def test_there_are_at_most_fifteen_packages() -> None:
    assert len(list(ROOT.glob("llama_c4/*/__init__.py"))) <= 15
