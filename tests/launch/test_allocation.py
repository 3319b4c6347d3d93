"""MIG instances and AMD GPUs are found and assigned to local jobs."""

from pathlib import Path

import pytest

from llama_c4.launch.allocation import CUDA, HIP, ROCR, list_visible_gpus
from llama_c4.launch.local import _Queue
from tests.launch.job_arrays import make_array

LISTING = """GPU 0: NVIDIA A30 (UUID: GPU-aa)
  MIG 2g.12gb     Device  0: (UUID: MIG-a0)
  MIG 2g.12gb     Device  1: (UUID: MIG-a1)
GPU 1: NVIDIA A30 (UUID: GPU-bb)"""


@pytest.fixture(autouse=True)
def _no_gpus(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    for name in (CUDA, HIP, ROCR):
        monkeypatch.delenv(name, raising=False)


def test_mig_instances_count_separately_and_do_not_shift_later_gpus(tmp_path: Path) -> None:
    assert list_visible_gpus() == []
    (tmp_path / "nvidia-smi").write_text(f"#!/bin/sh\necho '{LISTING}'\n")
    (tmp_path / "nvidia-smi").chmod(0o755)
    assert list_visible_gpus() == ["MIG-a0", "MIG-a1", "1"]


@pytest.mark.parametrize(("name", "expected"), [(HIP, ["2", "5"]), (ROCR, ["0", "1"])])
def test_each_job_gets_a_separate_amd_gpu(
    name: str, expected: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(name, "2,5")
    array = make_array("a", 2, "note")
    assert [_Queue(tmp_path, [array])._build_environment(array, index)[HIP] for index in (0, 1)] == expected
