"""Shared workload of the component benchmarks: a CPU run config and random tokens."""

import argparse

import torch

from llama_c4.config.schema import ModelConfig, RunConfig
from llama_c4.data.batch import Batch
from llama_c4.run.compose import compose_config
from llama_c4.runtime.device_and_precision import Runtime, build_runtime
from llama_c4.tools.profiling.cli import build_overrides


def compose_cpu_config(options: argparse.Namespace, *overrides: str) -> RunConfig:
    """Compose a CPU run from a command's options and additional overrides."""
    return compose_config(["data=markov", "runtime=cpu", *build_overrides(options), *overrides])


def set_up_cpu_run(options: argparse.Namespace, *overrides: str) -> tuple[RunConfig, Runtime]:
    """Compose a CPU run and configure this process for it, as training does."""
    config = compose_cpu_config(options, *overrides)
    return config, build_runtime(config.runtime)


def random_batch(model: ModelConfig, rows: int, rng: torch.Generator) -> Batch:
    """Sample a batch of `rows` sequences of random tokens."""
    token_ids = torch.randint(model.vocab_size, (rows, model.context_length + 1), generator=rng)
    tokens = token_ids[:, :-1].contiguous()
    targets = token_ids[:, 1:].contiguous()
    return Batch(tokens, targets, rows * model.context_length)
