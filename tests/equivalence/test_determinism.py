"""Deterministic mode at realistic shapes, because some kernels are deterministic only for small inputs."""

import hashlib
import multiprocessing
from pathlib import Path

import pytest
import torch

from llama_c4.run.compose import compose_config

REPETITIONS = 3


def digests_of_gradients(overrides: list[str], folder: Path) -> list[str]:
    """Compute the gradients of one full micro-batch repeatedly, and return their SHA-256 digests."""
    from llama_c4.data.batch import Batch
    from llama_c4.run.build import build_engine
    from llama_c4.run.checks.estimate import build_run_plan
    from llama_c4.runtime.device_and_precision import build_runtime

    config = compose_config(overrides)
    runtime = build_runtime(config.runtime)
    plan = build_run_plan(config)
    engine = build_engine(config, runtime, plan)
    shape = (config.training.micro_batch_size, config.model.context_length)
    ids = torch.randint(0, config.model.vocab_size, (*shape,), generator=torch.Generator().manual_seed(0))
    batch = Batch(tokens=ids.to(runtime.device), targets=ids.roll(-1, 1).to(runtime.device), num_targets=ids.numel())
    digests = []
    for _ in range(REPETITIONS):
        engine.accumulate(batch, plan.update(0))
        digest = hashlib.sha256()
        for p in engine.evaluation_model().parameters():
            assert p.grad is not None
            digest.update(p.grad.cpu().numpy().tobytes())
            p.grad = None
        digests.append(digest.hexdigest())
    return digests


@pytest.mark.slow
@pytest.mark.parametrize(
    ("device", "micro_batch_size"),
    [
        pytest.param("cpu", 4, marks=pytest.mark.release),
        pytest.param("cuda", 32, marks=pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a CUDA device")),
    ],
)
def test_gradients_at_published_shapes_are_bitwise_reproducible(
    device: str, micro_batch_size: int, tmp_path: Path
) -> None:
    size = ["model=20m", "model.num_layers=1", f"training.micro_batch_size={micro_batch_size}", "optim.lr=1e-3"]
    machine = ["runtime=deterministic", f"runtime.device={device}", "data=markov"]
    # Use a separate process, because determinism, thread and allocator settings are process-wide.
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        digests = pool.apply(digests_of_gradients, ([*size, *machine], tmp_path))
    assert len(digests) == REPETITIONS and len(set(digests)) == 1
