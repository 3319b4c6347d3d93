"""Keep the package table of docs/architecture.md in sync with the enforced import layers."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def test_package_table_matches_the_import_layers() -> None:
    page = (ROOT / "docs/architecture.md").read_text()
    documented = {name: int(layer) for layer, name in re.findall(r"^\| (\d+) \| `(\w+)` \|", page, flags=re.MULTILINE)}
    contracts = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["importlinter"]["contracts"]
    (layers,) = [contract["layers"] for contract in contracts if contract["type"] == "layers"]
    enforced = {name: number for number, layer in enumerate(reversed(layers), 1) for name in layer.split(" | ")}
    del enforced["__main__"]
    assert documented == enforced
    assert {path.parent.name for path in ROOT.glob("llama_c4/*/__init__.py")} <= documented.keys()
