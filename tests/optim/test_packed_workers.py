"""Packed workers: built-in optimizers match N independent runs."""

from dataclasses import replace
from typing import Any

import pytest
import torch

from llama_c4.config.errors import ConfigError
from llama_c4.config.fields import find_leaf
from llama_c4.data.batch import Batch
from llama_c4.optim.build import RULES
from llama_c4.run.compose import compose_config
from llama_c4.trainer.lanes import Lane
from tests.optim.cases import BUILT_IN, optim_config
from tests.tiers import slow_after_first_case
from tests.tiny_llama import llama_engine, tiny_llama
from tests.tiny_packed import packed_batch, packed_config, packed_engine, packed_llama, update_at

CASES = [pytest.param(name, marks=() if RULES[name].is_elementwise else pytest.mark.slow) for name in BUILT_IN]
LISTS: dict[str, tuple[Any, Any]] = {
    "lr": (0.01, 0.03), "beta1": (0.9, 0.5), "beta2": (0.98, 0.9), "momentum": (0.9, 0.3), "eps": (1e-8, 1e-6),
    "weight_decay": (0.0, 0.3), "grad_clip": (None, 0.1),
}  # fmt: skip


def per_worker_settings(name: str) -> dict[str, tuple[Any, Any]]:
    """Return two values for every setting that can differ between workers."""
    settings = {}
    for key in vars(optim_config(name)):
        leaf = find_leaf(f"optim.{key}", name)
        if leaf is not None and leaf.is_per_worker:
            settings[key] = LISTS[key]
    return settings


def train(engine: Any, updates: range, lr: float, lane: int | None = None) -> None:
    for t in updates:
        batch = packed_batch(4 * t, 4, 2)
        if lane is not None:
            batch = Batch(batch.tokens[lane], batch.targets[lane], batch.targets[lane].numel())
        engine.accumulate(batch, update_at(t, 4))
        engine.apply(lr * (1 - t / 10), update_at(t, 4))


def assert_same_weights(actual: dict[str, torch.Tensor], engine: Any) -> None:
    for key, p in engine.evaluation_model().named_parameters():
        torch.testing.assert_close(actual[key], p.detach(), rtol=1e-12, atol=1e-14)


@pytest.mark.parametrize("name", ["schedule_free", "soap"])
def test_per_worker_list_is_rejected_for_custom_optimizers(name: str) -> None:
    with pytest.raises(ConfigError, match=r"optim\.lr=\[0\.1,0\.1,0\.1,0\.1\]"):
        compose_config(["topology=packed4_awc", f"optim={name}", "optim.lr=[0.1,0.1,0.1,0.1]"])


@slow_after_first_case
@pytest.mark.parametrize("name", CASES)
def test_identity_mixing_matches_independent_runs(name: str) -> None:
    lists, optim = per_worker_settings(name), optim_config(name)
    both = replace(optim, **lists)
    packed = packed_engine(packed_llama(2, seed=[42, 42]), packed_config("identity", 2), optim=both)
    train(packed, range(6), 0.03)
    for lane, lr in enumerate(lists["lr"]):
        worker_config = replace(optim, **{key: values[lane] for key, values in lists.items()})
        solo = llama_engine(tiny_llama(), worker_config)
        train(solo, range(6), lr, lane)
        assert_same_weights(packed.worker_weights(lane), solo)


@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_lane_resumes_standalone_and_in_a_pack(name: str) -> None:
    optim = optim_config(name)
    packed, other = (
        packed_engine(packed_llama(2, seed=[42, 42]), packed_config("identity", 2), optim=optim) for _ in range(2)
    )
    train(packed, range(4), 0.02)
    standalone = llama_engine(tiny_llama(), optim)
    standalone.load_state_dict(Lane(packed, 1).state_dict())
    for lane in range(2):
        Lane(other, lane).load_state_dict(Lane(packed, lane).state_dict())
    assert other.optimizers.step_counts == packed.optimizers.step_counts == [4, 4]
    for engine, lane in ((packed, None), (other, None), (standalone, 1)):
        train(engine, range(4, 6), 0.02, lane)
    assert_same_weights(packed.worker_weights(1), standalone)
    assert torch.equal(packed.arena.parameters, other.arena.parameters)


@pytest.mark.parametrize("name", BUILT_IN)
def test_padding_stays_zero(name: str) -> None:
    engine = packed_engine(packed_llama(2), packed_config(num_workers=2), optim=optim_config(name))
    train(engine, range(3), 0.02)
    arena = engine.arena
    used = torch.zeros(arena.layout.width, dtype=torch.bool)
    for columns in arena.layout.slices.values():
        used[columns.offset : columns.offset + columns.size] = True
    flat_storages = [storage for key, storage in engine.optimizers.storages.items() if "/" not in key]
    for storage in (arena.parameters, *flat_storages):
        assert not storage[:, ~used].any()


@slow_after_first_case
@pytest.mark.parametrize(("name", "option"), [("adamw", "beta2=0.5"), ("heavy_ball", "momentum=0.2")])
def test_parameter_groups_match_independent_runs_and_resume_standalone(name: str, option: str) -> None:
    groups = ["embedding.lr=0.002", "norm.weight_decay=0.3", "up.pattern=*.w_up.*", "up.lr_ratio=3", f"up.{option}"]
    optim, lrs = optim_config(name, *(f"optim.groups.{setting}" for setting in groups)), (0.01, 0.03)
    packed = packed_engine(packed_llama(2, seed=42), packed_config("identity", 2), optim=replace(optim, lr=lrs))
    train(packed, range(2), max(lrs))
    engines = [llama_engine(tiny_llama(), replace(optim, lr=lr)) for lr in lrs * 2]
    for worker in range(2):
        engines[2 + worker].load_state_dict(Lane(packed, worker).state_dict())
    train(packed, range(2, 4), max(lrs))
    for index, engine in enumerate(engines):
        train(engine, range(0 if index < 2 else 2, 4), lrs[index % 2], lane=index % 2)
        assert_same_weights(packed.worker_weights(index % 2), engine)
