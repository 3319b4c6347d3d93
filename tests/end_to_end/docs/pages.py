"""The pages of the documentation, and the commands in them."""

import re
from pathlib import Path

from tests.checkout import ROOT

PAGES = [*sorted(ROOT.glob("*.md")), *sorted((ROOT / "docs").rglob("*.md"))]
DOCUMENTS = [page for page in PAGES if page.name not in ("CHANGELOG.md", "CONTRIBUTING.md", "cli.md")]
CHECKOUT_PAGES = [page for page in DOCUMENTS if page.name == "README.md"]
BLOCK = re.compile(r"^```bash(?P<mode>[^\n]*)\n(?P<text>.*?)^```", re.MULTILINE | re.DOTALL)


def commands(document: Path, mode: str) -> list[str]:
    """Extract the commands from a page's `bash` blocks of one mode, joining continuation lines.

    A block with indented lines is a script and counts as one command.
    """
    lines: list[str] = []
    for block in BLOCK.finditer(document.read_text()):
        if block["mode"].strip() == mode:
            text = block["text"].replace("\\\n", " ")
            if re.search(r"^ ", text, re.MULTILINE):
                lines.append(text)
                continue
            lines += [line.strip() for line in text.splitlines() if line.strip() and not line.strip().startswith("#")]
    return lines
