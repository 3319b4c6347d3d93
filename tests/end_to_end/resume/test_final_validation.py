"""The final validation resumes where it stopped, and never from the sums of other weights, data or settings."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from llama_c4.data.cache import TokenCache
from llama_c4.run.compose import compose_config
from llama_c4.run.pack import PackJob
from llama_c4.run.train import run_training
from llama_c4.runtime.distributed.ranks import Ranks
from llama_c4.runtime.progress_counter import get_progress_count
from llama_c4.trainer.evaluation import validation
from tests.end_to_end.runs import StopAt, records, train_pack
from tests.warm_start import WarmStart

pytestmark = pytest.mark.slow

SHORT = ["training.total_tokens=128", "training.epoch_tokens=128", "training.micro_batch_size=4"]
SHORT += ["lr_schedule.warmup_steps=0", "evaluation.subset_blocks=1", "evaluation.batch_size=4", "logging.progress=off"]
"""One update. A pass of the final validation has 16 batches, the last of which is smaller and padded."""


@pytest.fixture
def short(micro: list[str]) -> list[str]:
    return [*micro, *SHORT]


@contextmanager
def limit_time(num_batches: int | None) -> Iterator[StopAt]:
    """Provide a stop request that fires once this rank has read some batches of the final validation."""
    stop, read_sequences, num_read = StopAt(None), validation.read_sequences, 0

    def read_and_count(*args: Any, **options: Any) -> Any:
        nonlocal num_read
        num_read += 1
        if num_read == num_batches:
            stop.k = 0
        return read_sequences(*args, **options)

    with mock.patch.object(validation, "read_sequences", read_and_count):
        yield stop


def attempt(overrides: list[str], num_batches: int | None = None) -> int:
    with limit_time(num_batches) as stop:
        return run_training(compose_config(overrides), stop=stop)


def count_attempts(overrides: list[str], num_batches: int) -> int:
    return next(number for number in range(1, 10) if attempt(overrides, num_batches) == 0)


def assert_same_validation(folder: Path, reference: Path) -> None:
    assert records(folder)[-1] == records(reference)[-1]
    sums = [[path.read_text() for path in run.glob("validation_sums/*")] for run in (folder, reference)]
    assert sums[0] == sums[1]
    assert not (folder / "rescue").exists()


@pytest.mark.parametrize(
    ("variant", "num_batches"),
    [([], 6), (["training.ema_half_life=0.5"], 11), (["topology=packed4_awc", "evaluation.per_worker=true"], 27)],
    ids=["one model", "ema", "workers"],
)
def test_a_validation_of_three_time_limits_ends_with_the_uninterrupted_loss(
    variant: list[str], num_batches: int, short: list[str], tmp_path: Path
) -> None:
    overrides = [*variant, *short]
    assert attempt([*overrides, "run.name=reference"]) == 0
    assert count_attempts(overrides, num_batches) == 3
    assert_same_validation(tmp_path / "runs" / "micro", tmp_path / "runs" / "reference")


def train_on_ranks(ranks: Ranks, short: list[str]) -> list[int]:
    return [attempt([*short, "run.name=reference"]), count_attempts(short, 3), attempt([*short, "run.name=moved"], 3)]


@pytest.mark.release
def test_two_ranks_resume_and_one_rank_may_finish(short: list[str], tmp_path: Path, warm: WarmStart) -> None:
    runs = tmp_path / "runs"
    assert warm.call_on_ranks(2, train_on_ranks, short) == [[0, 3, 75]] * 2
    assert_same_validation(runs / "micro", runs / "reference")
    assert attempt([*short, "run.name=moved"], 16 - 2 * 3) == 0
    assert_same_validation(runs / "moved", runs / "reference")


def test_the_runs_of_a_pack_resume_their_own_validations(short: list[str], tmp_path: Path) -> None:
    def build_jobs(prefix: str) -> list[PackJob]:
        overrides = [*short, "run.on_finished=skip"]
        return [PackJob(lr, compose_config([*overrides, f"optim.lr={lr}", f"run.name={prefix}{lr}"])) for lr in lrs]

    lrs = ["0.001", "0.01"]
    train_pack(build_jobs("reference"))
    for exit_codes in ([75, 75], [0, 75], [0, 0]):
        with limit_time(11) as stop:
            assert list(train_pack(build_jobs("stopped"), stop=stop).values()) == exit_codes
    for lr in lrs:
        assert_same_validation(tmp_path / "runs" / f"stopped{lr}", tmp_path / "runs" / f"reference{lr}")


def test_a_crash_keeps_the_periodic_sums_and_their_weights(
    short: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def crash_in_batch_ten(split: Any, indices: Any, read: Any = validation.read_sequences, **options: Any) -> Any:
        if indices[0] == 4 * 10:
            raise ZeroDivisionError
        return read(split, indices, **options)

    overrides = [*short, "training.checkpoint_policy=none"]
    assert attempt([*overrides, "run.name=reference"]) == 0
    with monkeypatch.context() as patch:
        patch.setattr(validation, "read_sequences", crash_in_batch_ten)
        for every_minutes in (10, 0):  # the first attempt saves only the weights
            with pytest.raises(ZeroDivisionError):
                attempt([*overrides, f"training.rescue.every_minutes={every_minutes}"])
    assert attempt(overrides, 16 - 10) == 0
    assert_same_validation(tmp_path / "runs" / "micro", tmp_path / "runs" / "reference")
    assert (tmp_path / "runs" / "micro" / "run.log").read_text().count("resuming from") == 2


@pytest.mark.parametrize("change", ["batch size", "context length", "weights", "cache", "corrupt file"])
def test_sums_that_do_not_belong_to_a_pass_are_discarded(
    change: str, short: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder, reference = tmp_path / "runs" / "micro", tmp_path / "runs" / "reference"
    sums_file = folder / "rescue" / "validation-pass-001.json"
    changed = {
        "batch size": ["evaluation.batch_size=5"],
        "context length": ["evaluation.context_length=8"],
        "weights": ["training.micro_batch_size=3"],  # the same recipe with other rounding, as on a GPU
    }.get(change, [])
    assert attempt(short, 10) == 75
    if change in ("weights", "cache"):  # the run has to train again
        for checkpoint in folder.glob("**/*.pt"):
            checkpoint.unlink()
    if change == "cache":
        other_identity = property(lambda cache: "0" * 64, lambda cache, value: None)
        monkeypatch.setattr(TokenCache, "identity", other_identity, raising=False)
    if change == "corrupt file":
        sums_file.write_text(sums_file.read_text()[:-20])
    assert attempt([*short, *changed]) == attempt([*short, *changed, "run.name=reference"]) == 0
    assert_same_validation(folder, reference)
    assert "pass 1 of the final validation starts again" in (folder / "run.log").read_text()


def test_only_attempts_that_save_new_work_count_as_progress(short: list[str]) -> None:
    def makes_progress(num_polls: int) -> bool:
        count = get_progress_count()
        assert run_training(compose_config(short), stop=StopAt(num_polls)) == 75
        return get_progress_count() > count

    assert makes_progress(0)  # half of the update
    assert makes_progress(1)  # the other half
    assert not makes_progress(0)  # stopped before the subset validation's first batch
    assert not makes_progress(1)  # stopped before the final validation's first batch
    assert makes_progress(1)
    assert not makes_progress(0)
