"""The generated pages in docs/reference/ are current and complete."""

import re

import pytest

from llama_c4.commands.main import COMMANDS
from llama_c4.config.fields import leaves
from scripts.generate_reference import PAGES, REFERENCE_DIR


@pytest.mark.parametrize("name", PAGES)
def test_page_is_current(name):
    assert (REFERENCE_DIR / name).read_text(encoding="utf-8") == PAGES[name](), "run `make docs`"


def test_every_setting_has_a_description():
    page = (REFERENCE_DIR / "settings.md").read_text(encoding="utf-8")
    described = set(re.findall(r"^\| `([\w.]+)` \| [^|]", page, re.MULTILINE))
    assert {key.replace(".class_path", "._target_") for key in leaves()} - described == set()


def test_every_command_has_a_section_and_every_argument_a_description():
    page = (REFERENCE_DIR / "cli.md").read_text(encoding="utf-8")
    current = {name for name, command in COMMANDS.items() if not command.replaced_by}
    assert sorted(re.findall(r"^### (\S+)$", page, re.MULTILINE)) == sorted(current)
    assert all(f"| `{name}` |" in page for name in {"analyze", *COMMANDS} - current)
    assert re.findall(r"^.*\|  \|$", page, re.MULTILINE) == []
