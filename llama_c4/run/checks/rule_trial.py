"""Test a custom rule before training, on a narrow stand-in for the model, with random gradients.

The trial trains once without interruption, and once with the rule's state saved and loaded before every update. Both
must end at the same values. A resumed run also loses the rule's global variables. To expose these, an unrelated run of
another size, speed and learning rate takes turns with the second run.
"""

import inspect
from contextlib import suppress
from dataclasses import replace
from itertools import count

import torch
from torch import Tensor

from llama_c4.config.architecture import require_llama
from llama_c4.config.dotted_keys import apply_settings
from llama_c4.config.errors import CheckpointError, ConfigError, TrainingError
from llama_c4.config.fields import RULE_KEY
from llama_c4.config.instantiate import import_target
from llama_c4.config.param_groups import get_reference_lr, list_optimizer_classes
from llama_c4.config.schema import PackedConfig, RunConfig
from llama_c4.model.arena import Arena
from llama_c4.model.llama import build_model
from llama_c4.optim.packed_optimizer import LocalOptimizers
from llama_c4.run.checks.estimate import build_run_plan
from llama_c4.runtime.distributed.torchrun_env import warn_once
from llama_c4.storage.checkpoint.format import to_plain
from llama_c4.trainer.decentralized.graphs import build_topology
from llama_c4.trainer.decentralized.rule import CustomRule
from llama_c4.trainer.decentralized.schedule import MixingSchedule

MAX_UPDATES = 64
MAX_LOCAL_STEPS = 30
"""Longer rounds are shortened, so that the trial sees two of them end."""
SMALL_WIDTH = 8
LARGE_WIDTH = 128
"""The width of a second attempt, for rules that need a minimum size, such as a rank or a block size."""
_RESUME_HINT = (
    "Keep everything that it changes in workers.state, not in global variables or its arguments, and store no two "
    "tensors that share memory."
)


def check_rule(config: RunConfig) -> None:
    """Check that a run's rule, if it has one, updates and resumes. The global generators are left unchanged.

    Raises:
        ConfigError: A check failed. The message gives the reason.
    """
    topology = config.topology
    if not topology.is_packed or topology.rule is None:
        return
    # Compiling for the stand-in's shapes would take far longer than the trial.
    with torch.compiler.set_stance("force_eager"):
        uninterrupted = _train_at_smallest_width(config, topology)
        try:
            resumed = _train_with_resumes(config, topology, uninterrupted.width)
        except (TrainingError, CheckpointError) as error:
            raise ConfigError(f"{error}\nThis happened only in a test of resuming. {_RESUME_HINT}") from error
        if not resumed.has_same_results(uninterrupted):
            raise ConfigError(
                f"{RULE_KEY}._target_={topology.rule.class_path}: a resumed run would differ from an uninterrupted one "
                f"(in a test of {resumed.num_updates} updates). {_RESUME_HINT}"
            )
        for warning in _list_warnings(config, topology, uninterrupted):
            warn_once(f"{RULE_KEY}._target_={topology.rule.class_path}: {warning}")


def _list_warnings(config: RunConfig, topology: PackedConfig, run: _TrialRun) -> list[str]:
    """List the signs that a rule does not do what its author expects."""
    assert topology.rule is not None
    warnings = []
    if not run.bytes_sent and topology.num_workers > 1:
        warnings.append(
            f"sent no bytes in a test of {run.num_updates} updates. If it combines rows without mix(), add to "
            "workers.bytes_sent. If it communicates later, that part is untested; use workers.ends_round for its period"
        )
    function = import_target(RULE_KEY, topology.rule.class_path)
    if list_optimizer_classes(config.optim) and "moments" in inspect.unwrap(function).__code__.co_names:
        warnings.append("workers.moments is empty with a custom optimizer, so the rule mixes no moments")
    if topology.local_steps > 1 and run.num_updates > 1:
        with suppress(ConfigError):  # a rule that fails with other rounds depends on them
            without_rounds = _train_at_smallest_width(config, apply_settings(topology, {"local_steps": 1}))
            if without_rounds.width == run.width and without_rounds.has_same_results(run):
                warnings.append(f"topology.local_steps={topology.local_steps} had no effect. Use workers.ends_round")
    return warnings


