"""The training loop: order of events, stop points, and exact resumption."""

from typing import Any
from unittest.mock import patch

import pytest

from llama_c4.config.errors import TrainingError
from llama_c4.config.schema import ConstantConfig, CosineConfig, LinearConfig, LrScheduleConfig, WsdConfig
from llama_c4.optim.lr_schedule import build_schedule
from llama_c4.runtime.stop_signals import Stopped
from llama_c4.trainer.loop import train
from llama_c4.training_plan import Progress
from tests.tiny_training import TinyModel, accum_adamw, adamw, bitwise_equal, tiny_engine, tiny_plan
from tests.trainer.recorders import EpochProbe, Recorder

WARMUP = {"warmup_steps": 2, "warmup_fraction": None}
SCHEDULES: list[LrScheduleConfig] = [
    CosineConfig(name="cosine", **WARMUP, min_lr_ratio=0.1),
    WsdConfig(name="wsd", **WARMUP, decay_fraction=0.5),
    LinearConfig(name="linear", **WARMUP, decay_fraction=0.8, peak_ratio=1.0, min_lr_ratio=0.3, counts="targets"),
    ConstantConfig(name="constant", **WARMUP),
    ConstantConfig(name="constant", warmup_steps=None, warmup_fraction=0.7),
]
PROBES = (EpochProbe(),)
PLAN = tiny_plan()  # 6 updates of 4, 4, 2 | 4, 4, 2 sequences


def run(
    recorder: Recorder,
    progress: Progress,
    *,
    micro_batch_size: int = 2,
    schedule: Any = SCHEDULES[0],
    plan: Any = PLAN,
    probes: Any = PROBES,
) -> bool:
    multiplier = build_schedule(schedule, batch_tokens=16, total_targets=plan.total_targets)
    return train(
        recorder.engine,
        recorder,
        plan,
        progress,
        micro_batch_size=micro_batch_size,
        get_lr=lambda update: 0.01 * multiplier(update.end_targets),
        checkpoints=recorder,
        logger=recorder,
        probes=probes,
        stop=recorder,
    )


def test_update_runs_micro_steps_then_logging_probes_and_checkpoint() -> None:
    recorder = Recorder(tiny_engine())
    assert run(recorder, Progress(), plan=tiny_plan(total_tokens=24, epoch_tokens=24))
    assert recorder.events == [
        "sequences 0+2", "rescue?", "sequences 2+2", "rescue?", "update 1", "save? 1",
        "sequences 4+2", "rescue?", "update 2", "begin evaluation", "end evaluation", "record 2", "save? 2",
        "final 2.0",
    ]  # fmt: skip


def test_last_micro_step_takes_the_remainder() -> None:
    recorder = Recorder(tiny_engine())
    run(recorder, Progress(), micro_batch_size=3, plan=tiny_plan(total_tokens=40))
    requested = [event for event in recorder.events if event.startswith("sequences")]
    assert requested == ["sequences 0+3", "sequences 3+1", "sequences 4+3", "sequences 7+1", "sequences 8+2"]


def test_only_the_last_micro_batch_ends_its_update() -> None:
    engine = tiny_engine()
    with patch.object(engine, "accumulate", wraps=engine.accumulate) as accumulate:
        run(Recorder(engine), Progress())
    batches = [call.args[0] for call in accumulate.call_args_list]
    assert [batch.ends_update for batch in batches] == [False, True, False, True, True] * 2


def test_learning_rate_is_taken_at_the_targets_consumed_after_the_update() -> None:
    recorder = Recorder(tiny_engine())
    run(recorder, Progress(), schedule=ConstantConfig(name="constant", warmup_steps=None, warmup_fraction=1.0))
    assert recorder.lrs == pytest.approx([0.01 * sequences / 20 for sequences in (4, 8, 10, 14, 18, 20)], rel=1e-14)


@pytest.mark.slow
@pytest.mark.parametrize("optim", [adamw(), accum_adamw(window=3), adamw(grad_clip=None)])
@pytest.mark.parametrize("first_sequence", range(0, 20, 2))
def test_resume_after_any_micro_step_is_bitwise_exact(first_sequence: int, optim: Any) -> None:
    uninterrupted = Recorder(tiny_engine(optim=optim))
    assert run(uninterrupted, Progress())

    first = Recorder(tiny_engine(optim=optim), stop_at=lambda event: event == f"sequences {first_sequence}+2")
    assert not run(first, Progress())
    position, state = first.saved[-1]
    assert position.sequences == first_sequence + 2 and position.micro_step > 0
    second = Recorder(tiny_engine(model=TinyModel(seed=9), optim=optim))
    second.engine.load_state_dict(state)
    assert run(second, position)

    assert first.lrs + second.lrs == uninterrupted.lrs
    assert first.losses + second.losses == uninterrupted.losses
    assert bitwise_equal(second.saved[-1][1], uninterrupted.saved[-1][1])


