"""The GPU suite passes despite TF32 and rounding noise, and fails if a CUDA graph replays stale data."""

import io
import json
from contextlib import redirect_stdout
from dataclasses import replace
from unittest.mock import Mock

import pytest

from llama_c4.model.ops.tiling import CHUNK_ROWS, SOFTMAX_ROWS
from llama_c4.tools.benchmark import gpu_suite
from llama_c4.tools.parity import runner
from llama_c4.tools.parity.cases import CASE_GROUPS
from llama_c4.tools.parity.runner import run_parity
from llama_c4.tools.profiling import measure
from llama_c4.trainer import cuda_graphs
from tests.emulated_gpu.machine import EmulatedGpus
from tests.emulated_gpu.timing import measure_without_reference_matmul
from tests.micro_run import SHAPE

pytestmark = [pytest.mark.emulated_gpu, pytest.mark.slow]

TOY = {"model": "tiny", "model.num_layers": 1, "model.vocab_size": 256, "runtime.compile": "false"}
CONTAINER = {"TORCH_ALLOW_TF32_CUBLAS_OVERRIDE": "1"}


def run_compared_steps(records):
    for name in gpu_suite.COMPARED_RUNS:
        gpu_suite.RUN_OVERRIDES[name] |= TOY
    gpu_suite.FULL_PROTOCOL = replace(gpu_suite.TRIAL_PROTOCOL, warmup=4, limit_seconds=600)
    measure._measure = measure_without_reference_matmul
    return gpu_suite.run_suite(gpu_suite.COMPARED_RUNS, records=records, budget_minutes=14, is_trial=False)


@pytest.mark.release
def test_graph_and_eager_losses_agree(emulated, tmp_path):
    records = tmp_path / "records.jsonl"
    assert emulated.call(run_compared_steps, records) == 0, records.read_text()
    with_graph, without = map(json.loads, records.read_text().splitlines())
    assert with_graph["losses"] == pytest.approx(without["losses"], rel=1e-3)


def measure_in_this_process(runs, protocol):
    results = {}
    for name, run in runs.items():
        results[name] = {"status": "measured", **measure_without_reference_matmul(run, protocol, Mock())}
    return results


def run_with_nearly_equal_rates(records, has_stale_rate):
    small_batch = {"model.context_length": 16, "training.batch_tokens": 48, "training.micro_batch_size": 2}
    for name, rate in zip(gpu_suite.COMPARED_RUNS, (0.0056, 0.0056 * (1 + 1e-6)), strict=True):
        gpu_suite.RUN_OVERRIDES[name] |= TOY | small_batch | {"optim.lr": rate, "runtime.threads": 1}
    gpu_suite.FULL_PROTOCOL = replace(gpu_suite.FULL_PROTOCOL, windows=1, updates=1)
    gpu_suite.measure_runs = measure_in_this_process
    if has_stale_rate:
        try_replay = cuda_graphs.GraphedEngine._try_replay
        history = []

        def replay_with_captured_rate(engine, key, scalars, update):
            if update.index <= cuda_graphs.WARMUP_RUNS:
                history.append(scalars)
            return try_replay(engine, key, history[-1], update)

        cuda_graphs.GraphedEngine._try_replay = replay_with_captured_rate
    return gpu_suite.run_suite(gpu_suite.COMPARED_RUNS, records=records, budget_minutes=10, is_trial=False)


@pytest.mark.parametrize(("has_stale_rate", "exit_code"), [(False, 0), (True, 1)])
def test_a_stale_rate_fails_but_a_nearly_equal_rate_passes(has_stale_rate, exit_code, emulated, tmp_path):
    assert emulated.call(run_with_nearly_equal_rates, tmp_path / "records.jsonl", has_stale_rate) == exit_code
    (page,) = tmp_path.glob("gpu_suite/*/page.md")
    assert ("graph disagree" if has_stale_rate else "graph agree") in page.read_text()


def run_eager_parity_step(records):
    gpu_suite.COMMANDS["parity"] += f" --skip compiled {' '.join(SHAPE)}"
    return gpu_suite.run_suite(["parity"], records=records, budget_minutes=10, is_trial=False)


def test_parity_passes_in_a_container_that_allows_tf32(emulated, tmp_path):
    exit_code = emulated.call(run_eager_parity_step, tmp_path / "records.jsonl", **CONTAINER)
    (output,) = tmp_path.glob("gpu_suite/*/parity.txt")
    table = output.read_text()
    assert exit_code == 0, table
    passed = {row[:26].strip() for row in table.splitlines() if row.endswith(" yes")}
    assert {"attention=flash", "cuda_graph", "precision=float32"} <= passed
    assert "flex" not in table


def run_parity_with_stale_tokens():
    cuda_graphs._copy_tensors = lambda destinations, sources: None
    with redirect_stdout(io.StringIO()) as output:
        exit_code = run_parity(SHAPE, skip=set(CASE_GROUPS) - {"cuda_graph"})
    return exit_code, output.getvalue()


def test_parity_fails_if_a_graph_replays_stale_tokens(emulated):
    """The suite's training runs cannot detect this, because they repeat one batch."""
    exit_code, table = emulated.call(run_parity_with_stale_tokens)
    assert exit_code == 1 and table.count(" NO\n") == 2, table


def run_compiled_parity():
    from tests.emulated_gpu.interpreter import interpret_triton

    interpret_triton()
    # The interpreter is too slow for the real batches. These 80 tokens still make two full chunks and a remainder.
    CHUNK_ROWS["cuda"] = SOFTMAX_ROWS["cuda"] = 32
    small_batch = (*SHAPE, "training.batch_tokens=80", "training.micro_batch_size=5")
    compiled = [case for case in runner.CASES if case.group == "compiled" and case.kind != "full_size"]
    runner.CASES = [replace(case, shared_overrides=(*case.shared_overrides, *small_batch)) for case in compiled]
    with redirect_stdout(io.StringIO()) as output:
        run_parity(SHAPE)
    return output.getvalue()


@pytest.mark.release
def test_compiled_parity_passes_in_a_container_that_allows_tf32(tmp_path):
    with EmulatedGpus(tmp_path, TRITON_INTERPRET="1", **CONTAINER) as interpreted:
        table = interpreted.call(run_compiled_parity)
    assert "3 passed, 0 failed" in table, table
