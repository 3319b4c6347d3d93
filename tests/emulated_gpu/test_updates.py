"""GPU behaviour of training: kernel launches, host syncs, recompilation, peak memory and CUDA graphs."""

from collections.abc import Callable
from typing import Any

import pytest

from tests.tiers import mark_release

pytestmark = [pytest.mark.emulated_gpu, pytest.mark.slow]

Trained = Callable[..., dict[str, Any]]
TINY = "model=tiny model.num_layers=2"
TWO_LAYERS = "model=20m model.num_layers=2"  # compiled in half a minute
EAGER = "runtime.compile=false"
ELEVEN_MICRO_STEPS = "model.context_length=512 training.batch_tokens=22528 training.micro_batch_size=4"
EIGHT_WORKERS = "topology=packed4_awc topology.num_workers=8 training.micro_batch_size=16"

UPDATES = {
    "eager": (f"{TINY} {EAGER}", 536, 0),
    "compiled": (TINY, 244, 0),
    "compiled, chunked loss": (TWO_LAYERS, 195, 0),
    "compiled, activation checkpointing": (f"{TINY} runtime.recompute=true", 296, 0),
    "gossip": (f"{TINY} {EAGER} topology=packed4_awc", 349, 0),
    "gossip, compiled": (f"{TWO_LAYERS} {EIGHT_WORKERS}", 352, 0),
    "no gossip": (f"{TINY} {EAGER} topology=packed4_identity", 338, 1),  # the host checks for diverged workers
    "full batch": (f"{TINY} {EAGER} trainer=full_batch data.fixed_tokens=8192 training.micro_batch_size=16", 521, 2),
}
"""Name → (overrides, launches per update, host syncs per update). Launches are kernels, copies and fills.

Lower a count when it improves. An increase needs a reason.
"""
COMPILED_VARIANTS = ("compiled, chunked loss", "gossip, compiled")

SIZES = {
    "tiny": f"model=tiny {EAGER}",
    "20m": f"model=20m {EAGER}",
    "90m": f"model=90m {EAGER}",
    "GQA, QK-norm, untied": f"model=20m {EAGER} model.num_kv_heads=1 model.qk_norm=true model.tie_embeddings=false",
    "eight workers of 20m": f"model=20m {EAGER} {EIGHT_WORKERS}",
}


@pytest.mark.parametrize("run", mark_release(UPDATES, *COMPILED_VARIANTS, "compiled, activation checkpointing"))
def test_update_stays_within_its_launch_and_sync_counts_without_recompiling(trained: Trained, run: str) -> None:
    overrides, launches, waits = UPDATES[run]
    result = trained(4, overrides)
    first, *others = result["updates"]
    assert max(update["waits"] for update in others) <= waits
    assert max(update["launches"] for update in others) <= launches + 5
    assert {update["graphs"] for update in others} == {first["graphs"]} and result["graph_breaks"] == 0


@pytest.mark.parametrize("run", mark_release([*SIZES, "compiled", *COMPILED_VARIANTS], *COMPILED_VARIANTS))
def test_memory_estimate_is_within_a_sixth_of_the_peak_allocation(trained: Trained, run: str) -> None:
    result = trained(4, UPDATES[run][0] if run in UPDATES else SIZES[run])
    assert 5 / 6 < result["estimated_bytes"] / result["peak_bytes"] < 7 / 6


@pytest.mark.parametrize(
    "overrides",
    [f"model=20m {ELEVEN_MICRO_STEPS} {EAGER}", pytest.param(TINY, marks=pytest.mark.release)],
    ids=["eager, 11 micro-steps", "compiled"],
)
def test_a_whole_update_is_one_graph(trained: Trained, overrides: str) -> None:
    *_, last = trained(6, f"{overrides} runtime.cuda_graph=true")["updates"]
    assert (last["replays"], last["waits"], last["faults"]) == (1, 0, 0)
    assert last["launches"] <= 40