@pytest.mark.slow
def test_resume_without_accumulated_gradient_differs() -> None:
    uninterrupted, first = (
        Recorder(tiny_engine()),
        Recorder(tiny_engine(), stop_at=lambda event: event == "sequences 4+2"),
    )
    run(uninterrupted, Progress())
    run(first, Progress())
    position, state = first.saved[-1]
    second = Recorder(tiny_engine())
    second.engine.load_state_dict(state | {"accumulated": None})
    run(second, position)
    assert not bitwise_equal(second.saved[-1][1], uninterrupted.saved[-1][1])


@pytest.mark.parametrize("schedule", SCHEDULES)
@pytest.mark.parametrize("after", [1, 3, 5])
def test_resumed_run_has_the_same_learning_rates(schedule: Any, after: int) -> None:
    uninterrupted = Recorder(tiny_engine())
    run(uninterrupted, Progress(), schedule=schedule)
    first = Recorder(tiny_engine(), stop_at=lambda event: event == f"save? {after}")
    run(first, Progress(), schedule=schedule)
    position, state = first.saved[-1]
    assert (position.update, position.micro_step) == (after, 0)
    second = Recorder(tiny_engine())
    second.engine.load_state_dict(state)
    run(second, position, schedule=schedule)
    assert first.lrs + second.lrs == uninterrupted.lrs and len(first.lrs) == after


def test_stop_during_uninterruptible_probe_takes_effect_after_it() -> None:
    recorder = Recorder(tiny_engine(), stop_at=lambda event: event == "begin evaluation")
    assert not run(recorder, Progress())
    assert recorder.events[-5:] == ["begin evaluation", "end evaluation", "record 3", "save? 3", "rescue 3.0"]


class InterruptibleProbe(EpochProbe):
    """Probe that honours a stop request, as validation does between batches."""

    def measure(self, engine: Any, progress: Progress) -> Any:
        if self.recorder.requested:
            raise Stopped
        return super().measure(engine, progress)

    def __init__(self, recorder: Recorder) -> None:
        self.recorder = recorder


def test_interrupted_probes_rerun_first_on_resume() -> None:
    first = Recorder(tiny_engine(), stop_at=lambda event: event == "update 3")
    assert not run(first, Progress(), probes=[EpochProbe(), InterruptibleProbe(first)])
    assert first.events[-4:] == ["update 3", "begin evaluation", "end evaluation", "rescue 3.0"]  # no record, no save
    position, state = first.saved[-1]
    assert (position.update, position.observed) == (3, 2)
    second = Recorder(tiny_engine())
    second.engine.load_state_dict(state)
    assert run(second, position, probes=[EpochProbe(), InterruptibleProbe(second)])
    assert second.events[:6] == [
        "begin evaluation", "end evaluation", "record 3", "record 3", "save? 3", "sequences 10+2",
    ]  # fmt: skip


def test_stop_after_last_micro_step_defers_the_optimizer_step() -> None:
    recorder = Recorder(tiny_engine(), stop_at=lambda event: event == "sequences 2+2")
    assert not run(recorder, Progress())
    assert recorder.events == ["sequences 0+2", "rescue?", "sequences 2+2", "rescue 0.2"]


@pytest.mark.slow
def test_resume_with_a_different_micro_batch_size() -> None:
    uninterrupted = Recorder(tiny_engine())
    run(uninterrupted, Progress())
    first = Recorder(tiny_engine(), stop_at=lambda event: event == "update 1")
    run(first, Progress())
    position, state = first.saved[-1]
    second = Recorder(tiny_engine())
    second.engine.load_state_dict(state)
    assert run(second, position, micro_batch_size=1)
    final, expected = second.saved[-1][1]["model"], uninterrupted.saved[-1][1]["model"]
    assert max(float((final[k] - expected[k]).abs().max()) for k in final) < 1e-12


def test_finished_run_only_saves_final_checkpoint() -> None:
    recorder = Recorder(tiny_engine())
    assert run(recorder, Progress(update=6, sequences=20, observed=6))
    assert recorder.events == ["final 6.0"]


def test_diverged_run_saves_nothing() -> None:
    model = TinyModel()
    model.layer.data[0, 0] = float("nan")
    recorder = Recorder(tiny_engine(model=model))
    with pytest.raises(TrainingError, match=r"update 1 .*finite"):
        run(recorder, Progress())
    assert recorder.saved == [] and "update 1" not in recorder.events
