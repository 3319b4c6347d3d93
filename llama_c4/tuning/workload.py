"""What comparisons of parts compute with: a run on this CPU, and random tokens."""

from __future__ import annotations

import argparse

import torch

from llama_c4.config.compose import compose_config
from llama_c4.config.schema import ModelConfig, RunConfig
from llama_c4.data.batch import Batch
from llama_c4.runtime.device_and_precision import Runtime, build_runtime
from llama_c4.tuning.cli import overrides_of


def config_of(options: argparse.Namespace, *more: str) -> RunConfig:
    """The run that the options of a command choose (see `overrides_of`), with more overrides."""
    return compose_config(["data=markov", "runtime=cpu", *overrides_of(options), *more])


def cpu_run(options: argparse.Namespace, *more: str) -> tuple[RunConfig, Runtime]:
    """The same, and this process set up for it as for training."""
    config = config_of(options, *more)
    return config, build_runtime(config.runtime)


def random_batch(model: ModelConfig, rows: int, random: torch.Generator) -> Batch:
    """So many sequences of random tokens."""
    ids = torch.randint(model.vocab_size, (rows, model.context_length + 1), generator=random)
    return Batch(ids[:, :-1].contiguous(), ids[:, 1:].contiguous(), rows * model.context_length)
