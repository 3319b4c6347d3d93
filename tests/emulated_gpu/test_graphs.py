"""CUDA graphs in every engine: few launches remain on the host, and no call violates the capture rules."""

import gc
from collections.abc import Callable
from typing import Any

import pytest
import torch

from llama_c4.data.batch import Batch
from llama_c4.trainer.cuda_graphs import WARMUP_RUNS, GraphRunner, capture_cuda_graph
from tests.emulated_gpu.machine import EmulatedGpus
from tests.emulated_gpu.operators import stop_computing
from tests.tiers import mark_release

pytestmark = [pytest.mark.emulated_gpu, pytest.mark.slow]

SMALL = "model=tiny model.num_layers=2 runtime.compile=false"
COMPILED = "model=20m model.num_layers=2 topology.num_workers=8 training.micro_batch_size=16"  # as in test_updates.py
RUNS = {
    "gossip of 4": (f"{SMALL} topology=packed4_awc", 1, 8, 0),
    "gossip of 8, compiled": (f"{COMPILED} topology=packed4_awc", 1, 8, 0),
    "gossip of 8, sequential": (f"{SMALL} topology=packed8_awc runtime.batch_workers=false", 1, 8, 0),
    "no gossip": (f"{SMALL} topology=packed4_identity", 1, 68, 1),  # the host checks for diverged workers
    "muon": (f"{SMALL} optim=muon", 1, 116, 1),
    "full batch": (f"{SMALL} trainer=full_batch data.fixed_tokens=8192 training.micro_batch_size=8", 4, 49, 2),
}
"""Name → (overrides, graph replays, maximum launches outside graphs, host syncs), each per update."""


@pytest.mark.parametrize("run", mark_release(RUNS, "gossip of 8, compiled"))
def test_cuda_graph_leaves_few_launches_and_host_syncs(trained: Callable[..., dict[str, Any]], run: str) -> None:
    overrides, replays, launches, waits = RUNS[run]
    *updates, last = trained(8, f"{overrides} runtime.cuda_graph=true")["updates"]
    assert (last["replays"], last["waits"]) == (replays, waits)
    assert last["launches"] <= launches
    assert not any(update["faults"] for update in [*updates, last])


def measure_memory_after_an_invalidated_capture() -> int:
    def work(batches: object) -> float:
        return torch.ones(2**28, device="cuda").sum().item()  # synchronizes, which a capture forbids

    stop_computing()
    tokens, messages = torch.zeros(4, device="cuda"), []
    recorder = GraphRunner(tokens.device, capture_cuda_graph)
    for _ in range(WARMUP_RUNS + 2):
        assert recorder.replay([Batch(tokens, tokens, 4)], work, log=messages.append) is None
        with recorder.use_side_stream():
            work([])
    assert len(messages) == 1 and torch.cuda.current_stream() == torch.cuda.default_stream()
    torch.cuda.set_rng_state(torch.cuda.get_rng_state())
    gc.collect()
    torch.cuda.empty_cache()
    return torch.cuda.memory_reserved()


def test_work_continues_after_an_invalidated_capture_and_its_memory_is_released(emulated: EmulatedGpus) -> None:
    assert emulated.call(measure_memory_after_an_invalidated_capture) < 2**30
