"""After a rank is killed or frozen at any moment, all ranks exit and the same command resumes, with any world size."""

import os
import random
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import torch

from llama_c4.commands.train import train_main
from llama_c4.runtime.atomic_io import read_json
from llama_c4.runtime.distributed.ranks import Ranks
from llama_c4.storage.checkpoint.run_folder import read_status
from llama_c4.trainer.evaluation.validation import Validator
from tests.command_line import quiet_environment
from tests.end_to_end.runs import final_parts, records
from tests.warm_start import Started, WarmStart

pytestmark = pytest.mark.slow

RUN = ["runtime.precision=float64", "training.total_tokens=7168", "training.epoch_tokens=448", "logging.progress=off"]
RUN += ["training.micro_batch_size=2", "evaluation.batch_size=4", "evaluation.samples=0"]
"""16 epochs of four updates, the last of which is shortened."""
SHORT_TIMEOUT = "runtime.timeout_minutes=0.04"


class Fault(NamedTuple):
    """A signal that one of `size` ranks gets at the `count`-th event of an attempt."""

    event: str
    count: int
    signal: signal.Signals
    victim: int
    size: int


def draw_faults(seed: int, sizes: tuple[int, ...]) -> Iterator[Fault]:
    """Draw ten faults. Rank 0 and another rank are both killed and frozen, and the last two faults follow training."""
    rng = random.Random(seed)
    events = [*rng.sample(["step"] * 4 + ["checkpoint"] * 2 + ["validation"] * 2, 8), "final.pt", "final validation"]
    kinds = [(number, is_zero) for number in (signal.SIGKILL, signal.SIGSTOP) for is_zero in (True, False)]
    for event, (number, is_zero) in zip(events, rng.sample(2 * kinds + kinds[:2], 10), strict=True):
        size, count = rng.choice(sizes), rng.randint(*{"step": (5, 90), "checkpoint": (1, 3)}.get(event, (1, 4)))
        yield Fault(event, 1 if event == "final.pt" else count, number, 0 if is_zero else rng.randrange(1, size), size)


def train_with_fault(overrides: list[str], fault: Fault, folder: Path) -> int:
    """Run as one rank. A step is a collective or a micro-step, and a checkpoint is hit before its file is renamed."""
    rank, num_events, phase = int(os.environ["RANK"]), 0, ""
    (folder / f"pid{rank}").write_text(str(os.getpid()))

    def count(event: str) -> None:
        nonlocal num_events
        if event == fault.event and (num_events := num_events + 1) == fault.count:
            (folder / "fired").touch()
            os.kill(int((folder / f"pid{fault.victim}").read_text()), fault.signal)

    def report_progress(ranks: Ranks, report: Any = Ranks.report_progress) -> None:
        if rank == fault.victim:
            count("step")
            count(phase)
        report(ranks)

    def watch_rename(rename: Any) -> Any:
        def watched(source: Any, target: Any, **options: Any) -> None:
            if str(target).endswith(".pt"):
                count("final.pt" if Path(target).name == "final.pt" else "checkpoint")
            rename(source, target, **options)

        return watched

    def watch_validation(evaluate: Any, name: str) -> Any:
        def watched(*args: Any, **kwargs: Any) -> Any:
            nonlocal phase
            phase = name
            result = evaluate(*args, **kwargs)
            phase = ""
            return result

        return watched

    Ranks.report_progress, os.replace, os.rename = report_progress, watch_rename(os.replace), watch_rename(os.rename)
    Validator.evaluate_subset = watch_validation(Validator.evaluate_subset, "validation")
    Validator.evaluate_full_split = watch_validation(Validator.evaluate_full_split, "final validation")
    return train_main(overrides)


def run_until_fault(warm: WarmStart, overrides: list[str], fault: Fault, folder: Path) -> list[Started]:
    """Return the ranks of an attempt, after all but the victim have exited."""
    overrides = [*overrides, SHORT_TIMEOUT] if fault.signal == signal.SIGSTOP else overrides
    for _ in range(5):
        (folder / "fired").unlink(missing_ok=True)
        ranks = [
            warm.start_function(train_with_fault, overrides, fault, folder, environment=quiet_environment() | variables)
            for variables in warm.build_rank_variables(fault.size)
        ]
        for rank, process in enumerate(ranks):
            assert rank == fault.victim or process.wait() == 1, (fault, process.output())
        errors = "".join(process.output()[1] for process in ranks)
        if (folder / "fired").exists() and f"(rank {fault.victim} on " in errors:
            return ranks
        # An overloaded machine has silenced a healthy rank for longer than the short timeout.
        assert "has not responded" in errors, (fault, errors)
        for process in ranks:
            process.send_signal(signal.SIGKILL)
            process.wait()
    raise AssertionError(f"{fault} never happened")


def collect_floats(value: Any) -> list[torch.Tensor]:
    if isinstance(value, dict):
        return [tensor for item in value.values() for tensor in collect_floats(item)]
    return [value] if isinstance(value, torch.Tensor) and value.is_floating_point() else []


@pytest.mark.release
@pytest.mark.parametrize(
    ("topology", "seed", "sizes"),
    [([], 0, (2, 2, 3)), (["topology=packed4_awc", "runtime.sync_every=2"], 1, (2, 2, 4))],
    ids=["sync", "packed"],
)
def test_run_survives_ten_killed_or_frozen_ranks(
    topology: list[str], seed: int, sizes: tuple[int, ...], micro: list[str], tmp_path: Path, warm: WarmStart
) -> None:
    overrides, folder, single = [*topology, *micro, *RUN], tmp_path / "runs" / "micro", tmp_path / "runs" / "single"
    assert train_main([*overrides, "run.name=single"]) == 0
    faults = list(draw_faults(seed, sizes))
    assert {fault.size for fault in faults} == set(sizes)
    for fault in faults:
        is_late = fault.event.startswith("final")
        every_step = [] if is_late else ["training.rescue.every_minutes=0"]
        ranks = run_until_fault(warm, [*overrides, *every_step], fault, tmp_path)
        symptom = "has exited" if fault.signal == signal.SIGKILL else "has not responded for 2.4 seconds"
        errors = [process.output()[1] for process in ranks]
        assert symptom in "".join(errors) and "Traceback" not in "".join(errors), (fault, errors)
        if fault.victim > 0 and fault.event != "step":  # a step may precede the run folder
            status = read_status(folder)
            assert status["state"] == "failed" and f"(rank {fault.victim} on " in status["message"], fault
        ranks[fault.victim].send_signal(signal.SIGCONT)
        assert ranks[fault.victim].wait() in (1, -signal.SIGKILL), (fault, ranks[fault.victim].output())
    assert [
        process.wait() for process in warm.start_ranks(["train.py", *overrides], 2, environment=quiet_environment())
    ] == [0, 0]
    resumed = (folder / "lineage.jsonl").read_text()
    assert resumed.count("rescue") >= 5 and "final.pt" in resumed
    assert read_json(folder / "result.json")["loss"] == pytest.approx(
        read_json(single / "result.json")["loss"], abs=1e-12
    )
    actual, expected = ([row["loss"] for row in records(run) if "loss" in row] for run in (folder, single))
    assert actual == pytest.approx(expected, abs=1e-12)
    weights, expected_weights = (collect_floats(final_parts(run)["engine"]) for run in (folder, single))
    assert weights
    torch.testing.assert_close(weights, expected_weights, rtol=0, atol=1e-12)
