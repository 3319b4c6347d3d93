"""Train a toy Llama with a custom optimizer through the real engine, with and without resumes from checkpoint files."""

import tempfile
from collections.abc import Collection, Sequence
from pathlib import Path

import torch
from torch import Tensor

from llama_c4.config.errors import ConfigError, DivergedError
from llama_c4.config.schema import RunConfig
from llama_c4.data.batch import Batch
from llama_c4.optim.lr_schedule import build_lr_function
from llama_c4.run.build import build_engine
from llama_c4.run.checks.estimate import build_run_plan
from llama_c4.run.compose import compose_config
from llama_c4.runtime.seeding import fork_global_generators, seed_global_generators
from llama_c4.storage.checkpoint.components import Components
from llama_c4.storage.checkpoint.format import read_checkpoint, write_checkpoint
from tests.tiny_training import tiny_runtime

VOCAB_SIZE, CONTEXT_LENGTH = 50, 8
TOY = (
    "model=llama", "model.num_layers=1", "model.hidden_size=16", "model.num_heads=2", "model.intermediate_size=24",
    f"model.vocab_size={VOCAB_SIZE}", f"model.context_length={CONTEXT_LENGTH}", "data=markov", "lr_schedule=cosine",
    "lr_schedule.warmup_steps=3", "training.batch_tokens=32", "training.micro_batch_size=2",
)  # fmt: skip


def compose_toy(overrides: Sequence[str], num_updates: int) -> RunConfig:
    budget = [f"training.total_updates={num_updates}", f"training.epoch_updates={num_updates}"]
    return compose_config([*TOY, *budget, *overrides])


def make_batch(micro_step: int) -> Batch:
    text = torch.randint(VOCAB_SIZE // 2, (2, CONTEXT_LENGTH + 1), generator=torch.Generator().manual_seed(micro_step))
    return Batch(text[:, :-1], text[:, 1:], 2 * CONTEXT_LENGTH)


def train(config: RunConfig, resume_after: Collection[int] = (), precision: str = "float32") -> dict[str, Tensor]:
    """Train with two micro-steps per update. After the given micro-steps, resume in a new engine from a file.

    Returns:
        The training weights, and the evaluation weights with the prefix `evaluation.`.
    """
    plan, runtime = build_run_plan(config), tiny_runtime(precision=precision)
    get_lr = build_lr_function(config.optim, config.lr_schedule, plan)
    with fork_global_generators(0, "survey"), tempfile.TemporaryDirectory() as folder:
        seed_global_generators(0)
        engine, path = build_engine(config, runtime, plan), Path(folder) / "state.pt"
        for micro_step in range(2 * plan.num_updates):
            if micro_step in resume_after:
                write_checkpoint(path, Components({"engine": engine}).collect(), header={}, progress={})
                seed_global_generators(0)
                engine = build_engine(config, runtime, plan)
                Components({"engine": engine}).restore(path, read_checkpoint(path))
            update = plan.update(micro_step // 2)
            engine.accumulate(make_batch(micro_step), update)
            if micro_step % 2:
                engine.apply(get_lr(update), update)
        evaluation = {f"evaluation.{name}": p.clone() for name, p in engine.evaluation_model().state_dict().items()}
        return evaluation | engine.state_dict()["model"]


def classify(class_path: str, *, num_updates: int = 60, resume_after: Collection[int] = (1, 6, 27, 44, 100)) -> str:
    """Return `exact`, `to rounding`, `rejected`, `differs` or `crashes`, followed by a colon and details."""
    try:
        for lr in (1e-3, 1e-5, 1e-7):  # some classes diverge at a usual learning rate
            try:
                config = compose_toy(["optim=custom", f"optim._target_={class_path}", f"optim.lr={lr}"], num_updates)
                expected = train(config)
                break
            except ConfigError as error:
                return f"rejected: {error}"
            except DivergedError:
                continue
        else:
            return "crashes: diverges at every learning rate"
        actual = train(config, resume_after)
    except Exception as error:
        return f"crashes: {error!r}"
    difference = max(float((actual[name] - expected[name]).abs().max()) for name in expected)
    return f"{'exact' if difference == 0 else 'to rounding' if difference < 1e-6 else 'differs'}: {difference:.1e}"
