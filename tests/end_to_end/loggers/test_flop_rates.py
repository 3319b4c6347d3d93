"""A run's records relate its FLOP/s to its throughput and to the peak of its GPU."""

from pathlib import Path

import pytest

import llama_c4
from llama_c4.model.family import get_family
from llama_c4.results.runs.run_summary import read_run
from llama_c4.runtime import environment_record
from tests.micro_run import micro_overrides

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("streams", "num_passes"), [("split", 1), ("shared", 2)])
def test_mfu_counts_the_passes_of_all_workers(
    streams: str, num_passes: int, micro_cache: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    describe = environment_record.describe_hardware
    gpu = {"gpu": {"name": "NVIDIA A100-SXM4-80GB"}}
    monkeypatch.setattr(environment_record, "describe_hardware", lambda device: describe(device) | gpu)
    workers = ["topology=identity", "topology.num_workers=2", f"topology.streams={streams}"]
    settings = ["training.total_tokens=256", "training.epoch_tokens=256", "runtime.precision=bfloat16"]
    config = llama_c4.compose(*micro_overrides(micro_cache, tmp_path), *workers, *settings)
    folder = llama_c4.train(config)

    record = read_run(folder).get_records("train")[0]
    expected = num_passes * get_family(config.model).flops_per_token * record["targets_per_second"]
    assert record["flops_per_second"] == pytest.approx(expected)
    assert record["mfu"] == pytest.approx(expected / 312e12, abs=0, rel=1e-6)
    assert "MFU" in (folder / "run.log").read_text()
