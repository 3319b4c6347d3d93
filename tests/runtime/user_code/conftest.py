from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.user_project import Project, open_project


@pytest.fixture
def project(tmp_path: Path) -> Iterator[Project]:
    with open_project(tmp_path / "project") as opened:
        yield opened
