"""Every requirement has a lower bound, which continuous integration can install."""

from pathlib import Path

import pytest
from packaging.version import Version

from scripts.pin_lowest_versions import PYPROJECT, pin_lowest_versions

EXAMPLE = """
build-system.requires = ["builder>=1.2"]
project.name = "lab"
project.dependencies = ["a-b>=2.0.1,<3"]
project.optional-dependencies = {plot = ["c>=4"], dev = ["lab[plot]", "builder>=1.2"]}
"""


def test_every_requirement_has_one_lower_bound() -> None:
    names = [pin.partition("==")[0] for pin in pin_lowest_versions(PYPROJECT)]
    assert "torch" in names
    assert len(names) == len(set(names))


def test_pins_cover_the_build_and_the_extras(tmp_path: Path) -> None:
    pyproject = tmp_path / "pyproject.toml"
    pyproject.write_text(EXAMPLE)
    assert pin_lowest_versions(pyproject) == ["a-b==2.0.1", "builder==1.2", "c==4"]


def test_requirement_without_a_lower_bound_is_rejected(tmp_path: Path) -> None:
    pyproject = tmp_path / "pyproject.toml"
    pyproject.write_text(EXAMPLE.replace("c>=4", "c<4"))
    with pytest.raises(ValueError, match="c<4"):
        pin_lowest_versions(pyproject)


def test_the_oldest_hub_client_raises_if_it_cannot_list_a_folder() -> None:
    versions = dict(pin.split("==") for pin in pin_lowest_versions(PYPROJECT))
    assert Version(versions["huggingface-hub"]) >= Version("0.35.3")
