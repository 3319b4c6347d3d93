"""The manual documents the record fields and run states that the code writes."""

import re
from pathlib import Path
from typing import get_args

import pytest

from llama_c4.storage.checkpoint.run_folder import Status
from llama_c4.storage.metrics.records import FIELDS_BY_KIND

DOCS = Path(__file__).resolve().parents[3] / "docs"
TEXT = "".join((DOCS / name).read_text(encoding="utf-8") for name in ("runs.md", "appendix/formats.md"))
NAMED = set(re.findall(r"`([^`\s]+)`", TEXT))


@pytest.mark.parametrize("kind", FIELDS_BY_KIND)
def test_every_field_of_a_record_is_documented(kind: str) -> None:
    assert {kind, *FIELDS_BY_KIND[kind]} - {"kind"} <= NAMED


def test_every_state_of_a_run_is_documented() -> None:
    assert set(get_args(Status)) <= NAMED
