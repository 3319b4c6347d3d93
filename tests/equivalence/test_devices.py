"""A checkpoint resumes correctly with a different optimizer kernel and on a different device."""

from pathlib import Path
from typing import Any

import pytest
import torch

from llama_c4.data.batch import Batch
from llama_c4.storage.checkpoint.format import read_checkpoint, write_checkpoint
from tests.tiny_llama import llama_engine, tiny_llama
from tests.tiny_packed import packed_batch, packed_config, packed_engine, packed_llama, update_at
from tests.tiny_training import TinyStream, accum_adamw, adamw

DEVICES = ["cpu", pytest.param("cuda", marks=pytest.mark.cuda)]


def build_engine(workers: int, device: str, optim: Any, kernel: str) -> Any:
    runtime = {"kernel": kernel, "device": torch.device(device)}
    if workers == 1:
        return llama_engine(tiny_llama().to(device), optim, **runtime)
    return packed_engine(packed_llama(workers).to(device), packed_config(num_workers=workers), optim=optim, **runtime)


def train(engine: Any, workers: int, device: str, updates: range) -> None:
    for t in updates:
        batch = TinyStream().batch(4 * t, 4) if workers == 1 else packed_batch(4 * t, 4, workers)
        on_device = Batch(batch.tokens.to(device), batch.targets.to(device), batch.num_targets)
        engine.accumulate(on_device, update_at(t, 4))
        engine.apply(0.01 * (1 - t / 10), update_at(t, 4))


@pytest.mark.parametrize("workers", [1, 2])
@pytest.mark.parametrize("device", DEVICES)
@pytest.mark.parametrize(
    ("optim", "kernels"), [(adamw(), ("fused", "foreach", "fused")), (accum_adamw(), ("foreach", "plain", "foreach"))]
)
def test_switching_kernel_and_device_matches_the_uninterrupted_run(
    workers: int, device: str, optim: Any, kernels: tuple[str, ...], tmp_path: Path
) -> None:
    uninterrupted = build_engine(workers, "cpu", optim, "plain")
    train(uninterrupted, workers, "cpu", range(6))
    for part, (part_device, kernel) in enumerate(zip((device, "cpu", device), kernels, strict=True)):
        engine = build_engine(workers, part_device, optim, kernel)
        if part:
            engine.load_state_dict(read_checkpoint(tmp_path / f"{part - 1}.pt").parts["engine"])
        train(engine, workers, part_device, range(2 * part, 2 * part + 2))
        write_checkpoint(tmp_path / f"{part}.pt", {"engine": engine.state_dict()}, header={}, progress={})
    parameters = dict(engine.evaluation_model().named_parameters())
    for name, p in uninterrupted.evaluation_model().named_parameters():
        torch.testing.assert_close(parameters[name].cpu(), p, rtol=1e-10, atol=1e-12)
