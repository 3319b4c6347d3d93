"""A lane of a pack equals a standalone run, and state can move between the two at any point."""

import copy
from typing import Any

import pytest
import torch

from llama_c4.config.errors import CheckpointError
from llama_c4.data.batch import Batch
from llama_c4.trainer.decentralized.packed import PackedEngine
from llama_c4.trainer.lanes import Lane
from llama_c4.trainer.sync import SyncEngine
from tests.tiny_llama import llama_engine, tiny_llama
from tests.tiny_packed import packed_batch, packed_config, packed_engine, packed_llama, update_at
from tests.tiny_training import accum_adamw, adamw

CLIPS = (None, 0.1)
OPTIMS = [adamw, lambda **changes: accum_adamw(window=2, **changes)]


def build_pack(optim: Any) -> PackedEngine:
    return packed_engine(packed_llama(2), packed_config("identity", 2), optim=optim(grad_clip=CLIPS))


def standalone_engine(optim: Any, lane: int) -> SyncEngine:
    return llama_engine(tiny_llama(), optim(grad_clip=CLIPS[lane]))


def lane_batch(batch: Batch, lane: int) -> Batch:
    return Batch(batch.tokens[lane], batch.targets[lane], batch.targets[lane].numel())


def train(engine: Any, updates: range, *, lane: int | None = None, half: bool = False) -> None:
    """Run updates of two micro-steps each. With `half`, the very first micro-step is assumed done and is skipped."""
    for t in updates:
        for first in (8 * t + 4,) if half and t == updates[0] else (8 * t, 8 * t + 4):
            batch = packed_batch(first, 4, 2)
            engine.accumulate(batch if lane is None else lane_batch(batch, lane), update_at(t, 4))
        engine.apply(0.02, update_at(t, 4))


@pytest.mark.slow
@pytest.mark.parametrize("is_inside_update", [False, True])
@pytest.mark.parametrize("optim", OPTIMS)
@pytest.mark.parametrize("lane", [0, 1])
def test_lane_resumes_as_standalone_run(lane: int, optim: Any, is_inside_update: bool) -> None:
    packed, standalone = build_pack(optim), standalone_engine(optim, lane)
    train(packed, range(3))
    if is_inside_update:
        packed.accumulate(packed_batch(24, 4, 2), update_at(3, 4))
    standalone.load_state_dict(copy.deepcopy(Lane(packed, lane).state_dict()))
    train(packed, range(3, 5), half=is_inside_update)
    train(standalone, range(3, 5), lane=lane, half=is_inside_update)
    for name, p in standalone.evaluation_model().named_parameters():
        torch.testing.assert_close(packed.worker_weights(lane)[name], p.detach(), rtol=1e-12, atol=1e-14)


@pytest.mark.slow
@pytest.mark.parametrize("is_inside_update", [False, True])
@pytest.mark.parametrize("optim", OPTIMS)
@pytest.mark.parametrize("updates", [0, 3])
def test_standalone_runs_resume_in_a_pack(updates: int, optim: Any, is_inside_update: bool) -> None:
    packed, runs = build_pack(optim), [standalone_engine(optim, lane) for lane in range(2)]
    train(packed, range(1))  # loading must overwrite this state
    for lane, run in enumerate(runs):
        train(run, range(updates), lane=lane)
        if is_inside_update:
            run.accumulate(lane_batch(packed_batch(8 * updates, 4, 2), lane), update_at(updates, 4))
        Lane(packed, lane).load_state_dict(copy.deepcopy(run.state_dict()))
        train(run, range(updates, updates + 2), lane=lane, half=is_inside_update)
    train(packed, range(updates, updates + 2), half=is_inside_update)
    for lane, run in enumerate(runs):
        for name, p in run.evaluation_model().named_parameters():
            torch.testing.assert_close(packed.worker_weights(lane)[name], p.detach(), rtol=1e-12, atol=1e-13)


@pytest.mark.slow
def test_lane_state_has_the_keys_of_a_standalone_run() -> None:
    packed, standalone = build_pack(adamw), standalone_engine(adamw, 0)
    train(packed, range(2))
    train(standalone, range(2), lane=0)
    lane = Lane(packed, 0).state_dict()
    assert lane.keys() == standalone.state_dict().keys()
    assert lane["model"].keys() == standalone.state_dict()["model"].keys()
    states, expected = lane["optimizer"]["parameters"], standalone.state_dict()["optimizer"]["parameters"]
    assert {name: state.keys() for name, state in states.items()} == {name: s.keys() for name, s in expected.items()}
    assert all(torch.equal(state["step"], expected[name]["step"]) for name, state in states.items())


def test_mismatched_state_is_rejected_and_other_lanes_are_unchanged() -> None:
    packed = build_pack(adamw)
    train(packed, range(2))
    before = copy.deepcopy(packed.state_dict())
    good = copy.deepcopy(Lane(packed, 0).state_dict())
    bad = copy.deepcopy(good)
    del bad["optimizer"]["parameters"]["norm.weight"]
    other = copy.deepcopy(good) | {"optimizer": good["optimizer"] | {"name": "SGD"}}
    missing = copy.deepcopy(good) | {"model": {}}
    for state in (bad, other, missing):
        with pytest.raises(CheckpointError):
            Lane(packed, 0).load_state_dict(state)
    Lane(packed, 0).load_state_dict(good)
    assert torch.equal(packed.arena.parameters, before["parameters"])
    assert packed.optimizers.step_counts == before["optimizer"]["counts"]
