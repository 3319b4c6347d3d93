"""Print pip constraints that pin every requirement in pyproject.toml to its lower bound.

The pins are exact, so an installation fails if a bound is not a release or another library excludes it.
"""

import re
import tomllib
from pathlib import Path

PYPROJECT = Path(__file__).parents[1] / "pyproject.toml"


def pin_lowest_versions(pyproject: Path) -> list[str]:
    """Turn each requirement of the build, the package and its extras, such as `a>=1.2,<2`, into a pin: `a==1.2`."""
    settings = tomllib.loads(pyproject.read_text(encoding="utf-8"))
    project = settings["project"]
    requirements = settings["build-system"]["requires"] + project["dependencies"]
    for extra in project["optional-dependencies"].values():
        requirements += extra

    pins = set()
    for requirement in requirements:
        if requirement.startswith(f"{project['name']}["):  # an extra that includes other extras
            continue
        match = re.fullmatch(r"([\w.-]+)>=([\d.]+)(,<[\d.]+)?", requirement)
        if match is None:
            raise ValueError(f"{pyproject}: {requirement}: expected NAME>=VERSION or NAME>=VERSION,<VERSION.")
        pins.add(f"{match[1]}=={match[2]}")
    return sorted(pins)


if __name__ == "__main__":
    print("\n".join(pin_lowest_versions(PYPROJECT)))
