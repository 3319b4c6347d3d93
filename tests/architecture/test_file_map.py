"""The table of docs/architecture.md names files that are there."""

from __future__ import annotations

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def test_the_files_of_the_table_are_there() -> None:
    section = (ROOT / "docs/architecture.md").read_text().split("## Which file?")[1].split("\n## ")[0]
    rows = re.findall(r"^\| `(\w+)` \| (.+) \|$", section, flags=re.MULTILINE)
    source = ROOT / "llama_c4"
    assert {folder for folder, _ in rows} == {path.parent.name for path in source.glob("*/__init__.py")} | {
        "training_plan"
    }
    for folder, files in rows:
        for name in re.findall(r"`(\w+)`(?=:| lists| and)", files):
            assert any((source / place).is_file() for place in (f"{folder}/{name}.py", f"{name}.py")), (folder, name)
