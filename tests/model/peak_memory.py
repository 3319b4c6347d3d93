"""Measure the peak memory of training on the CPU."""

from collections.abc import Callable
from itertools import accumulate

import torch

from llama_c4.config.schema import ModelConfig, SpeedrunConfig
from llama_c4.model.llama import build_model
from llama_c4.model.speedrun.model import build_speedrun


def measure_peak_bytes(work: Callable[[], None]) -> int:
    """Measure the peak bytes held by torch's allocator. The result is deterministic."""
    with torch.autograd.profiler.profile(profile_memory=True) as profile:
        work()
    changes = (event.nbytes() for event in profile.kineto_results.events() if event.name() == "[memory]")
    return max(accumulate(changes))


def measure_training_peak(
    config: ModelConfig, *, micro_batch_size: int, precision: str, loss: str, recompute: bool = False
) -> int:
    """Measure the peak bytes of two updates. The second has optimizer state and accumulates two micro-steps."""
    tokens = torch.randint(0, config.vocab_size, (micro_batch_size, config.context_length))

    def train() -> None:
        dtype = torch.float64 if precision == "float64" else torch.float32
        build = build_speedrun if isinstance(config, SpeedrunConfig) else build_model
        model = build(config, seed=0, device="cpu", dtype=dtype, attention="auto", loss=loss)
        model.recompute = recompute
        optimizer = torch.optim.AdamW(model.parameters(), fused=True)
        for num_micro_steps in (1, 2):
            for _ in range(num_micro_steps):
                with torch.autocast("cpu", dtype=torch.bfloat16, enabled=precision == "bfloat16"):
                    total = model.loss_sum(tokens, tokens)
                total.backward()
            optimizer.step()
            optimizer.zero_grad()

    return measure_peak_bytes(train)
