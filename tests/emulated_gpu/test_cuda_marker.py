"""The tests that are marked `cuda` pass on the emulated GPU."""

import os
from pathlib import Path
from xml.etree import ElementTree

import pytest

from tests.emulated_gpu.machine import EmulatedGpus
from tests.warm_start import ROOT

pytestmark = [pytest.mark.emulated_gpu, pytest.mark.slow]


def run_pytest(args: list[str]) -> int:
    return int(pytest.main(args))


def test_all_cuda_tests_run_and_pass(emulated: EmulatedGpus, tmp_path: Path) -> None:
    # Collecting all files would take longer than these tests.
    files = [str(path) for path in sorted(ROOT.glob("tests/**/test_*.py")) if "mark." + "cuda" in path.read_text()]
    options = ["-m", "cuda", "-p", "no:cacheprovider", f"--basetemp={tmp_path}/temp", f"--junitxml={tmp_path}/report"]
    options += ["-p", "no:hypothesispytest"]  # it would parse all of the emulated GPU's torch, in search of constants
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    process = emulated.start_function(run_pytest, [*options, *files], environment=environment)
    assert process.wait() == 0, "".join(process.output())
    report = ElementTree.parse(tmp_path / "report")
    assert len(report.findall(".//testcase")) >= len(files) and not report.findall(".//skipped")
