"""The GPU suite compares the losses with and without a CUDA graph, on micro-batches of unequal sizes."""

import json
from dataclasses import replace

import pytest

from llama_c4.tools.benchmark import gpu_suite

pytestmark = [pytest.mark.emulated_gpu, pytest.mark.slow, pytest.mark.release]

TOY = {"model": "tiny", "model.num_layers": 1, "model.vocab_size": 256, "runtime.compile": "false"}


def run_compared_steps(records):
    for name in gpu_suite.COMPARED_RUNS:
        gpu_suite.RUN_OVERRIDES[name] |= TOY
    gpu_suite.FULL_PROTOCOL = replace(gpu_suite.TRIAL_PROTOCOL, warmup=4, limit_seconds=600)
    return gpu_suite.run_suite(gpu_suite.COMPARED_RUNS, records=records, budget_minutes=14, is_trial=False)


def test_graph_and_eager_losses_agree(emulated, tmp_path):
    records = tmp_path / "records.jsonl"
    assert emulated.call(run_compared_steps, records) == 0, records.read_text()
    with_graph, without = map(json.loads, records.read_text().splitlines())
    assert with_graph["losses"] == pytest.approx(without["losses"], rel=1e-3)
