"""The recorder in a manual training loop: it has no side effects and leaks no memory."""

import gc
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from llama_c4.config.schema import DynamicsConfig
from llama_c4.dynamics.recording import progress as measurement_progress
from llama_c4.dynamics.recording.cadence import is_due
from llama_c4.dynamics.recording.files import DynamicsFiles
from llama_c4.dynamics.recording.recorder import DynamicsRecorder, RunContext
from llama_c4.run.compose import compose_config
from llama_c4.runtime.seeding import get_rng_state
from llama_c4.storage.metrics.records import from_line
from llama_c4.trainer.sync import SyncEngine
from llama_c4.training_plan import Progress
from tests.dynamics.cases import ragged_set
from tests.tiny_llama import llama_engine, tiny_llama
from tests.tiny_training import TinyStream, adamw, bitwise_equal, tiny_plan, weights

PLAN = tiny_plan(total_tokens=160, epoch_tokens=160)


def measured_engine(config: DynamicsConfig, run_dir: Path) -> tuple[SyncEngine, DynamicsRecorder]:
    engine = llama_engine(tiny_llama(), adamw())
    run = RunContext(
        probe_set=ragged_set, optimizer=engine.optimizer, is_full_batch=False,
        token_losses=lambda model, state: np.zeros((1, 1)), stop_requested=lambda: False,
        pause_training_timer=nullcontext,
    )  # fmt: skip
    model: Any = engine.evaluation_model()
    recorder = DynamicsRecorder(config, model, DynamicsFiles(run_dir), run)
    engine.attach(observer=recorder)
    return engine, recorder


def update(engine: SyncEngine, index: int) -> Progress:
    """Train one update and return the resulting progress."""
    planned = PLAN.update(index)
    engine.accumulate(TinyStream().batch(planned.first_sequence, planned.num_sequences), planned)
    engine.apply(0.01, planned)
    return Progress(update=planned.number, sequences=planned.end_sequence, observed=index)


def live_bytes() -> int:
    """Count the bytes of all live tensors."""
    gc.collect()
    sizes = {t.untyped_storage().data_ptr(): t.untyped_storage().nbytes() for t in gc.get_objects() if _is_tensor(t)}
    return sum(sizes.values())


def _is_tensor(value: object) -> bool:
    return type(value) in (torch.Tensor, torch.nn.Parameter)


@pytest.fixture(params=["exact", "finite_differences"])
def everything(request: pytest.FixtureRequest) -> DynamicsConfig:
    overrides = [
        "dynamics=full",
        "dynamics.blocks=1",
        "dynamics.sharpness=null",
        "dynamics.spectrum=null",
        "dynamics.curvature=1",
        "dynamics.line=1",
        f"dynamics.hessian={request.param}",
    ]
    return compose_config(
        [*overrides, "dynamics.singular_values=1", "dynamics.gradients=1", "dynamics.updates=1"]
    ).dynamics


@pytest.mark.slow
def test_measurement_has_no_side_effects_or_leaks(everything: DynamicsConfig, tmp_path: Path) -> None:
    """Covers more than 60 Hessian-vector products."""
    engine, recorder = measured_engine(everything, tmp_path)
    plain, sizes = llama_engine(tiny_llama(), adamw()), []
    for index in range(6):
        progress = update(engine, index)
        model = engine.evaluation_model()
        before, state = weights(model), get_rng_state()
        recorder.measure(engine, progress)
        assert bitwise_equal(weights(model), before) and bitwise_equal(get_rng_state(), state)
        assert model.training and all(p.grad is None for p in model.parameters())
        update(plain, index)
        assert bitwise_equal(weights(plain.evaluation_model()), before)
        del before, state
        if index in (2, 5):
            sizes.append(live_bytes())
    assert sizes[0] == sizes[1]


@pytest.mark.slow
def test_event_triggers_extra_statistics(tmp_path: Path) -> None:
    overrides = ["dynamics.norms=3", "dynamics.on_event=[line]", "dynamics.loss_spike=1"]
    engine, recorder = measured_engine(compose_config(overrides).dynamics, tmp_path)
    for index in range(4):
        if index == 2:  # the loss jumps
            with torch.no_grad():
                for p in engine.evaluation_model().parameters():
                    p.mul_(8)
        recorder.measure(engine, update(engine, index))
    rows = [from_line(line) for line in (tmp_path / "dynamics" / "scalars.jsonl").read_bytes().splitlines()]
    by_update = {row["update"]: (row["events"].split(), "norm/grad" in row, "line/a_star" in row) for row in rows}
    assert by_update[1] == ([], True, False) and by_update[4][1]
    assert "loss_spike" in by_update[3][0] and by_update[3][2]


@pytest.mark.slow
def test_long_measurement_logs_progress(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(measurement_progress, "FIRST_SECONDS", 0.0)
    monkeypatch.setattr(measurement_progress, "NEXT_SECONDS", 0.0)
    overrides = ["dynamics.sharpness=1", "dynamics.spectrum=1"]
    engine, recorder = measured_engine(compose_config(overrides).dynamics, tmp_path)
    messages: list[str] = []
    recorder.begin(Progress(), messages.append, lambda row: None)
    recorder.measure(engine, update(engine, 0))
    assert "sharpness of update 1" in messages[0] and " 0 steps" in messages[0]
    assert "spectrum of update 1" in messages[-1] and "59 of 60" in messages[-1]


def test_cadences() -> None:
    assert [n for n in range(1, 12) if is_due(5, n)] == [1, 6, 11]
    assert [n for n in range(1, 1200) if is_due("log", n)] == [1, 2, 5, 10, 20, 50, 100, 200, 500, 1000]
    assert not is_due(None, 1)
