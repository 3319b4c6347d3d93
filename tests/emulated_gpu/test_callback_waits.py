"""A callback that reads no value lets the host run ahead of the GPU, and an observer's changes still fail the run."""

from pathlib import Path
from typing import Any

import pytest

import llama_c4
from llama_c4.config.errors import TrainingError
from llama_c4.run.train import run_training
from llama_c4.storage.metrics.logger import RunLogger
from tests.emulated_gpu.controls import get_variable
from tests.emulated_gpu.machine import EmulatedGpus
from tests.end_to_end.extensions import observers
from tests.end_to_end.runs import StopAt, records
from tests.micro_run import micro_overrides

pytestmark = [pytest.mark.emulated_gpu, pytest.mark.slow]

NUM_UPDATES = 12
RUN = [f"training.total_tokens={128 * NUM_UPDATES}", f"training.epoch_tokens={128 * NUM_UPDATES}"]
RUN += ["logging.log_every=100", "logging.progress=off", "runtime.device=cuda", "runtime.compile=false"]


class EmbeddingNorm:
    """The manual's observer."""

    def on_update_end(self, run: Any) -> None:
        if run.step % 10 == 0:
            run.log({"norm": next(run.model.parameters()).norm()})


class Hooks:
    def on_train_start(self, run: Any) -> None:
        run.model.norm.register_forward_hook(lambda *_: None)
        run.optimizer.register_step_pre_hook(lambda *_: None)

    def on_micro_batch_end(self, run: Any) -> None:
        self.tokens = run.tokens


class MomentumWarmup:
    def on_before_optimizer_step(self, run: Any) -> None:
        for group in run.optimizer.param_groups:
            group["betas"] = (0.85 + 0.1 * min(run.step / 300, 1), 0.95)


class Halve:
    def on_update_end(self, run: Any) -> None:
        if run.step == 5:
            next(run.model.parameters()).data.mul_(0.5)


def list_waiting_updates(cache: Path, runs: Path, *overrides: str) -> list[int]:
    """List the updates that the host waits in or after, except the last."""
    waits = []
    log_update = RunLogger.log_update

    def count_waits(*args: Any) -> None:
        log_update(*args)
        waits.append(get_variable("waits").value)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(RunLogger, "log_update", count_waits)
        llama_c4.train(llama_c4.compose(*micro_overrides(cache, runs), *RUN, *overrides))
    return [number for number in range(1, NUM_UPDATES - 1) if waits[number] > waits[number - 1]]


@pytest.mark.parametrize(
    ("name", "affects_training", "expected"),
    [("EmbeddingNorm", False, [10]), ("Hooks", False, []), ("Hooks", True, []), ("MomentumWarmup", True, [])],
)
def test_a_callback_waits_only_if_it_logs(
    emulated: EmulatedGpus, micro_cache: Path, tmp_path: Path, name: str, affects_training: bool, expected: list[int]
) -> None:
    callback = f"+callbacks.c={{_target_:{__name__}.{name},affects_training:{affects_training}}}"
    assert emulated.call(list_waiting_updates, micro_cache, tmp_path, callback) == expected


def list_observations(cache: Path, runs: Path) -> list[list[tuple[float, float]]]:
    """Return an observer's records in a run that is stopped within its third update, and in an uninterrupted one."""
    observer = f"+callbacks.c._target_={observers.__name__}.Distance"
    short = ["training.total_tokens=512", "training.epoch_tokens=512"]
    observations = []
    for name, num_polls in (("resumed", 9), ("whole", None)):
        config = llama_c4.compose(*micro_overrides(cache, runs), *RUN, *short, observer, f"run.name={name}")
        if num_polls is not None:
            assert run_training(config, stop=StopAt(num_polls)) == 75
        assert run_training(config) == 0
        observations.append([(row["count"], row["distance"]) for row in records(runs / name) if row["kind"] == "c"])
    return observations


def test_an_observer_continues_with_its_tensors_on_the_gpu(
    emulated: EmulatedGpus, micro_cache: Path, tmp_path: Path
) -> None:
    resumed, whole = emulated.call(list_observations, micro_cache, tmp_path)
    assert resumed == whole and len(whole) == 4


def read_error(cache: Path, runs: Path) -> str:
    with pytest.raises(TrainingError) as error:
        list_waiting_updates(cache, runs, f"+callbacks.c._target_={__name__}.Halve")
    return str(error.value)


def test_a_write_through_data_fails_before_anything_is_saved(
    emulated: EmulatedGpus, micro_cache: Path, tmp_path: Path
) -> None:
    assert "on_update_end changed the weights" in emulated.call(read_error, micro_cache, tmp_path)
    assert not [*tmp_path.rglob("*.pt"), *tmp_path.rglob("result.json")]
