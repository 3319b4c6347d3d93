"""The recorder in a training loop by hand: nothing changed, nothing kept."""

from __future__ import annotations

import gc
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from llama_c4.config.compose import compose_config
from llama_c4.config.schema import DynamicsConfig
from llama_c4.dynamics.recording import progress as measurement_progress
from llama_c4.dynamics.recording.cadence import is_due
from llama_c4.dynamics.recording.files import DynamicsFiles
from llama_c4.dynamics.recording.recorder import DynamicsRecorder, RunContext
from llama_c4.metrics.records import from_line
from llama_c4.runtime.seeding import rng_state
from llama_c4.trainer.sync import SyncEngine
from llama_c4.training_plan import Progress
from tests.dynamics.cases import ragged_set
from tests.tiny_llama import llama_engine, tiny_llama
from tests.tiny_training import TinyStream, adamw, bitwise_equal, tiny_plan, weights

PLAN = tiny_plan(total_tokens=160, epoch_tokens=160)


def measured_engine(config: DynamicsConfig, place: Path) -> tuple[SyncEngine, DynamicsRecorder]:
    engine = llama_engine(tiny_llama(), adamw())
    run = RunContext(
        probe_set=ragged_set, optimizer=engine.optimizer, is_exact=False,
        token_losses=lambda model, state: np.zeros((1, 1)), stop_requested=lambda: False, not_training=nullcontext,
    )  # fmt: skip
    model: Any = engine.evaluation_model()
    engine.observer = recorder = DynamicsRecorder(config, model, DynamicsFiles(place), run)
    return engine, recorder


def update(engine: SyncEngine, index: int) -> Progress:
    """Make one update; where the run stands then."""
    now = PLAN.update(index)
    engine.accumulate(TinyStream().batch(now.first_block, now.num_blocks), now)
    engine.apply(0.01, now)
    return Progress(update=now.number, sequences=now.end_block, observed=index)


def live_bytes() -> int:
    """Of all tensors that something refers to."""
    gc.collect()
    found = {t.untyped_storage().data_ptr(): t.untyped_storage().nbytes() for t in gc.get_objects() if _is_tensor(t)}
    return sum(found.values())


def _is_tensor(value: object) -> bool:
    return type(value) in (torch.Tensor, torch.nn.Parameter)


@pytest.fixture(params=["exact", "finite_differences"])
def everything(request: pytest.FixtureRequest) -> DynamicsConfig:
    words = [
        "dynamics=full",
        "dynamics.blocks=1",
        "dynamics.sharpness=null",
        "dynamics.spectrum=null",
        "dynamics.curvature=1",
        "dynamics.line=1",
        f"dynamics.hessian={request.param}",
    ]
    return compose_config([*words, "dynamics.singular_values=1", "dynamics.gradients=1", "dynamics.updates=1"]).dynamics


def test_a_measurement_changes_nothing_and_keeps_no_memory(everything: DynamicsConfig, tmp_path: Path) -> None:
    """Over more than 60 Hessian products."""
    engine, recorder = measured_engine(everything, tmp_path)
    plain, sizes = llama_engine(tiny_llama(), adamw()), []
    for index in range(6):
        progress = update(engine, index)
        model = engine.evaluation_model()
        before, state = weights(model), rng_state()
        recorder.measure(engine, progress)
        assert bitwise_equal(weights(model), before) and bitwise_equal(rng_state(), state)
        assert model.training and all(p.grad is None for p in model.parameters())
        update(plain, index)
        assert bitwise_equal(weights(plain.evaluation_model()), before)
        del before, state
        if index in (2, 5):
            sizes.append(live_bytes())
    assert sizes[0] == sizes[1]


def test_an_event_asks_for_a_closer_look(tmp_path: Path) -> None:
    words = ["dynamics.norms=3", "dynamics.on_event=[line]", "dynamics.loss_spike=1"]
    engine, recorder = measured_engine(compose_config(words).dynamics, tmp_path)
    for index in range(4):
        if index == 2:  # the loss jumps
            with torch.no_grad():
                for p in engine.evaluation_model().parameters():
                    p.mul_(8)
        recorder.measure(engine, update(engine, index))
    rows = [from_line(line) for line in (tmp_path / "dynamics" / "scalars.jsonl").read_bytes().splitlines()]
    told = {row["update"]: (row["events"].split(), "norm/grad" in row, "line/a_star" in row) for row in rows}
    assert told[1] == ([], True, False) and told[4][1]
    assert "loss_spike" in told[3][0] and told[3][2]


def test_a_long_measurement_says_how_far_it_is(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(measurement_progress, "FIRST_SECONDS", 0.0)
    monkeypatch.setattr(measurement_progress, "NEXT_SECONDS", 0.0)
    words = ["dynamics.sharpness=1", "dynamics.spectrum=1"]
    engine, recorder = measured_engine(compose_config(words).dynamics, tmp_path)
    told: list[str] = []
    recorder.begin(Progress(), told.append, lambda row: None)
    recorder.measure(engine, update(engine, 0))
    assert told[0].startswith("measuring sharpness of update 1: 0 steps in ")
    assert told[-1].startswith("measuring spectrum of update 1: 59 of 60 steps in ")


def test_cadences() -> None:
    assert [n for n in range(1, 12) if is_due(5, n)] == [1, 6, 11]
    assert [n for n in range(1, 1200) if is_due("log", n)] == [1, 2, 5, 10, 20, 50, 100, 200, 500, 1000]
    assert not is_due(None, 1)
