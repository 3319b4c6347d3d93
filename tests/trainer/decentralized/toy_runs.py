"""Build the engine of a toy run from overrides, and train it in float64 on random tokens."""

import torch
from torch import Tensor

from llama_c4.config.schema import RunConfig
from llama_c4.data.batch import split_among_workers
from llama_c4.run.build import build_engine, count_micro_step_sequences
from llama_c4.run.checks.estimate import build_run_plan
from llama_c4.run.compose import compose_config
from tests.tiny_training import TinyStream, tiny_runtime

LR = 0.01
NUM_UPDATES = 7
BATCH_SEQUENCES = 12
TOY = f"""
    model=tiny model.num_layers=1 model.hidden_size=8 model.num_heads=2 model.intermediate_size=16 model.init_std=0.2
    model.vocab_size=17 model.context_length=4 data=markov runtime.precision=float64 lr_schedule.warmup_steps=1
    training.batch_tokens=48 training.total_updates={NUM_UPDATES} training.epoch_updates={NUM_UPDATES}
    optim.lr={LR}
"""
BETAS = "optim.beta1=0.9 optim.beta2=0.98"
ATC = "topology=packed4_atc"


def compose_toy(overrides: str) -> RunConfig:
    return compose_config([*TOY.split(), *overrides.split()])


def select_rule(path: str, **arguments: object) -> str:
    """Return the overrides of four workers with a rule."""
    overrides = [f"topology.rule.{name}={value}" for name, value in arguments.items()]
    return " ".join([ATC, f"topology.rule._target_={path}", *overrides])


class ToyRun:
    """An engine that trains at a constant learning rate.

    Attributes:
        outcomes: The results of the updates so far.
    """

    def __init__(self, overrides: str) -> None:
        self.config = compose_toy(overrides)
        self.plan = build_run_plan(self.config)
        self.engine = build_engine(self.config, tiny_runtime(), self.plan)
        self.outcomes = []

    def train(self) -> ToyRun:
        step_size = count_micro_step_sequences(self.config)
        for index in range(self.plan.num_updates):
            update = self.plan.update(index)
            for first in range(update.first_sequence, update.end_sequence, step_size):
                batch = TinyStream().batch(first, min(step_size, update.end_sequence - first))
                if self.config.topology.is_packed:
                    batch = split_among_workers(batch, self.config.topology.num_workers)
                self.engine.accumulate(batch, update)
            self.outcomes.append(self.engine.apply(LR, update))
        return self

    def get_weights(self, worker: int) -> dict[str, Tensor]:
        """Return a worker's weights. A single model stands for every worker."""
        if self.config.topology.is_packed:
            return self.engine.worker_weights(worker)
        return self.engine.evaluation_model().state_dict()


def assert_same_training(overrides: str, reference: str) -> None:
    """Assert that all workers end at the weights of a reference run, up to float64 rounding."""
    actual = ToyRun(overrides).train()
    expected = ToyRun(reference).train()
    for worker in range(actual.config.topology.num_workers):
        torch.testing.assert_close(actual.get_weights(worker), expected.get_weights(worker), rtol=0, atol=1e-12)
