"""A run with drawn callbacks equals a plain float64 loop across stops, branches and ranks, or its resume is refused.

The release tier has 300 cases. Run a part of them with, for example, `-m release -k part3`.
"""

import importlib
import inspect
import math
import random
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import torch

import llama_c4
from llama_c4.config.errors import TrainingError, UserError
from llama_c4.run.preparation import run_preparation
from llama_c4.run.train import run_training
from llama_c4.training_plan import Progress
from tests.command_line import quiet_environment
from tests.end_to_end.extensions import callback_helpers, callback_kinds
from tests.end_to_end.extensions.callback_loop import (
    BATCH_SEQUENCES,
    EPOCH_UPDATES,
    LENGTH,
    NUM_MICRO_BATCHES,
    NUM_UPDATES,
    train_with_callbacks,
)
from tests.end_to_end.runs import final_parts
from tests.micro_run import DATA, SHAPE
from tests.tiers import slow_after_first_case

KINDS_MODULE = callback_kinds.__name__
HELPERS_MODULE = callback_helpers.__name__
KINDS = [
    name
    for name, kind in inspect.getmembers(callback_kinds, inspect.isclass)
    if kind.__module__ == KINDS_MODULE and not name.startswith("_") and name != "Tally"
]
AUX_LOSSES = {"GrowingLoss", "LossWithBuffer", "FrozenTeacher"}
NEED_NORMUON = {"MomentumAtTrainStart", "MomentumAtUpdateEnd", "MomentumBeforeStep"}
NEED_DAMPED_LLAMA = {"ModuleNumber", "ModuleStringAndTuple"}
MUST_BE_REFUSED = {
    *("LastingModuleHook", "LastingGradientHook", "LastingStepHook", "LastingGlobalStepHook", "PythonGenerator"),
}
MAY_BE_REFUSED = {
    *("Iterator", "MemoryInPartial", "MemoryBehindMethod", "MemoryOnlyInHook", "FunctionReplacedLate"),
    *("HookRemovedOnce", "ForwardReplacedLate"),
}

VALIDATION_SEQUENCES = 4
BASE = [
    *(*SHAPE, *DATA, f"data.validation_tokens={VALIDATION_SEQUENCES * LENGTH + 1}", "data.shuffle_blocks=false"),
    *("runtime=cpu", "runtime.precision=float64", "runtime.threads=1", "logging.progress=off", "logger=none"),
    *(f"training.total_updates={NUM_UPDATES}", f"training.epoch_updates={EPOCH_UPDATES}"),
    *(f"training.batch_tokens={BATCH_SEQUENCES * LENGTH}", f"evaluation.subset_blocks={VALIDATION_SEQUENCES}"),
    *("evaluation.samples=0", "optim.lr=0.01", "optim.weight_decay=0.3", "optim.grad_clip=1.0"),
]
OPTIMIZERS = {
    "adamw": ["optim=adamw"],
    "normuon": ["optim=normuon", "optim.momentum_warmup_steps=8"],
    "custom": [f"optim._target_={HELPERS_MODULE}.LaProp"],
}


def compute_cosine(position: int) -> float:
    return position / 3 if position <= 3 else 0.55 + 0.45 * math.cos(math.pi * (position - 3) / 9)


def compute_wsd(step: int) -> float:
    return step / 2 if step <= 2 else 1 - math.sqrt(max(0, step - 6) / 6)


SCHEDULES: dict[str, tuple[list[str], Callable[[int], float]]] = {
    "constant": (["lr_schedule=constant", "lr_schedule.warmup_steps=0"], lambda step: 1.0),
    "warmup": (["lr_schedule=constant", "lr_schedule.warmup_steps=5"], lambda step: min(1.0, step / 5)),
    "cosine": (["lr_schedule=cosine", "lr_schedule.warmup_steps=3"], compute_cosine),
    "zero_first": (
        ["lr_schedule=cosine", "lr_schedule.warmup_steps=3", "lr_schedule.zero_based=true"],
        lambda step: compute_cosine(step - 1),
    ),
    "zero_midway": ([f"lr_schedule._target_={HELPERS_MODULE}.restart"], lambda step: abs(step - 6) / 6),
    "zero_last": (["lr_schedule=wsd", "lr_schedule.warmup_steps=2", "lr_schedule.decay_fraction=0.5"], compute_wsd),
}
"""Name → (overrides, the multiplier of the one-based update)."""

FINISHED, REFUSED, STOPPED = 0, 3, 75