def _train_at_smallest_width(config: RunConfig, topology: PackedConfig) -> _TrialRun:
    for width in (SMALL_WIDTH, LARGE_WIDTH):
        run = _TrialRun(config, topology, width)
        try:
            for index in range(run.num_updates):
                run.update(index)
        except TrainingError as error:
            last_error = error
        else:
            return run
    hint = "This was a test on the CPU, on a model of another width. run.debug=true skips it."
    raise ConfigError(f"{last_error}\n{hint}") from last_error


def _train_with_resumes(config: RunConfig, topology: PackedConfig, width: int) -> _TrialRun:
    run = _TrialRun(config, topology, width)
    unrelated = _TrialRun(config, topology, width, vocab_factor=4)
    unrelated.lr *= 2
    unrelated_indices = count()
    for index in range(run.num_updates):
        saved = to_plain(run.rule.state_dict(), key_path="rule")
        run.rule.load_state_dict(saved)
        run.update(index)
        if index % 3 != 0:  # the unrelated run advances at two thirds of the speed
            unrelated.update(next(unrelated_indices))
    return run


class _TrialRun:
    """Workers with the model's parameter names. Runs of the same size get the same weights and gradients."""

    def __init__(self, config: RunConfig, topology: PackedConfig, width: int, vocab_factor: int = 2) -> None:
        self.width = width
        self.num_updates = min(MAX_UPDATES, build_run_plan(config).num_updates)
        self._graph = build_topology(topology)
        self._schedule = MixingSchedule(min(topology.local_steps, MAX_LOCAL_STEPS), self.num_updates)
        self.lr = get_reference_lr(config.optim)
        self._generator = torch.Generator().manual_seed(0)
        self.bytes_sent = 0.0

        shape = replace(
            require_llama(config.model, "a packed topology"),
            vocab_size=vocab_factor * width,
            hidden_size=width,
            intermediate_size=2 * width,
            num_heads=1,
            num_kv_heads=None,
            head_dim=None,
        )
        dtype = torch.float64 if config.runtime.precision == "float64" else torch.float32
        model = build_model(
            shape, seed=0, device="cpu", dtype=dtype, attention="reference", num_workers=topology.num_workers
        )
        self._arena = Arena(model)
        self._moments: dict[str, Tensor] = {}
        if not list_optimizer_classes(config.optim):
            self._moments = LocalOptimizers(config.optim, self._arena, kernel="plain").storages
        assert topology.rule is not None
        self.rule = CustomRule(topology.rule, self._arena, self._moments, seed=0)

    def update(self, index: int) -> None:
        self._arena.gradients.uniform_(-0.1, 0.1, generator=self._generator)
        self.bytes_sent += self.rule.apply(
            step=index + 1,
            lrs=[self.lr] * self._arena.num_workers,
            ends_round=self._schedule.ends_round(index),
            local_step=self._step,
            get_round=self._graph.round,
            gamma=1.0,
        )

    def _step(self) -> None:
        """Change the weights and moments differently in each worker. The real optimizers would take much longer."""
        self._arena.parameters.sub_(self._arena.gradients, alpha=self.lr)
        for moment in self._moments.values():
            moment.lerp_(torch.rand(moment.shape, dtype=moment.dtype, generator=self._generator), 0.1)

    def has_same_results(self, other: _TrialRun) -> bool:
        pairs = zip(self._list_results(), other._list_results(), strict=True)
        return all(torch.allclose(first, second, rtol=0, atol=0, equal_nan=True) for first, second in pairs)

    def _list_results(self) -> list[Tensor]:
        return [self._arena.parameters, *self._moments.values(), torch.tensor(self.bytes_sent, dtype=torch.float64)]