@dataclass
class Stop:
    """A stop request that fires once a counter of the run's `Progress` has reached a value."""

    counter: str
    value: int
    progress: Progress | None = None
    exit_code = STOPPED

    @property
    def requested(self) -> bool:
        return self.progress is not None and getattr(self.progress, self.counter) >= self.value

    @property
    def reason(self) -> str | None:
        return "a test" if self.requested else None


@dataclass(frozen=True)
class Case:
    kinds: tuple[str, ...]
    optimizer: str
    schedule: str
    stops: tuple[tuple[str, int], ...]
    num_ranks: int = 1
    branch_epoch: int | None = None

    def __str__(self) -> str:
        words = [*self.kinds, self.optimizer, self.schedule]
        words += [f"{counter}{value}" for counter, value in self.stops]
        if self.num_ranks > 1:
            words.append("ranks")
        if self.branch_epoch:
            words.append(f"branch{self.branch_epoch}")
        return "-".join(words)


def draw_stop(rng: random.Random, update: int) -> tuple[str, int]:
    """Draw a stop: between an update's micro-batches, before its step, after its step, or after its validation."""
    end = update * BATCH_SEQUENCES
    middle = end - BATCH_SEQUENCES // NUM_MICRO_BATCHES
    return rng.choice([("sequences", middle), ("sequences", end), ("update", update), ("observed", update)])


def draw_case(rng: random.Random, kinds: Sequence[str], num_ranks: int = 1, branch_epoch: int | None = None) -> Case:
    optimizer = "normuon" if NEED_NORMUON.intersection(kinds) else rng.choice(list(OPTIMIZERS))
    schedule = rng.choice(list(SCHEDULES))
    updates = [rng.randint(5, NUM_UPDATES - 2)]  # after the one-time changes, so that the resume has to restore them
    if not MUST_BE_REFUSED.intersection(kinds) and rng.random() < 0.5:
        updates.insert(0, rng.randint(1, 4))
    stops = tuple(draw_stop(rng, update) for update in updates)
    return Case(tuple(kinds), optimizer, schedule, stops, num_ranks, branch_epoch)


def draw_covering_cases() -> list[Case]:
    """Draw each kind once. A kind whose resume can be refused is alone, because it would hide its partner's faults."""
    rng = random.Random(0)
    refusable = MUST_BE_REFUSED | MAY_BE_REFUSED
    remaining = [kind for kind in KINDS if kind not in refusable]
    rng.shuffle(remaining)
    cases = []
    while remaining:
        size = rng.choice([1, 2, 2, 2])
        cases.append(draw_case(rng, remaining[:size]))
        del remaining[:size]
    return cases + [draw_case(rng, [kind]) for kind in sorted(refusable)]


def draw_release_cases() -> list[Any]:
    rng = random.Random(1)
    cases = []
    for index in range(300):
        kinds = [KINDS[index % len(KINDS)]]
        if index >= len(KINDS):
            kinds.append(rng.choice([kind for kind in KINDS if kind not in kinds]))
            rng.shuffle(kinds)
        num_ranks = 2 if rng.random() < 0.2 else 1
        branch_epoch = rng.randint(1, 3) if rng.random() < 0.25 else None
        case = draw_case(rng, kinds, num_ranks, branch_epoch)
        cases.append(pytest.param(case, id=f"part{index // 30}-{case}"))
    return cases


def build_overrides(case: Case) -> list[str]:
    schedule_overrides, _ = SCHEDULES[case.schedule]
    micro_batch_size = BATCH_SEQUENCES // NUM_MICRO_BATCHES // case.num_ranks
    overrides = [*OPTIMIZERS[case.optimizer], *schedule_overrides, *BASE]
    overrides.append(f"training.micro_batch_size={micro_batch_size}")
    if NEED_DAMPED_LLAMA.intersection(case.kinds):
        overrides.append(f"model._target_={HELPERS_MODULE}.DampedLlama")
    if case.branch_epoch:
        overrides.append("training.checkpoint_policy=interval")
    for name, kind in zip("ab", case.kinds, strict=False):
        if kind in AUX_LOSSES:
            overrides.append(f"+aux_losses.{name}._target_={KINDS_MODULE}.{kind}")
        else:
            overrides.append(f"+callbacks.{name}={{_target_:{KINDS_MODULE}.{kind},affects_training:true}}")
    return overrides


@contextmanager
def import_kinds_afresh() -> Iterator[Any]:
    """Provide the kinds as a new process finds them, and remove the global step hooks that they leave."""
    torch_module = sys.modules["torch.optim.optimizer"]
    del sys.modules[KINDS_MODULE]
    with patch.dict(torch_module._global_optimizer_pre_hooks), patch.dict(torch_module._global_optimizer_post_hooks):
        yield importlib.import_module(KINDS_MODULE)


def compute_expected_weights(case: Case, overrides: list[str], folder: Path) -> dict[str, torch.Tensor]:
    _, schedule = SCHEDULES[case.schedule]
    with import_kinds_afresh() as kinds:
        callbacks = [getattr(kinds, kind)() for kind in case.kinds if kind not in AUX_LOSSES]
        aux_losses = [getattr(kinds, kind)() for kind in case.kinds if kind in AUX_LOSSES]
        return train_with_callbacks(llama_c4.compose(*overrides), schedule, callbacks, aux_losses, folder)


def attempt(overrides: list[str], stop_at: tuple[str, int]) -> int:
    """Start or resume a run in this process, and return how it has ended."""
    stop = Stop(*stop_at)
    advance = Progress.advance

    def advance_and_watch(progress: Progress, count: int) -> None:
        advance(progress, count)
        stop.progress = progress

    with import_kinds_afresh(), patch.object(Progress, "advance", advance_and_watch):
        try:
            return run_training(llama_c4.compose(*overrides), stop=stop)
        except (UserError, TrainingError) as error:
            print(error, file=sys.stderr)
            return REFUSED


def check_case(case: Case, cache: Path, folder: Path, request: pytest.FixtureRequest) -> None:
    overrides = [*build_overrides(case), f"data.cache_dir={cache}", f"run.output_dir={folder}"]
    expected = compute_expected_weights(case, overrides, folder)
    must_be_refused = bool(MUST_BE_REFUSED.intersection(case.kinds))
    may_be_refused = must_be_refused or bool(MAY_BE_REFUSED.intersection(case.kinds))

    def train(name: str, *more: str, stop_at: tuple[str, int] = ("update", NUM_UPDATES + 1)) -> int:
        arguments = ([*overrides, f"run.name={name}", *more], stop_at)
        if case.num_ranks == 1:
            return attempt(*arguments)
        warm = request.getfixturevalue("warm")
        ranks = []
        for variables in warm.build_rank_variables(case.num_ranks):
            ranks.append(warm.start_function(attempt, *arguments, environment=quiet_environment() | variables))
        outcomes = [rank.wait() for rank in ranks]
        print(*ranks[0].output(), *ranks[1].output())
        assert outcomes[0] == outcomes[1]
        return outcomes[0]

    def assert_equals_loop(name: str) -> None:
        weights = final_parts(folder / name)["engine"]["model"]
        torch.testing.assert_close(weights, expected, rtol=0, atol=1e-9)

    def assert_right_continuation(name: str, outcome: int) -> None:
        if outcome == REFUSED:
            assert may_be_refused
            assert not (folder / name / "result.json").exists()
        else:
            assert outcome == FINISHED
            assert not must_be_refused
            assert_equals_loop(name)

    first_stop, *later_stops = case.stops
    assert train("stopped", stop_at=first_stop) == STOPPED
    for stop_at in later_stops:
        assert train("stopped", stop_at=stop_at) in (STOPPED, REFUSED)
    outcome = train("stopped")
    assert_right_continuation("stopped", outcome)
    has_announced_refusal = "cannot resume" in (folder / "stopped/run.log").read_text()
    assert may_be_refused or not has_announced_refusal

    parent = "stopped"
    if outcome == REFUSED:
        assert has_announced_refusal
        parent = "whole"
        assert train(parent) == FINISHED
        assert_equals_loop(parent)
    if case.branch_epoch:
        checkpoint = folder / parent / f"checkpoints/epoch-{case.branch_epoch:04}"
        assert_right_continuation("branch", train("branch", f"training.branch_from={checkpoint}"))


@pytest.fixture(scope="module")
def cache(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A token cache whose whole validation split is the subset that a run evaluates."""
    path = tmp_path_factory.mktemp("drawn_callbacks") / "cache"
    assert run_preparation(llama_c4.compose(*BASE, f"data.cache_dir={path}"), verify=False) == 0
    return path


@slow_after_first_case
@pytest.mark.parametrize("case", draw_covering_cases(), ids=str)
def test_each_kind_equals_a_plain_loop_or_is_refused(case, cache, tmp_path, request):
    check_case(case, cache, tmp_path, request)


@pytest.mark.release
@pytest.mark.parametrize("case", draw_release_cases())
def test_pairs_branches_and_ranks_equal_a_plain_loop_or_are_refused(case, cache, tmp_path, request):
    check_case(case, cache, tmp_path, request)
